"""Prints the changelog's section for a release tag, and fails if the tag does not match the code.

python -m tools.release_notes v0.3.0
"""

from __future__ import annotations

import re
import sys

from tools import wheels


def release_notes(tag: str, version: str, changelog: str) -> str:
    """Return the text of the changelog's first section. Exit unless it and `tag` are for `version`."""
    if tag != f"v{version}":
        sys.exit(f"The tag is {tag}, but the code has version {version}. Tag the commit as v{version}.")
    sections = re.split(r"^## (.*)\n", changelog, flags=re.MULTILINE)
    if sections[1:2] != [version]:
        sys.exit(f'The first section of CHANGELOG.md must have the heading "## {version}".')
    return sections[2].strip()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print(release_notes(sys.argv[1], wheels.version(), (wheels.ROOT / "CHANGELOG.md").read_text()))

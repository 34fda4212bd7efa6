"""Generates the pages in docs/reference/ from the code.

    python -m tools.reference

Each generated section lies between `<!-- generated: NAME -->` and `<!-- end -->`. The rest of a page is
written by hand. The output depends only on the sources, and not on the terminal or the version of Python.
"""

from __future__ import annotations

import re
from pathlib import Path

from tools.reference import commands, errors, grpc_api, sdk, settings

PAGES = Path(__file__).resolve().parents[2] / "docs" / "reference"
SECTION = re.compile(r"(<!-- generated: (.+?) -->\n).*?(<!-- end -->)", re.DOTALL)


def generate() -> dict[Path, str]:
    """Return the up-to-date text of each page."""
    sections = {
        "settings": settings.sections(),
        "kvctl commands": commands.kvctl(),
        "kvnode commands": commands.kvnode(),
        "server errors": errors.server_errors(),
        "SDK errors": errors.exceptions(),
        "kvctl exit codes": errors.kvctl_exit_codes(),
        "kvnode exit codes": errors.kvnode_exit_codes(),
        **grpc_api.sections(),
        **sdk.sections(),
    }

    def fill(section: re.Match[str]) -> str:
        start, name, end = section.groups()
        return f"{start}\n{sections[name]}\n\n{end}"

    return {page: SECTION.sub(fill, page.read_text(encoding="utf-8")) for page in PAGES.rglob("*.md")}

"""Generates the tables in `docs/metrics.md` from the metric definitions.

    python tools/metrics_table.py [--check]

The tables go between `<!-- metrics -->` and `<!-- end -->`. With `--check`, the script fails if they are out
of date.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from kvnode.metrics.definitions import SECTIONS, Family

PAGE = Path(__file__).resolve().parent.parent / "docs" / "metrics.md"
BLOCK = re.compile(r"(<!-- metrics -->\n).*?(<!-- end -->)", re.DOTALL)
SUFFIXES = {"counter": "_total", "info": "_info"}


def query_name(family: Family) -> str:
    """Return the name that queries use. For a histogram, queries append `_bucket`, `_count` or `_sum`."""
    return family.name + SUFFIXES.get(family.kind, "")


def tables() -> str:
    """Return one Markdown table per section."""
    lines: list[str] = []
    for title, families in SECTIONS.items():
        lines += ["", f"### {title}", "", "| metric | kind | labels | meaning |", "|---|---|---|---|"]
        for family in families:
            labels = ", ".join(f"`{label}`" for label in family.labels)
            kind = "gauge" if family.kind == "info" else family.kind
            lines.append(f"| `{query_name(family)}` | {kind} | {labels} | {family.help} |")
    return "\n".join([*lines, "", ""])


def update_page(text: str) -> str:
    """Return the page's text with up-to-date tables."""
    return BLOCK.sub(lambda match: match[1] + tables() + match[2], text)


def main(arguments: list[str]) -> int:
    """Update or check the page, and return the exit code."""
    if arguments not in ([], ["--check"]):
        print(__doc__, file=sys.stderr)
        return 2
    before = PAGE.read_text(encoding="utf-8")
    after = update_page(before)
    if arguments and before != after:
        print(f"{PAGE.name} is out of date; run python tools/metrics_table.py", file=sys.stderr)
        return 1
    PAGE.write_text(after, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Generates the state diagrams in `docs/protocols/two_phase_commit.md` from the transition tables.

    python tools/state_tables.py [--check]

Each diagram goes between `<!-- states: NAME -->` and `<!-- end -->`. With `--check`, the script fails if one
is out of date.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path

from kvnode.protocol.two_phase_commit import coordinator, participant
from kvnode.protocol.two_phase_commit.participant import State

PAGE = Path(__file__).resolve().parent.parent / "docs" / "protocols" / "two_phase_commit.md"
TABLES: Mapping[str, Mapping[tuple[State, StrEnum], State]] = {
    "participant": participant.PARTICIPANT,
    "anchor": participant.ANCHOR,
    "coordinator": coordinator.TRANSITIONS,
}
BLOCK = re.compile(r"(<!-- states: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
SPACING = "---\nconfig:\n  state: {nodeSpacing: 90, rankSpacing: 90}\n---"
"""With Mermaid's default spacing, the labels of the arrows overlap."""


def diagram(table: Mapping[tuple[State, StrEnum], State]) -> str:
    """Return a Mermaid state diagram. Events with the same source and target state share an arrow."""
    arrows: dict[tuple[State, State], list[str]] = {}
    for (before, event), after in table.items():
        arrows.setdefault((before, after), []).append(str(event))
    lines = ["```mermaid", SPACING, "stateDiagram-v2", f"    [*] --> {State.INIT}"]
    lines += [f"    {before} --> {after}: {', '.join(events)}" for (before, after), events in arrows.items()]
    return "\n".join([*lines, "```", ""])


def update_page(text: str) -> str:
    """Return the page's text with up-to-date diagrams."""
    return BLOCK.sub(lambda match: match[1] + diagram(TABLES[match[2]]) + match[3], text)


def main(arguments: list[str]) -> int:
    """Update or check the page, and return the exit code."""
    if arguments not in ([], ["--check"]):
        print(__doc__, file=sys.stderr)
        return 2
    before = PAGE.read_text(encoding="utf-8")
    after = update_page(before)
    if arguments and before != after:
        print(f"{PAGE.name} is out of date; run python tools/state_tables.py", file=sys.stderr)
        return 1
    PAGE.write_text(after, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

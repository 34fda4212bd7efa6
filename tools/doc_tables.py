"""Generates the metric tables and the state diagrams of the documentation from the code.

    python tools/doc_tables.py

The tables follow `<!-- metrics -->`, and each diagram follows `<!-- states: NAME -->`, up to `<!-- end -->`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path

from kvnode.metrics.definitions import SECTIONS, Family
from kvnode.protocol.two_phase_commit import coordinator, participant
from kvnode.protocol.two_phase_commit.participant import State

DOCS = Path(__file__).resolve().parent.parent / "docs"
METRICS_PAGE = DOCS / "metrics.md"
STATES_PAGE = DOCS / "protocols/two_phase_commit.md"
SUFFIXES = {"counter": "_total", "info": "_info"}
TABLES: Mapping[str, Mapping[tuple[State, StrEnum], State]] = {
    "participant": participant.PARTICIPANT,
    "anchor": participant.ANCHOR,
    "coordinator": coordinator.TRANSITIONS,
}
BLOCK = re.compile(r"(<!-- (?:metrics|states: (\w+)) -->\n).*?(<!-- end -->)", re.DOTALL)
SPACING = "---\nconfig:\n  state: {nodeSpacing: 90, rankSpacing: 90}\n---"
"""With Mermaid's default spacing, the labels of the arrows overlap."""


def query_name(family: Family) -> str:
    """Return the name that queries use. For a histogram, queries append `_bucket`, `_count` or `_sum`."""
    return family.name + SUFFIXES.get(family.kind, "")


def metric_tables() -> str:
    """Return one Markdown table per section."""
    lines: list[str] = []
    for title, families in SECTIONS.items():
        lines += ["", f"### {title}", "", "| metric | kind | labels | meaning |", "|---|---|---|---|"]
        for family in families:
            labels = ", ".join(f"`{label}`" for label in family.labels)
            kind = "gauge" if family.kind == "info" else family.kind
            lines.append(f"| `{query_name(family)}` | {kind} | {labels} | {family.help} |")
    return "\n".join([*lines, "", ""])


def diagram(table: Mapping[tuple[State, StrEnum], State]) -> str:
    """Return a Mermaid state diagram. Events with the same source and target state share an arrow."""
    arrows: dict[tuple[State, State], list[str]] = {}
    for (before, event), after in table.items():
        arrows.setdefault((before, after), []).append(str(event))
    lines = ["```mermaid", SPACING, "stateDiagram-v2", f"    [*] --> {State.INIT}"]
    lines += [f"    {before} --> {after}: {', '.join(events)}" for (before, after), events in arrows.items()]
    return "\n".join([*lines, "```", ""])


def update_page(text: str) -> str:
    """Return a page's text with up-to-date tables and diagrams."""

    def generate(block: re.Match[str]) -> str:
        start, name, end = block.groups()
        return start + (diagram(TABLES[name]) if name else metric_tables()) + end

    return BLOCK.sub(generate, text)


if __name__ == "__main__":
    for page in (METRICS_PAGE, STATES_PAGE):
        page.write_text(update_page(page.read_text(encoding="utf-8")), encoding="utf-8")

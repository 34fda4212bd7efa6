"""Checks that the state diagrams in the docs match the transition tables in the code."""

from __future__ import annotations

from tools.state_tables import PAGE, PLACE, TABLES, drawn


def test_state_diagrams_in_docs_match_transition_tables() -> None:
    """Every table must have a diagram, and every diagram must be up to date."""
    text = PAGE.read_text(encoding="utf-8")
    assert drawn(text) == text, "run python tools/state_tables.py"
    assert [found[2] for found in PLACE.finditer(text)] == list(TABLES)

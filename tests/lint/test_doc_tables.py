"""Checks that the state diagrams in the docs match the transition tables in the code."""

from __future__ import annotations

from tools.doc_tables import BLOCK, STATES_PAGE, TABLES, update_page


def test_state_diagrams_in_docs_match_transition_tables() -> None:
    """Every table must have a diagram, and every diagram must be up to date."""
    text = STATES_PAGE.read_text(encoding="utf-8")
    assert update_page(text) == text, "run python tools/doc_tables.py"
    assert [found[2] for found in BLOCK.finditer(text)] == list(TABLES)

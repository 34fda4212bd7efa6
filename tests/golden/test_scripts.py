"""Runs every golden script and compares its output. See `script.py` for the format."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.golden.script import run

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script_output_matches_golden_file(path: Path) -> None:
    text = path.read_text()
    assert run(text) == text


def test_scripts_are_discovered() -> None:
    """With an empty list of scripts, the test above would pass without checking anything."""
    assert len(SCRIPTS) >= 29

"""Tests that a playground validates its settings by running kvnode in a subprocess."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground, PlaygroundError


@pytest.mark.slow
def test_settings_that_kvnode_rejects_are_not_saved(tmp_path: Path) -> None:
    """A saved typo would make every later start fail."""
    with pytest.raises(PlaygroundError, match=r"log\.levl: unknown field; did you mean level\?") as caught:
        Playground.create(tmp_path / "pg", 2, 17401, settings={"log.levl": "debug"})
    assert caught.value.usage
    assert not (tmp_path / "pg").exists()
    playground = Playground.create(tmp_path / "pg", 2, 17401)
    before = {path: path.read_text() for path in (tmp_path / "pg").rglob("*") if path.is_file()}
    with pytest.raises(PlaygroundError, match=r"log\.level: .*loud"):
        Playground.create(tmp_path / "pg", settings={"log.level": "loud"})
    assert {path: path.read_text() for path in playground.directory.rglob("*") if path.is_file()} == before

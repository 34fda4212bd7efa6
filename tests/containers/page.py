"""Runs the commands of docs/containers.md."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.containers.engine import Engine
from tests.support.doc_commands import Block, blocks, difference
from tests.support.source_files import ROOT

PAGE = ROOT / "docs/containers.md"
PLACES = {"build", "single", "compose", "monitoring"}


def blocks_at(place: str) -> list[Block]:
    """Return the page's blocks for one of `PLACES`."""
    found = blocks(PAGE.read_text())
    assert {block.place for block in found} == PLACES, "a block would not be run by any test"
    return [block for block in found if block.place == place]


def follow(place: str, host: Engine, cwd: Path) -> None:
    """Run the blocks for `place` with shared variables, and fail if a result differs from the page."""
    exports = cwd / "exports.sh"
    exports.touch()
    for block in blocks_at(place):
        began = time.monotonic()
        exit_code, printed = host.attempt(f". {exports}\n{block.commands}export -p > {exports}", cwd)
        wrong = f"exit code {exit_code}" if exit_code != block.exit_code else ""
        if why := wrong or difference(block.expected, printed):
            pytest.fail(f"line {block.line}: {why}\n{block.commands}--- printed\n{printed}", pytrace=False)
        print(f"line {block.line}, {time.monotonic() - began:.1f} s\n{printed}")

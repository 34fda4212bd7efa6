"""Eventual writes on their way into the log: gathered for a moment, and only a few entries at once."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1.replication_pb2 import EventualWrite
from kvnode.protocol.eventual.watermarks import Watermarks
from kvnode.protocol.eventual.write import write_of
from kvnode.shard.sequencer import Sequencer

GATHER_FOR = 0.01


class Nothing(list[Any]):
    """No write waits for a transaction."""

    size_bytes = 0


@pytest.mark.interpreted
@pytest.mark.parametrize(("writes", "size", "entries"), [(256, 1, 4), (1, 1 << 20, 4), (1, 1, 3 * 256 + 1)])
def test_only_a_few_entries_worth_are_under_way_at_once(writes: int, size: int, entries: int) -> None:
    """The next one follows when one of them has taken effect."""
    holder: Any = SimpleNamespace(
        size=1,
        wants_places=True,
        on_become_leader=lambda: None,
        next_to_sequence=lambda *bounds: [write_of(EventualWrite(value=bytes(size)))] * writes,
    )
    machine: Any = SimpleNamespace(waiting=Nothing(), sequenced=Watermarks())
    sequencer = Sequencer(holder, machine, GATHER_FOR)
    assert not sequencer.next(0.0)
    sequencer.start()
    assert (sequencer.next(0.0), sequencer.due) == ([], GATHER_FOR)
    for _ in range(entries):
        assert sequencer.next(GATHER_FOR)
    assert not sequencer.next(GATHER_FOR)
    sequencer.on_applied()
    assert not sequencer.next(1.0)
    assert sequencer.next(1.0 + GATHER_FOR)

"""Tests of `Sequencer`, which batches eventual writes into log entries and limits those in flight."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvnode.codec.messages import EventualWrite
from kvnode.protocol.eventual.watermarks import Watermarks
from kvnode.protocol.eventual.write import write_of
from kvnode.shard.sequencer import Sequencer

GATHER_FOR = 0.01


class NoBlockedWrites(list[Any]):
    """An empty stand-in for `BlockedWrites`."""

    size_bytes = 0
    work = 0


@pytest.mark.interpreted
@pytest.mark.parametrize(("writes", "size", "entries"), [(256, 1, 4), (1, 1 << 20, 4), (1, 1, 3 * 256 + 1)])
def test_sequencer_limits_entries_in_flight(writes: int, size: int, entries: int) -> None:
    """At the limit, the next entry is proposed only after an earlier one is applied."""
    holder: Any = SimpleNamespace(
        size=1,
        has_unproposed=True,
        on_become_leader=lambda: None,
        next_to_sequence=lambda *bounds: [write_of(EventualWrite(value=bytes(size)))] * writes,
    )
    eventual = SimpleNamespace(blocked=NoBlockedWrites(), sequenced=Watermarks(), work_of=None)
    machine: Any = SimpleNamespace(eventual=eventual)
    sequencer = Sequencer(holder, machine, GATHER_FOR, machine.eventual.work_of)
    assert not sequencer.next(0.0)
    sequencer.start()
    assert (sequencer.next(0.0), sequencer.due) == ([], GATHER_FOR)
    for _ in range(entries):
        assert sequencer.next(GATHER_FOR)
    assert not sequencer.next(GATHER_FOR)
    sequencer.on_applied()
    assert not sequencer.next(1.0)
    assert sequencer.next(1.0 + GATHER_FOR)

"""Journals: durable, bounded, and the same after any sequence of flushes, cuts and restarts."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvapi.v1 import cluster_pb2
from kvnode import limits
from kvnode.errors import Corrupt
from kvnode.runtime.durable_ring import NUMBER, DurableRing, Kind
from kvnode.runtime.flusher import NODE_ROWS
from kvnode.runtime.wal_replay import NODE_EVENT_RECORD, replay
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.records import NodeRecord
from kvnode.storage.wal import Wal
from tests.sim.disk import SimulatedDisk

KIND = Kind(cluster_pb2.NodeEvent, NODE_EVENT_RECORD, b"e")
KEPT = 5


def event(at_ms: int) -> cluster_pb2.NodeEvent:
    """One that can be told from others, unless they are equal."""
    return cluster_pb2.NodeEvent(node="n2", at_ms=at_ms, why="silent")


class JournalHarness:
    """A journal over a log and a store, which are written at once."""

    def __init__(self) -> None:
        self.disk = SimulatedDisk(random.Random(1))
        self.store = MemoryStore()
        self.restart()

    def restart(self) -> None:
        """What is on disk is all that is left."""
        self.log = Wal(self.disk, 16 * 1024)
        journals = replay(self.log.recover()).journals
        rows = list(self.store.scan(NODE_ROWS, b"e", b"f"))
        driver: Any = self
        self.journal: DurableRing[cluster_pb2.NodeEvent] = DurableRing(
            driver, KIND, rows, journals.get(NODE_EVENT_RECORD, ())
        )

    def write_node_record(self, record: NodeRecord) -> None:
        """The driver's part."""
        self.log.write([record])

    def begin_flush(self) -> int:
        """Commits the rows; answers the segment that the log may be cut up to."""
        segment = self.log.active_segment
        self.store.commit({NODE_ROWS: self.journal.rows()})
        return segment

    def flush(self) -> None:
        """A whole one."""
        segment = self.begin_flush()
        self.journal.on_flushed()
        self.log.cut({}, segment)

    def fill_segment(self) -> None:
        """The log goes on in the next segment."""
        active = self.log.active_segment
        while self.log.active_segment == active:
            self.log.write([NodeRecord(15, bytes(1000))])

    @property
    def times(self) -> list[int]:
        """Of the events."""
        return [found.at_ms for found in self.journal]


@pytest.fixture(autouse=True)
def few_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that the bound is met soon."""
    monkeypatch.setattr(limits, "EVENTS_KEPT", KEPT)


def test_journal_new_is_empty() -> None:
    """The first start; and a data directory of a release that had none."""
    assert JournalHarness().times == []


def test_journal_restarted_has_what_only_the_log_has() -> None:
    """Nothing was flushed."""
    harness = JournalHarness()
    for at_ms in (1, 2, 2, 3):
        harness.journal.append(event(at_ms))
    harness.restart()
    assert harness.times == [1, 2, 2, 3]


def test_journal_restarted_after_a_flush_has_nothing_twice() -> None:
    """The log's last segment still holds what the store has."""
    harness = JournalHarness()
    harness.journal.append(event(1))
    harness.flush()
    harness.journal.append(event(2))
    harness.restart()
    harness.restart()
    assert harness.times == [1, 2]


def test_journal_bounded_does_not_bring_back_what_the_log_still_holds() -> None:
    """The store dropped the oldest events, the log has not been cut since: they are not news."""
    harness = JournalHarness()
    for at_ms in range(3 * KEPT):
        harness.journal.append(event(at_ms))
        harness.flush()
    harness.restart()
    assert harness.times == list(range(2 * KEPT, 3 * KEPT))


def test_journal_flushes_what_came_while_a_flush_was_under_way() -> None:
    """`on_flushed` is about the rows that were taken, not about those that came since."""
    harness = JournalHarness()
    harness.journal.append(event(1))
    segment = harness.begin_flush()
    harness.journal.append(event(2))
    harness.journal.on_flushed()
    harness.log.cut({}, segment)
    harness.fill_segment()
    harness.flush()
    harness.restart()
    assert harness.times == [1, 2]


def test_journal_store_holds_no_more_than_the_bound() -> None:
    """Also when more events than that come between two flushes."""
    harness = JournalHarness()
    for count in (KEPT, 1, 3 * KEPT, 2):
        for at_ms in range(count):
            harness.journal.append(event(at_ms))
        harness.flush()
        assert len(list(harness.store.scan(NODE_ROWS, b"", None))) == KEPT


@pytest.mark.parametrize("record", [b"", b"short", NUMBER.pack(0) + b"\xff"])
def test_journal_record_that_is_none_is_corrupt(record: bytes) -> None:
    """In the log, and in the store."""
    driver: Any = None
    with pytest.raises(Corrupt, match="NodeEvent"):
        DurableRing(driver, KIND, [], [record])
    with pytest.raises(Corrupt, match="NodeEvent"):
        DurableRing(driver, KIND, [(b"e" + record, b"")])


STEPS = st.lists(
    st.sampled_from(("append", "append", "append", "flush", "begin flush", "fill segment", "restart")),
    max_size=40,
)


@given(steps=st.lists(STEPS, max_size=40))
@settings(max_examples=60, deadline=None)
def test_journal_after_any_schedule_has_the_latest_events_in_order(steps: list[str]) -> None:
    """The four invariants of `kvnode.runtime.durable_ring`, against a plain list; a flush may be cut short by a restart."""
    harness = JournalHarness()
    appended = 0
    for step in steps:
        if step == "append":
            harness.journal.append(event(appended))
            appended += 1
        elif step == "flush":
            harness.flush()
        elif step == "begin flush":
            harness.begin_flush()
            harness.restart()
        elif step == "fill segment":
            harness.fill_segment()
        else:
            harness.restart()
        assert harness.times == list(range(appended))[-KEPT:]
        assert [found.at_ms for found in reversed(harness.journal)] == harness.times[::-1]
        assert len(list(harness.store.scan(NODE_ROWS, b"", None))) <= KEPT

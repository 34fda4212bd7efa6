"""Tests that a `DurableRing` stays bounded and durable across flushes, WAL truncations and restarts."""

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
from kvnode.runtime.wal_replay import NODE_EVENT_RECORD, replay
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.records import NodeRecord
from kvnode.storage.wal import Wal
from tests.sim.disk import SimulatedDisk
from tests.support.memory_store import MemoryStore

KIND = Kind(cluster_pb2.NodeEvent, NODE_EVENT_RECORD, b"e")
KEPT = 5


def event(at_ms: int) -> cluster_pb2.NodeEvent:
    """Return an event that is identified by its time."""
    return cluster_pb2.NodeEvent(node="n2", at_ms=at_ms, why="silent")


class RingHarness:
    """A ring on a WAL and a store that are both written synchronously."""

    def __init__(self) -> None:
        self.disk = SimulatedDisk(random.Random(1))
        self.store = MemoryStore()
        self.restart()

    def restart(self) -> None:
        """Rebuild the ring from the WAL and the store."""
        self.log = Wal(self.disk, 16 * 1024)
        journals = replay(self.log.recover()).ring_records
        rows = list(self.store.scan(NODE_ROWS, b"e", b"f"))
        driver: Any = self
        self.ring: DurableRing[cluster_pb2.NodeEvent] = DurableRing(
            driver, KIND, rows, journals.get(NODE_EVENT_RECORD, ())
        )

    def write_node_record(self, record: NodeRecord) -> None:
        """Write the record to the WAL, as the driver would."""
        self.log.write([record])

    def begin_flush(self) -> None:
        """Commit the rows."""
        self.log.begin_flush()
        self.store.commit({NODE_ROWS: self.ring.rows()})

    def flush(self) -> None:
        """Commit the rows and truncate the WAL."""
        self.begin_flush()
        self.ring.on_flushed()
        self.log.truncate({NODE_ROWS: 0})

    def fill_segment(self) -> None:
        """Write filler records until the WAL starts a new segment."""
        active = self.log.active_segment
        while self.log.active_segment == active:
            self.log.write([NodeRecord(15, bytes(1000))])

    @property
    def times(self) -> list[int]:
        """The times of the events in the ring."""
        return [found.at_ms for found in self.ring]


@pytest.fixture(autouse=True)
def small_capacity(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the capacity of the ring so that the tests reach it quickly."""
    monkeypatch.setattr(limits, "EVENTS_KEPT", KEPT)


def test_new_ring_is_empty() -> None:
    assert RingHarness().times == []


def test_restart_recovers_unflushed_events_from_the_wal() -> None:
    harness = RingHarness()
    for at_ms in (1, 2, 2, 3):
        harness.ring.append(event(at_ms))
    harness.restart()
    assert harness.times == [1, 2, 2, 3]


def test_restart_after_a_flush_does_not_duplicate_events() -> None:
    """The last WAL segment still contains events that are also in the store."""
    harness = RingHarness()
    harness.ring.append(event(1))
    harness.flush()
    harness.ring.append(event(2))
    harness.restart()
    harness.restart()
    assert harness.times == [1, 2]


def test_restart_does_not_bring_back_evicted_events() -> None:
    """The store has dropped the oldest events, but the WAL still contains them."""
    harness = RingHarness()
    for at_ms in range(3 * KEPT):
        harness.ring.append(event(at_ms))
        harness.flush()
    harness.restart()
    assert harness.times == list(range(2 * KEPT, 3 * KEPT))


def test_events_appended_during_a_flush_are_in_the_next_flush() -> None:
    harness = RingHarness()
    harness.ring.append(event(1))
    harness.begin_flush()
    harness.ring.append(event(2))
    harness.ring.on_flushed()
    harness.log.truncate({NODE_ROWS: 0})
    harness.fill_segment()
    harness.flush()
    harness.restart()
    assert harness.times == [1, 2]


def test_store_never_exceeds_the_capacity() -> None:
    harness = RingHarness()
    for count in (KEPT, 1, 3 * KEPT, 2):
        for at_ms in range(count):
            harness.ring.append(event(at_ms))
        harness.flush()
        assert len(list(harness.store.scan(NODE_ROWS, b"", None))) == KEPT


@pytest.mark.parametrize("record", [b"", b"short", NUMBER.pack(0) + b"\xff"])
def test_malformed_record_or_row_is_corrupt(record: bytes) -> None:
    driver: Any = None
    with pytest.raises(Corrupt, match="NodeEvent"):
        DurableRing(driver, KIND, [], [record])
    with pytest.raises(Corrupt, match="NodeEvent"):
        DurableRing(driver, KIND, [(b"e" + record, b"")])


STEPS = st.lists(
    st.sampled_from(("append", "append", "append", "flush", "begin flush", "fill segment", "restart")),
    max_size=40,
)


@given(steps=STEPS)
@settings(max_examples=60, deadline=None)
def test_ring_has_the_latest_events_in_order_after_any_schedule(steps: list[str]) -> None:
    """This checks the invariants of `kvnode.runtime.durable_ring` against a list."""
    harness = RingHarness()
    appended = 0
    for step in steps:
        if step == "append":
            harness.ring.append(event(appended))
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
        assert [found.at_ms for found in reversed(harness.ring)] == harness.times[::-1]
        assert len(list(harness.store.scan(NODE_ROWS, b"", None))) <= KEPT

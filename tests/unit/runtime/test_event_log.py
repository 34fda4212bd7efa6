"""Tests of the cluster event log, which records node state changes and leaderships across restarts."""

from __future__ import annotations

from typing import Any

from kvapi.v1 import cluster_pb2
from kvapi.v1.cluster_pb2 import LEADERSHIP_CAUSE_NODE_FAILED
from kvapi.v1.message_pb2 import (
    NODE_STATE_ACTIVE,
    NODE_STATE_FAILED,
    NODE_STATE_INACTIVE,
    NODE_STATE_RECOVERING,
)
from kvnode.protocol.failure_detection.actions import Transition
from kvnode.protocol.raft.leader_history import Leadership
from kvnode.runtime.event_log import ALIVE_INTERVAL, ClusterEventLog
from kvnode.runtime.wal_replay import ALIVE_RECORD, Recovered, replay
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.records import NodeRecord
from kvnode.types import Origin
from tests.support.memory_store import MemoryStore

BOOTED_MS = 1_700_000_000_000
"""The wall time at which the event loop's clock reads 0."""


class Harness:
    """An event log with manual clocks. The harness is also its driver and event loop."""

    def __init__(self) -> None:
        self.now = 50.0
        self.incarnation = 0
        self.records: list[NodeRecord] = []
        self.store = MemoryStore()
        self.event_log = self.restart()

    def restart(self) -> ClusterEventLog:
        """Start the next incarnation from the WAL records and the store."""
        self.incarnation += 1
        driver: Any = self
        self.loop: Any = self
        recovered = replay(self.records)
        self.event_log = ClusterEventLog(
            Origin("n1", self.incarnation), driver, self.store, recovered, self.wall_ms
        )
        return self.event_log

    def wall_ms(self) -> int:
        return BOOTED_MS + round(self.now * 1000)

    def time(self) -> float:
        return self.now

    def write_node_record(self, record: NodeRecord) -> None:
        """Make the record durable immediately."""
        self.records.append(record)

    def flush(self) -> None:
        """Move the events to the store and drop their WAL records."""
        self.store.commit({NODE_ROWS: self.event_log.rows()})
        self.event_log.on_flushed()
        self.records = [record for record in self.records if record.kind < 16]


def started(to: int = NODE_STATE_RECOVERING) -> Transition:
    """Return the transition that the failure detector reports for its own node at the first tick."""
    return Transition("n1", NODE_STATE_INACTIVE, to, "self-reported", 0)  # type: ignore[arg-type]


def test_failure_event_has_the_detection_time_and_the_silence_before_it() -> None:
    """The two values let an outage be measured from the last message received."""
    harness = Harness()
    harness.event_log.on_transition(
        Transition("n2", NODE_STATE_ACTIVE, NODE_STATE_FAILED, "silent", 7, 49.97, 850)
    )
    found = cluster_pb2.NodeEvent(
        node="n2", to=NODE_STATE_FAILED, at_ms=BOOTED_MS + 49_970, why="silent", incarnation=7, silent_ms=850
    )
    setattr(found, "from", NODE_STATE_ACTIVE)
    assert list(harness.event_log.events) == [found]


def test_event_for_a_peer_never_seen_has_no_incarnation() -> None:
    harness = Harness()
    harness.event_log.on_transition(
        Transition("n2", NODE_STATE_INACTIVE, NODE_STATE_FAILED, "never heard", 0, None, 3000)
    )
    assert [event.incarnation for event in harness.event_log.events] == [0]


def test_first_event_after_a_restart_has_the_previous_last_alive_time() -> None:
    harness = Harness()
    harness.event_log.step(harness.now)
    harness.event_log.on_transition(started())
    harness.now += ALIVE_INTERVAL / 2
    harness.event_log.step(harness.now)
    harness.now += ALIVE_INTERVAL / 2
    harness.event_log.step(harness.now)
    alive_ms = harness.wall_ms()
    harness.now += ALIVE_INTERVAL * 0.9
    harness.event_log.step(harness.now)
    harness.now += 100
    harness.restart()
    harness.event_log.on_transition(
        Transition("n2", NODE_STATE_INACTIVE, NODE_STATE_ACTIVE, "self-reported", 1)
    )
    harness.event_log.on_transition(started())
    harness.event_log.on_transition(
        Transition("n1", NODE_STATE_RECOVERING, NODE_STATE_ACTIVE, "self-reported", 0)
    )
    events = [(event.node, event.incarnation, event.last_alive_ms) for event in harness.event_log.events]
    assert events == [("n1", 1, 0), ("n2", 1, 0), ("n1", 2, alive_ms), ("n1", 2, 0)]


def test_alive_record_is_written_every_two_seconds() -> None:
    harness = Harness()
    for _ in range(100):
        harness.event_log.step(harness.now)
        harness.now += 0.05
    assert [record.kind for record in harness.records] == [ALIVE_RECORD] * 3


def test_leadership_event_uses_the_times_recorded_by_raft() -> None:
    """The event is written at the next tick, which is later than the election."""
    harness = Harness()
    won = Leadership(
        5, "n1", "n3", leaderless_since=48.5, serves_since=49.96, cause=LEADERSHIP_CAUSE_NODE_FAILED
    )
    harness.event_log.on_leadership(2, won)
    assert list(harness.event_log.leaderships) == [
        cluster_pb2.LeadershipEvent(
            shard=2,
            term=5,
            leader="n1",
            previous="n3",
            at_ms=BOOTED_MS + 49_960,
            leaderless_ms=1460,
            cause=LEADERSHIP_CAUSE_NODE_FAILED,
        )
    ]


def test_restart_restores_both_rings_from_wal_and_store() -> None:
    harness = Harness()
    won = Leadership(5, "n1", "n3", 48.5, 49.96, LEADERSHIP_CAUSE_NODE_FAILED)
    for flushed in (True, False):
        harness.event_log.on_transition(started())
        harness.event_log.on_leadership(2, won)
        if flushed:
            harness.flush()
    before = list(harness.event_log.events), list(harness.event_log.leaderships)
    harness.restart()
    assert (list(harness.event_log.events), list(harness.event_log.leaderships)) == before
    assert [len(ring) for ring in before] == [2, 2]


def test_event_log_of_a_new_node_is_empty() -> None:
    driver: Any = Harness()
    event_log = ClusterEventLog(Origin("n1", 1), driver, MemoryStore(), Recovered(), lambda: BOOTED_MS)
    assert (list(event_log.events), list(event_log.leaderships), event_log.rows()) == ([], [], [])

"""Durably records changes of node state and shard leadership, from which `kvctl availability` reports.

Event loop times are converted to Unix milliseconds when an event is recorded.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from kvapi.v1 import cluster_pb2
from kvapi.v1.message_pb2 import NODE_STATE_INACTIVE, NodeState
from kvnode.errors import CorruptRow
from kvnode.protocol.failure_detection.actions import Transition
from kvnode.protocol.raft.leader_history import Leadership
from kvnode.runtime.driver import Driver
from kvnode.runtime.durable_ring import DurableRing, Kind
from kvnode.runtime.flusher import Rows
from kvnode.runtime.wal_replay import ALIVE_RECORD, LEADERSHIP_RECORD, NODE_EVENT_RECORD, Recovered
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.records import NodeRecord
from kvnode.storage.store import Store
from kvnode.types import NodeName, Origin, Seconds, Shard

NODE_EVENTS = Kind(cluster_pb2.NodeEvent, NODE_EVENT_RECORD, b"e")
LEADERSHIPS = Kind(cluster_pb2.LeadershipEvent, LEADERSHIP_RECORD, b"l")

ALIVE_INTERVAL: Seconds = 2.25
"""The longest interval between two alive records.

A node cannot record its own crash, but the crash happened within this time after its last alive record. Each
write of the clock bound includes an alive record. This interval is slightly longer than the one between those
writes, so an alive record needs its own fsync only if they are late.
"""


class ClusterEventLog:
    """The state changes and leadership changes that this node has observed, including its own."""

    def __init__(
        self,
        me: Origin,
        driver: Driver,
        store: Store,
        recovered: Recovered,
        wall_ms: Callable[[], int],
    ) -> None:
        """Load the events from the store and the replayed WAL. Raise `Corrupt` if one is invalid."""
        self._me = me
        self._driver = driver
        self._wall_ms = wall_ms
        self._last_alive_ms = recovered.alive_ms
        """The previous incarnation's last alive time. This incarnation's first event reports it."""
        self._alive_due: Seconds = 0.0

        def rows(kind: Kind) -> list[tuple[bytes, bytes]]:
            found: list[tuple[bytes, bytes]] = []
            with suppress(CorruptRow):  # No guarantee depends on these events.
                found.extend(store.scan(NODE_ROWS, kind.row, bytes([kind.row[0] + 1])))
            return found

        logged = recovered.ring_records
        self.events: DurableRing[cluster_pb2.NodeEvent] = DurableRing(
            driver, NODE_EVENTS, rows(NODE_EVENTS), logged.get(NODE_EVENT_RECORD, ())
        )
        self.leaderships: DurableRing[cluster_pb2.LeadershipEvent] = DurableRing(
            driver, LEADERSHIPS, rows(LEADERSHIPS), logged.get(LEADERSHIP_RECORD, ())
        )

    def step(self, now: Seconds) -> None:
        """Write an alive record if one is due. Call this regularly."""
        if now >= self._alive_due:
            self.record_alive(now)

    def record_alive(self, now: Seconds) -> None:
        """Write a record that the node is alive at the current wall time."""
        self._alive_due = now + ALIVE_INTERVAL
        self._driver.write_node_record(NodeRecord(ALIVE_RECORD, str(self._wall_ms()).encode()))

    def on_transition(self, transition: Transition) -> None:
        """Record that a node, possibly this one, has changed its state."""
        is_own = transition.node == self._me.node
        # `from` is a Python keyword, so that field is passed in a dictionary.
        event = cluster_pb2.NodeEvent(
            node=transition.node,
            to=transition.to_state,
            at_ms=self._wall_ms_at(transition.at),
            why=transition.reason,
            incarnation=self._me.incarnation if is_own else transition.incarnation,
            silent_ms=transition.silent_ms,
            removed=False,
            **{"from": transition.from_state},
        )
        if is_own:
            event.last_alive_ms = self._last_alive_ms
            self._last_alive_ms = 0
        self.events.append(event)

    def on_removed(self, node: NodeName, state: NodeState) -> None:
        """Record that a peer, which was last in `state`, is no longer a member."""
        event = cluster_pb2.NodeEvent(
            node=node,
            to=NODE_STATE_INACTIVE,
            at_ms=self._wall_ms(),
            why="removed from the cluster",
            removed=True,
        )
        setattr(event, "from", state)
        self.events.append(event)

    def on_leadership(self, shard: Shard, leadership: Leadership) -> None:
        """Record that this node, or the leader that it follows, has begun to lead a shard."""
        event = cluster_pb2.LeadershipEvent(
            shard=shard,
            term=leadership.term,
            leader=leadership.leader,
            previous=leadership.previous,
            at_ms=self._wall_ms_at(leadership.serves_since),
            leaderless_ms=_ms(leadership.serves_since - leadership.leaderless_since),
            cause=leadership.cause,
        )
        self.leaderships.append(event)

    def _wall_ms_at(self, moment: Seconds | None) -> int:
        """Convert an event loop time to Unix milliseconds. None means now."""
        return self._wall_ms() - (0 if moment is None else _ms(self._driver.loop.time() - moment))

    def rows(self) -> Rows:
        """Return the changes for the next flush."""
        return [*self.events.rows(), *self.leaderships.rows()]

    def on_flushed(self) -> None:
        """Record that the changes from the last call of `rows` are in the store."""
        self.events.on_flushed()
        self.leaderships.on_flushed()


def _ms(duration: Seconds) -> int:
    return max(0, round(duration * 1000))

"""Traces of what is not a request: elections, snapshots, disk stalls, and what became of eventual writes after their answer.

Owns their names and attributes. They are told by who does the work; nothing waits for them and nothing depends
on them. What belongs to a sampled request is linked to it; the rest is bounded a second, as are requests that nobody sampled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from opentelemetry.trace import Link

from kvapi.v1 import cluster_pb2, kv_pb2, replication_pb2
from kvnode.observability.telemetry import Telemetry
from kvnode.observability.tracing import span_context_of
from kvnode.protocol.raft.leader_history import Leadership
from kvnode.shard.replica import Replica
from kvnode.shard.superseded import Settled
from kvnode.types import Index, NodeName, Seconds, Shard

_CAUSES = {
    cluster_pb2.LEADERSHIP_CAUSE_START: "the shard's first leader since its replicas started",
    cluster_pb2.LEADERSHIP_CAUSE_NODE_FAILED: "the leader before was FAILED",
    cluster_pb2.LEADERSHIP_CAUSE_TIMEOUT: "nothing was heard from the leader before",
    cluster_pb2.LEADERSHIP_CAUSE_TRANSFER: "the leader before handed it over",
}


class BackgroundTracer:
    """Of one node."""

    def __init__(
        self,
        me: NodeName,
        observer: Telemetry,
        loop: asyncio.AbstractEventLoop,
        replicas: Mapping[Shard, Replica],
    ) -> None:
        self._me = me
        self._observer = observer
        self._recorder = observer.recorder
        self._spans = observer.spans
        self._loop = loop
        self._replicas = replicas
        self._recovered = {shard: replica.raft.log.last_index for shard, replica in replicas.items()}
        """Entries up to here may be applied for the second time: the life before told of them."""

    def _ended(
        self, name: str, seconds: Seconds, attributes: dict[str, Any], *, failed: bool = False
    ) -> None:
        """Something took `seconds`, until now."""
        now = self._observer.clock()
        self._recorder.episode(name, now - max(seconds, 0.0), now, attributes, failed=failed)

    # ---- leaderships, disks, snapshots -------------------------------------------------------------------------------

    def on_leadership(self, shard: Shard, leadership: Leadership) -> None:
        """This node leads a shard; the trace is the time in which nobody could serve it."""
        attributes = {
            "kvnode.shard": shard,
            "kvnode.term": leadership.term,
            "kvnode.leader": self._me,
            "kvnode.leader.previous": leadership.previous,
            "kvnode.cause": _CAUSES.get(leadership.cause, "not known"),
        }
        ago = self._loop.time() - leadership.serves_since
        since = leadership.leaderless_since
        end = self._observer.clock() - max(ago, 0.0)
        self._recorder.episode(
            "kvnode.election", end - max(leadership.serves_since - since, 0.0), end, attributes
        )

    def on_disk_moves_again(self, seconds: Seconds) -> None:
        """A write of the log hung for so long that this node's leaders stepped down."""
        self._ended(
            "kvnode.disk_stall", seconds, {"kvnode.cause": "a write of the log did not end"}, failed=True
        )

    def on_snapshot_sent(
        self, shard: Shard, to: NodeName, index: Index, success: bool, seconds: Seconds
    ) -> None:
        """A follower's next entry was no longer in this leader's log."""
        attributes = {
            "kvnode.shard": shard,
            "kvnode.node": to,
            "kvnode.index": index,
            "kvnode.cause": f"{to} needs entries that are no longer in the log",
        }
        self._ended("kvnode.snapshot.send", seconds, attributes, failed=not success)

    def on_snapshot_installed(self, shard: Shard, sender: NodeName, index: Index, seconds: Seconds) -> None:
        """The shard's rows here were replaced by a leader's."""
        attributes = {
            "kvnode.shard": shard,
            "kvnode.node": sender,
            "kvnode.index": index,
            "kvnode.cause": "this replica was too far behind",
        }
        self._ended("kvnode.snapshot.install", seconds, attributes)

    def on_delivered(self, shard: Shard, traceparent: str, applied_at: float, blocked_us: int) -> None:
        """A write's event leaves for a watch; the trace is the time since its apply, in the observer's clock."""
        if (link := _link(traceparent)) is not None:
            attributes = {"kvnode.shard": shard, "kvnode.watch.blocked_us": blocked_us}
            self._recorder.episode(
                "kvnode.watch.deliver", applied_at, self._observer.clock(), attributes, links=[link]
            )

    # ---- eventual writes ---------------------------------------------------------------------------------------------

    def on_replicated(
        self, peer: NodeName, writes: Sequence[replication_pb2.EventualWrite], sent: float
    ) -> None:
        """A peer holds them too; `sent`: when they left, in the observer's clock."""
        links = [link for write in writes if (link := _link(write.traceparent))]
        if links:
            attributes = {"kvnode.node": peer, "kvnode.batch.records": len(writes)}
            self._spans.episode("kvnode.eventual.replicate", sent, self._observer.clock(), attributes, links)

    def on_settled(self, shard: Shard, settled: Sequence[Settled]) -> None:
        """Eventual writes have got their place here: in the log's order, with an effect or without."""
        for one in settled:
            link = _link(one.write.traceparent)
            is_superseded = one.superseded is not None
            if one.index <= self._recovered.get(shard, 0):
                continue
            if link is None and not (
                is_superseded and one.write.origin.node == self._me and self._recorder.allows()
            ):
                continue
            now = self._observer.clock()
            attributes: dict[str, Any] = {
                "kvnode.shard": shard,
                "kvnode.node": one.write.origin.node,
                "kvnode.revision": one.index,
                "kvnode.outcome": "superseded" if is_superseded else "applied",
            }
            if one.superseded is not None:
                attributes["kvnode.sampled_by"] = "superseded"
                attributes["kvnode.cause"] = kv_pb2.SupersededReason.Name(one.superseded.reason)
                attributes["kvnode.superseded.by"] = one.superseded.by
            links = [link] if link else []
            write = self._observer.times.write_of(shard, one.index)
            if write is not None and self._replicas[shard].is_leader:
                self._spans.episode("kvnode.eventual.sequence", write.submitted, now, attributes, links)
            # (By the clocks of two nodes: never negative, and off by what these differ.)
            age = max(self._observer.wall_ms() - (one.write.hlc >> 16), 0) / 1000
            self._spans.episode("kvnode.eventual.apply", now - age, now, attributes, links)


def _link(traceparent: str) -> Link | None:
    span = span_context_of(traceparent) if traceparent else None
    return Link(span) if span is not None and span.trace_flags.sampled else None

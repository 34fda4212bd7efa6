"""Creates spans for background work: elections, snapshots, disk stalls, watch events and eventual writes.

Subsystems report the work after it has completed. Work caused by a sampled request joins that
request's trace. Other spans share the per-second limit of tail-sampled requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from kvapi.v1 import cluster_pb2, kv_pb2, replication_pb2
from kvnode.observability.span_context import SpanContext, span_context_of
from kvnode.observability.telemetry import Telemetry
from kvnode.protocol.raft.leader_history import Leadership
from kvnode.shard.replica import Replica
from kvnode.shard.superseded import Settled
from kvnode.types import Index, NodeName, Seconds, Shard

_CAUSES = {
    cluster_pb2.LEADERSHIP_CAUSE_START: "the shard's first leader since its replicas started",
    cluster_pb2.LEADERSHIP_CAUSE_NODE_FAILED: "the previous leader was FAILED",
    cluster_pb2.LEADERSHIP_CAUSE_TIMEOUT: "the previous leader stopped responding",
    cluster_pb2.LEADERSHIP_CAUSE_TRANSFER: "the previous leader transferred leadership",
    cluster_pb2.LEADERSHIP_CAUSE_SPLIT: "the shard's first leader since a split",
}


class BackgroundTracer:
    """Turns the events that a node's subsystems report into spans."""

    def __init__(
        self,
        me: NodeName,
        telemetry: Telemetry,
        loop: asyncio.AbstractEventLoop,
        replicas: Mapping[Shard, Replica],
    ) -> None:
        self._me = me
        self._telemetry = telemetry
        self._recorder = telemetry.recorder
        self._spans = telemetry.spans
        self._loop = loop
        self._replicas = replicas
        self._recovered = {shard: replica.raft.log.last_index for shard, replica in replicas.items()}
        """The last recovered index of each shard. The previous incarnation traced the entries up to it."""

    def _record_until_now(
        self, name: str, seconds: Seconds, attributes: dict[str, Any], *, failed: bool = False
    ) -> None:
        """Record a span that ends now and lasted `seconds`."""
        now = self._telemetry.clock()
        self._recorder.background(name, now - max(seconds, 0.0), now, attributes, failed=failed)

    # ---- elections, disk stalls, snapshots and watches -----------------------------------------------------

    def on_leadership(self, shard: Shard, leadership: Leadership) -> None:
        """Record an election that this node won. The span covers the time without a serving leader."""
        attributes = {
            "kvnode.shard": shard,
            "kvnode.term": leadership.term,
            "kvnode.leader": self._me,
            "kvnode.leader.previous": leadership.previous,
            "kvnode.cause": _CAUSES.get(leadership.cause, "unknown"),
        }
        ago = self._loop.time() - leadership.serves_since
        since = leadership.leaderless_since
        end = self._telemetry.clock() - max(ago, 0.0)
        self._recorder.background(
            "kvnode.election", end - max(leadership.serves_since - since, 0.0), end, attributes
        )

    def on_disk_stall_ended(self, seconds: Seconds) -> None:
        """Record a WAL write that stalled and made this node's leaders step down."""
        self._record_until_now(
            "kvnode.disk_stall", seconds, {"kvnode.cause": "a WAL write stalled"}, failed=True
        )

    def on_snapshot_sent(
        self, shard: Shard, to: NodeName, index: Index, success: bool, seconds: Seconds
    ) -> None:
        """Record an attempt to send a snapshot to a follower."""
        attributes = {
            "kvnode.shard": shard,
            "kvnode.node": to,
            "kvnode.index": index,
            "kvnode.cause": f"{to} needs entries that are no longer in the log",
        }
        self._record_until_now("kvnode.snapshot.send", seconds, attributes, failed=not success)

    def on_snapshot_installed(self, shard: Shard, sender: NodeName, index: Index, seconds: Seconds) -> None:
        """Record the installation of a snapshot from the leader."""
        attributes = {
            "kvnode.shard": shard,
            "kvnode.node": sender,
            "kvnode.index": index,
            "kvnode.cause": "this replica was too far behind",
        }
        self._record_until_now("kvnode.snapshot.install", seconds, attributes)

    def on_delivered(self, shard: Shard, traceparent: str, applied_at: float, blocked_us: int) -> None:
        """Record the delivery of a sampled write to a watch. `applied_at` is on the telemetry clock."""
        if (link := _link(traceparent)) is not None:
            attributes = {"kvnode.shard": shard, "kvnode.watch.blocked_us": blocked_us}
            self._recorder.background(
                "kvnode.watch.deliver", applied_at, self._telemetry.clock(), attributes, links=[link]
            )

    # ---- eventual writes -----------------------------------------------------------------------------------

    def on_replicated(
        self, peer: NodeName, writes: Sequence[replication_pb2.EventualWrite], sent: float
    ) -> None:
        """Record that a peer has acknowledged eventual writes. `sent` is on the telemetry clock."""
        links = [link for write in writes if (link := _link(write.traceparent))]
        if links:
            attributes = {"kvnode.node": peer, "kvnode.batch.records": len(writes)}
            self._spans.background(
                "kvnode.eventual.replicate", sent, self._telemetry.clock(), attributes, links
            )

    def on_settled(self, shard: Shard, settled: Sequence[Settled]) -> None:
        """Record that eventual writes were applied or superseded at their positions in the log."""
        for result in settled:
            link = _link(result.write.traceparent)
            is_superseded = result.superseded is not None
            if result.index <= self._recovered.get(shard, 0):
                continue
            if link is None and not (
                is_superseded and result.write.origin.node == self._me and self._recorder.take_tail_sample()
            ):
                continue
            now = self._telemetry.clock()
            attributes: dict[str, Any] = {
                "kvnode.shard": shard,
                "kvnode.node": result.write.origin.node,
                "kvnode.revision": result.index,
                "kvnode.outcome": "superseded" if is_superseded else "applied",
            }
            if result.superseded is not None:
                attributes["kvnode.sampled_by"] = "superseded"
                attributes["kvnode.cause"] = kv_pb2.SupersededReason.Name(result.superseded.reason)
                attributes["kvnode.superseded.by"] = result.superseded.by
            links = [link] if link else []
            write = self._telemetry.times.write_of(shard, result.index)
            if write is not None and self._replicas[shard].is_leader:
                self._spans.background("kvnode.eventual.sequence", write.submitted, now, attributes, links)
            # This compares the clocks of two nodes, so it includes their skew and is clamped at 0.
            age = max(self._telemetry.wall_ms() - (result.write.hlc >> 16), 0) / 1000
            self._spans.background("kvnode.eventual.apply", now - age, now, attributes, links)


def _link(traceparent: str) -> SpanContext | None:
    span = span_context_of(traceparent)
    return span if span is not None and span.is_sampled else None

"""Tests of the spans for background work: elections, disk stalls, snapshots and eventual writes."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import cluster_pb2, kv_pb2, replication_pb2
from kvnode.config.settings import Tracing as Settings
from kvnode.observability.background_spans import BackgroundTracer
from kvnode.observability.telemetry import Telemetry
from kvnode.observability.tracing import Tracing
from kvnode.protocol.eventual.conflict import Superseded
from kvnode.protocol.eventual.write import write_of
from kvnode.protocol.raft.leader_history import Leadership
from kvnode.shard.superseded import Settled
from tests.support.messages import to_generated

TRACE = "0af7651916cd43dd8448eb211c80319c"
SPAN = "b7ad6b7169203331"
SAMPLED = f"00-{TRACE}-{SPAN}-01"
RECOVERED = 4
"""The last log index when the node started."""


class Harness:
    """The `BackgroundTracer` of n1, which hosts shard 3, with manual monotonic and wall clocks."""

    def __init__(self, **settings: Any) -> None:
        self.now = 50.0
        self.wall_ms = 1_000_000
        self.tracing = Tracing(Settings(**settings), "n1")
        self.telemetry = Telemetry(self.tracing, lambda: self.now, wall_ms=lambda: self.wall_ms)
        replica = SimpleNamespace(
            is_leader=False, raft=SimpleNamespace(log=SimpleNamespace(last_index=RECOVERED))
        )
        self.driver: Any = SimpleNamespace(loop=asyncio.get_running_loop(), replicas={3: replica})
        self.tracer = BackgroundTracer("n1", self.telemetry, self.driver.loop, self.driver.replicas)

    def spans(self) -> list[dict[str, Any]]:
        return [
            {
                "name": span["name"],
                "ms": round((int(span["endTimeUnixNano"]) - int(span["startTimeUnixNano"])) / 1e6),
                "links": [link["spanId"] for link in span.get("links", ())],
                **{each["key"]: next(iter(each["value"].values())) for each in span["attributes"]},
            }
            for line in self.tracing.latest()
            for resource in json.loads(line)["resourceSpans"]
            for scope in resource["scopeSpans"]
            for span in scope["spans"]
        ]


def write(node: str = "n1", traceparent: str = "") -> replication_pb2.EventualWrite:
    """Return an eventual write that was accepted 250 ms ago."""
    return replication_pb2.EventualWrite(
        node=node, sequence=1, hlc=(1_000_000 - 250) << 16, traceparent=traceparent
    )


async def test_election_span_covers_the_time_without_a_leader() -> None:
    harness = Harness()
    now = harness.driver.loop.time()
    cause = cluster_pb2.LEADERSHIP_CAUSE_NODE_FAILED
    harness.tracer.on_leadership(
        3,
        Leadership(
            term=7,
            leader="n1",
            previous="n2",
            leaderless_since=now - 1.5,
            serves_since=now - 0.3,
            cause=cause,
        ),
    )
    (span,) = harness.spans()
    assert (span["name"], span["ms"], span["kvnode.term"]) == ("kvnode.election", 1200, "7")
    assert (span["kvnode.leader"], span["kvnode.leader.previous"]) == ("n1", "n2")
    assert span["kvnode.cause"] == "the previous leader was FAILED"


async def test_disk_stall_and_snapshot_spans_have_duration_and_cause() -> None:
    harness = Harness()
    harness.tracer.on_disk_stall_ended(2.0)
    harness.tracer.on_snapshot_sent(3, "n2", 900, False, 0.5)
    harness.tracer.on_snapshot_installed(3, "n3", 900, 0.25)
    found = [(span["name"], span["ms"]) for span in harness.spans()]
    assert found == [
        ("kvnode.disk_stall", 2000),
        ("kvnode.snapshot.send", 500),
        ("kvnode.snapshot.install", 250),
    ]
    assert all(span["kvnode.cause"] for span in harness.spans())


async def test_applied_eventual_write_links_to_its_sampled_request() -> None:
    """Every node records an apply span, and the leader also records a sequencing span."""
    harness = Harness()
    settled = [Settled(write_of(to_generated(write("n2", SAMPLED))), 40, None)]
    harness.tracer.on_settled(3, settled)
    (span,) = harness.spans()
    assert (span["name"], span["ms"], span["links"]) == ("kvnode.eventual.apply", 250, [SPAN])
    assert (span["kvnode.outcome"], span["kvnode.revision"]) == ("applied", "40")

    harness.driver.replicas[3].is_leader = True
    harness.telemetry.times.on_submit(1, [(3, 41, 0)])
    harness.now += 0.02
    harness.tracer.on_settled(3, [Settled(write_of(to_generated(write("n2", SAMPLED))), 41, None)])
    assert [(span["name"], span["ms"]) for span in harness.spans()[1:]] == [
        ("kvnode.eventual.sequence", 20),
        ("kvnode.eventual.apply", 250),
    ]


@pytest.mark.parametrize(("origin", "traces"), [("n1", 1), ("n2", 0)])
async def test_superseded_write_is_traced_on_its_origin_even_if_not_sampled(origin: str, traces: int) -> None:
    """The origin acknowledged the write to the client. Other nodes do not repeat the span."""
    harness = Harness()
    superseded = Superseded(kv_pb2.SUPERSEDED_REASON_STRONG_WRITE, 39)
    harness.tracer.on_settled(3, [Settled(write_of(to_generated(write(origin))), 40, superseded)])
    spans = harness.spans()
    assert len(spans) == traces
    for span in spans:
        assert (span["kvnode.outcome"], span["kvnode.sampled_by"], span["kvnode.superseded.by"]) == (
            "superseded",
            "superseded",
            "39",
        )
        assert span["kvnode.cause"] == "SUPERSEDED_REASON_STRONG_WRITE"


async def test_writes_replayed_after_a_restart_are_not_traced_again() -> None:
    """Their spans would include the node's downtime."""
    harness = Harness()
    superseded = Superseded(kv_pb2.SUPERSEDED_REASON_STRONG_WRITE, 1)
    harness.tracer.on_settled(
        3,
        [
            Settled(write_of(to_generated(write("n2", SAMPLED))), RECOVERED - 1, None),
            Settled(write_of(to_generated(write())), RECOVERED, superseded),
        ],
    )
    assert harness.spans() == []
    harness.tracer.on_settled(3, [Settled(write_of(to_generated(write("n2", SAMPLED))), RECOVERED + 1, None)])
    assert len(harness.spans()) == 1


async def test_spans_of_superseded_writes_are_rate_limited() -> None:
    harness = Harness(tail_samples_per_s_max=5)
    superseded = Superseded(kv_pb2.SUPERSEDED_REASON_STRONG_WRITE, 39)
    harness.tracer.on_settled(3, [Settled(write_of(to_generated(write())), 40, superseded)] * 100)
    assert len(harness.spans()) == 5


async def test_replication_span_links_to_every_sampled_write() -> None:
    """A batch without sampled writes gets no span."""
    harness = Harness()
    harness.tracer.on_replicated("n2", [write()], 49.0)
    assert harness.spans() == []
    harness.tracer.on_replicated(
        "n2", [write(traceparent=SAMPLED), write(), write(traceparent=SAMPLED)], 49.9
    )
    (span,) = harness.spans()
    assert (span["name"], span["ms"], span["links"]) == ("kvnode.eventual.replicate", 100, [SPAN, SPAN])

"""Tests of the request recorder: sampling, span contents and latency histograms."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvnode.codec.messages import AppendTiming
from kvnode.config.settings import Tracing as Settings
from kvnode.observability.recorder import SPANS_AFTER_S, SPANS_AT_ONCE, WINDOW
from kvnode.observability.rpc import (
    CLIENT_WAIT,
    Headers,
    RpcInstrumentation,
    headers_of,
    make_current,
    trailers_of,
)
from kvnode.observability.span_context import CURRENT_SPAN, SAMPLED, root
from kvnode.observability.spans import Spans
from kvnode.observability.stages import BATCH_OPS, FORWARD, REPLY, WAL_QUEUE, Timeline
from kvnode.observability.telemetry import Telemetry
from kvnode.observability.trace_selection import LONG_POLL, TRACES_PER_INTERVAL
from kvnode.observability.tracing import Tracing

STRONG = kv_pb2.CONSISTENCY_STRONG
TRACE = "0af7651916cd43dd8448eb211c80319c"
PARENT = "b7ad6b7169203331"
PEER = "ipv4:127.0.0.1:5555"
NOT_SAMPLED = f"00-{TRACE}-{PARENT}-00"


@pytest.fixture(autouse=True)
def own_context() -> Iterator[None]:
    """Isolate each test's trace context, as a separate task does for each call in production."""
    token = CURRENT_SPAN.set(None)
    yield
    CURRENT_SPAN.reset(token)


class Harness:
    """A recorder with a manual clock. `spans()` flushes the recorder and returns the exported spans."""

    def __init__(self, **settings: Any) -> None:
        self.now = 100.0
        self.tracing = Tracing(Settings(**{"sample_ratio": 0.0, **settings}), "n1", "127.0.0.1:7401")
        self.failed: list[str] = []
        self.telemetry = Telemetry(
            self.tracing, lambda: self.now, process="n1/1", failed_nodes=lambda: self.failed
        )
        self.recorder = self.telemetry.recorder
        self.instrumentation = RpcInstrumentation(self.recorder, self.tracing)

    def request(
        self, seconds: float, outcome: str = "OK", status: str = "OK", sampled: bool = False
    ) -> Timeline:
        timeline = self.recorder.begin("put", STRONG, root(SAMPLED) if sampled else self.tracing.begin(None))
        self.now += seconds
        self.recorder.end(timeline, outcome, status)
        return timeline

    def spans(self) -> list[dict[str, Any]]:
        self.recorder.flush()
        return [
            span
            for line in self.tracing.latest()
            for resource in json.loads(line)["resourceSpans"]
            for scope in resource["scopeSpans"]
            for span in scope["spans"]
        ]


def attributes(span: dict[str, Any]) -> dict[str, Any]:
    return {each["key"]: next(iter(each["value"].values())) for each in span["attributes"]}


def kept(harness: Harness) -> list[str]:
    return [
        found["kvnode.sampled_by"]
        for found in map(attributes, harness.spans())
        if "kvnode.sampled_by" in found
    ]


def test_sampled_slow_and_failed_requests_are_traced() -> None:
    """A client error does not count as a failure."""
    harness = Harness(slow_ms=50)
    harness.request(0.01)
    harness.request(0.01, sampled=True)
    harness.request(0.06)
    harness.request(0.01, "NO_LEADER", "UNAVAILABLE")
    harness.request(0.01, "COMPARE_FAILED", "FAILED_PRECONDITION")
    assert kept(harness) == ["sampled", "slow", "failed"]


def test_long_poll_is_traced_only_if_it_fails() -> None:
    harness = Harness(slow_ms=50)
    for outcome in ("OK", "UNAVAILABLE"):
        timeline = harness.recorder.begin(LONG_POLL, STRONG, None)
        harness.now += 1.0
        harness.recorder.end(timeline, outcome, outcome)
    assert kept(harness) == ["failed"]


def test_requests_slower_than_the_running_p99_are_traced() -> None:
    """The threshold comes from recent requests with the same operation and consistency."""
    harness = Harness(slow_ms=0)
    for number in range(WINDOW):
        harness.request(0.001 if number % 50 else 0.004)
    harness.request(0.003)
    assert kept(harness) == []
    harness.request(0.005)
    assert kept(harness) == ["slow"]


def test_tail_sampling_is_rate_limited() -> None:
    """Tracing must not add load when every request fails."""
    harness = Harness(tail_samples_per_s_max=3)
    for _ in range(10):
        harness.request(0.0, "NO_LEADER", "UNAVAILABLE")
    assert kept(harness) == ["failed"] * 3
    harness.now += 0.4
    harness.request(0.0, "NO_LEADER", "UNAVAILABLE")
    harness.request(0.0, "NO_LEADER", "UNAVAILABLE")
    assert len(kept(harness)) == 4


def test_histograms_and_outcomes_count_untraced_requests() -> None:
    harness = Harness()
    harness.request(0.002)
    harness.request(0.004, "NO_LEADER", "UNAVAILABLE")
    assert {key: histogram.count for key, histogram in harness.recorder.latency.items()} == {
        ("put", STRONG, ""): 2,
        ("put", STRONG, "admission"): 2,
    }
    assert harness.recorder.latency["put", STRONG, ""].max_us == pytest.approx(4000, abs=1)
    assert harness.recorder.outcomes == {("put", STRONG, "OK"): 1, ("put", STRONG, "NO_LEADER"): 1}


def test_call_without_tracing_draws_no_random_ids() -> None:
    """In the simulator, the same seed must produce the same messages (invariant 16)."""
    telemetry = Telemetry()
    calls = RpcInstrumentation(telemetry.recorder, telemetry.tracing)
    timeline = calls.start("put", STRONG, Headers(), PEER)
    assert timeline.span is None
    make_current(timeline)
    assert CURRENT_SPAN.get() is None
    calls.finish(timeline, None)
    assert telemetry.recorder.outcomes == {("put", STRONG, "OK"): 1}


def test_forwarded_request_counts_its_outcome_only_on_the_first_node() -> None:
    """Outcomes can then be summed over nodes. The serving node still records the latency."""
    harness = Harness()
    timeline = harness.recorder.begin("put", STRONG, harness.tracing.begin(None))
    timeline.hops = 1
    harness.recorder.end(timeline, "NO_LEADER", "UNAVAILABLE")
    assert harness.recorder.outcomes == {}
    assert harness.recorder.latency["put", STRONG, ""].count == 1


def test_unknown_consistency_values_share_one_series() -> None:
    """Proto3 enums are open, so a client could otherwise create any number of series."""
    harness = Harness()
    for consistency in range(100, 200):
        harness.recorder.end(harness.recorder.begin("put", consistency, root()))
    assert list(harness.recorder.series) == [("put", 0)]


def test_write_has_spans_for_its_stages_followers_and_wal_batch() -> None:
    """The stages have no gaps, each follower has an append span, and the batch joins the trace.

    The request's own span comes after its children. An export may be cut anywhere, and a reader that finds
    the request must also find all of its children.
    """
    harness = Harness()
    times = harness.telemetry.times
    shard = 3
    index = 7
    timeline = harness.recorder.begin("put", STRONG, root(SAMPLED))
    harness.now += 1
    timeline.enter(WAL_QUEUE)
    write = times.on_submit(1, [(shard, index, 0)])
    harness.now += 1
    times.on_written(write)
    for peer in ("n2", "n3"):
        harness.now += 1
        timing = AppendTiming(total_us=600_000, wal_queue_us=1, wal_write_us=500_000, fsync_us=400_000)
        times.on_append(shard, peer, index, harness.now - 1, timing)
        times.on_commit(shard, index, peer)
    times.on_apply(shard, index)
    timeline.record_proposal(times, shard, index)
    harness.recorder.end(timeline)
    spans = harness.spans()
    fsyncs = [span for span in spans if span["name"] == "fsync"]
    *children, request, batch = (span for span in spans if span not in fsyncs)
    assert [span["parentSpanId"] for span in fsyncs] == [span["spanId"] for span in children[-2:]]
    assert round((int(fsyncs[0]["endTimeUnixNano"]) - int(fsyncs[0]["startTimeUnixNano"])) / 1e6) == 400
    assert (request["name"], batch["name"]) == ("Put", "kvnode.wal_batch")
    assert [span["name"] for span in children] == [
        *("admission", "wal_queue", "wal_write", "quorum", "apply", "reply"),
        *("append", "append"),
    ]
    assert {span["parentSpanId"] for span in (*children, batch)} == {request["spanId"]}
    assert {span["traceId"] for span in spans} == {request["traceId"]}
    assert [link["spanId"] for link in batch["links"]] == [request["spanId"]]
    assert attributes(batch)["kvnode.batch.id"] == attributes(children[2])["kvnode.batch.id"] == "n1/1/1"
    appends = [attributes(span) for span in children[-2:]]
    assert [(append["kvnode.node"], append["kvnode.quorum"]) for append in appends] == [
        ("n2", True),
        ("n3", False),
    ]
    assert appends[0]["kvnode.append.transit_us"] == "400000"
    stages = children[:6]
    assert stages[0]["startTimeUnixNano"] == request["startTimeUnixNano"]
    assert stages[-1]["endTimeUnixNano"] == request["endTimeUnixNano"]


def test_call_continues_the_callers_trace_with_semantic_convention_attributes() -> None:
    """The attributes follow OpenTelemetry's current conventions for RPC and databases."""
    harness = Harness()
    headers = headers_of((("user-agent", "grpcurl"), ("traceparent", f"00-{TRACE}-{PARENT}-01")))
    timeline = harness.instrumentation.start("put", STRONG, headers, PEER)
    make_current(timeline)
    assert CURRENT_SPAN.get() == timeline.span
    harness.instrumentation.finish(timeline, None)
    (_, span) = harness.spans()
    assert (span["name"], span["kind"], span["traceId"], span["parentSpanId"]) == (
        "kvapi.v1.KV/Put",
        2,
        TRACE,
        PARENT,
    )
    assert attributes(span) == {
        "rpc.system.name": "grpc",
        "rpc.method": "kvapi.v1.KV/Put",
        "rpc.response.status_code": "OK",
        "server.address": "127.0.0.1",
        "server.port": "7401",
        "network.peer.address": "127.0.0.1",
        "network.peer.port": "5555",
        "db.system.name": "kvnode",
        "db.operation.name": "Put",
        "kvnode.consistency": "strong",
        "kvnode.sampled_by": "sampled",
    }


def test_call_in_an_unsampled_trace_keeps_the_trace_id_and_emits_no_span() -> None:
    """The caller's sampling decision wins, and the id still correlates log lines."""
    harness = Harness(sample_ratio=1.0)
    headers = Headers(traceparent=NOT_SAMPLED)
    timeline = harness.instrumentation.start("put", STRONG, headers, PEER)
    make_current(timeline)
    span = CURRENT_SPAN.get()
    assert span is not None
    assert span.trace_id == TRACE
    harness.instrumentation.finish(timeline, None)
    assert harness.spans() == []


@pytest.mark.parametrize(
    ("outcome", "status", "is_error"),
    [
        ("NO_LEADER", "UNAVAILABLE", True),
        ("INVALID_ARGUMENT", "INVALID_ARGUMENT", False),
        ("INTERNAL", "UNKNOWN", True),
    ],
)
def test_span_status_is_error_only_for_server_errors(outcome: str, status: str, is_error: bool) -> None:
    """OpenTelemetry's conventions for gRPC do not count a client error against the server's span."""
    harness = Harness()
    harness.request(0.001, outcome, status, sampled=True)
    (_, span) = harness.spans()
    assert (span["status"].get("code") == 2) == is_error
    assert attributes(span)["db.response.status_code"] == outcome
    assert ("error.type" in attributes(span)) == is_error


def test_timing_trailer_is_sent_only_on_request() -> None:
    """The trailer uses the syntax of the Server-Timing header."""
    harness = Harness()
    for value, expected in (
        ("1", ((("x-kvnode-timing"), "total;dur=2000.000, admission;dur=2000.000"),)),
        ("0", ()),
    ):
        headers = headers_of((("x-kvnode-timing", value),))
        timeline = harness.instrumentation.start("put", STRONG, headers, PEER)
        harness.now += 2
        harness.instrumentation.finish(timeline, None)
        assert trailers_of(timeline, headers) == expected


def test_batch_operation_with_its_own_traceparent_joins_that_trace() -> None:
    """Operations without a traceparent are children of the batch."""
    harness = Harness()
    headers = Headers(traceparent=f"00-{'1' * 32}-{'2' * 16}-01")
    batch = harness.instrumentation.start("batch", 0, headers, PEER)
    for number, traceparent in enumerate((f"00-{TRACE}-{PARENT}-01", "")):
        item = harness.instrumentation.start_batch_item("put", STRONG, batch, traceparent, number)
        harness.instrumentation.finish(item, None)
    harness.instrumentation.finish(batch, None)
    _, own, _, other, _, call = harness.spans()
    assert (own["name"], own["kind"], own["traceId"], own["parentSpanId"]) == ("Put", 1, TRACE, PARENT)
    assert (other["traceId"], other["parentSpanId"]) == (call["traceId"], call["spanId"])
    assert [attributes(span)["kvnode.batch.index"] for span in (own, other)] == ["0", "1"]
    assert call["name"] == "kvapi.v1.KV/Batch"


def test_forward_stage_has_the_span_that_is_passed_to_the_peer() -> None:
    """The remote node's spans thereby become children of the forward stage."""
    harness = Harness()
    headers = Headers(traceparent=f"00-{TRACE}-{PARENT}-01")
    timeline = harness.instrumentation.start("put", STRONG, headers, PEER)
    during = timeline.enter_with_span(FORWARD, {"kvnode.node": "n2"})
    timeline.enter(REPLY)
    harness.instrumentation.finish(timeline, None)
    stage = next(span for span in harness.spans() if span["name"] == "forward")
    assert during is not None
    assert stage["spanId"] == during.span_id
    assert attributes(stage) == {"kvnode.stage": "forward", "kvnode.node": "n2"}


def test_span_lists_the_failed_nodes() -> None:
    harness = Harness()
    harness.failed = ["n3"]
    harness.request(0.0, sampled=True)
    values = next(
        each["value"] for each in harness.spans()[-1]["attributes"] if each["key"] == "kvnode.nodes.failed"
    )
    assert values == {"arrayValue": {"values": [{"stringValue": "n3"}]}}


def test_spans_are_built_in_delayed_bounded_batches() -> None:
    """The bound keeps the event loop responsive, and the delay lets slow followers respond first."""
    harness = Harness()
    timers = list[tuple[float, Callable[[], None]]]()
    harness.recorder._later = lambda delay, callback: timers.append((delay, callback))
    for _ in range(SPANS_AT_ONCE + 1):
        harness.request(0.0, sampled=True)
    harness.now += SPANS_AFTER_S
    harness.request(0.0, sampled=True)

    def fire() -> tuple[float, int]:
        """Fire the only timer. Return its delay and the number of requests that have spans afterwards."""
        (delay, callback), *others = timers
        assert not others
        timers.clear()
        callback()
        return delay, sum("kvnode.sampled_by" in span.attributes for span in harness.tracing._latest)

    assert fire() == (SPANS_AFTER_S, SPANS_AT_ONCE)
    assert fire() == (0.0, SPANS_AT_ONCE + 1)
    harness.now += SPANS_AFTER_S
    assert fire() == (pytest.approx(SPANS_AFTER_S), SPANS_AT_ONCE + 2)
    assert not timers


def test_span_times_follow_wall_clock_steps_but_ignore_jitter() -> None:
    """Otherwise timestamps would be hours old after the machine resumes from suspend."""
    harness = Harness()
    wall_ns = [1_000_000_000_000]
    spans = Spans(harness.tracing, harness.telemetry.times, tuple, lambda _: (0, 0), lambda: wall_ns[0])

    def start_ns() -> int:
        spans.background("something", harness.now, harness.now, {})
        return harness.tracing._latest[-1].start_ns

    assert start_ns() == wall_ns[0]
    wall_ns[0] += 1_000_000
    assert start_ns() == wall_ns[0] - 1_000_000
    wall_ns[0] += 3_600 * 10**9
    assert start_ns() == wall_ns[0]


def test_repeated_stage_counts_as_one_value_per_request() -> None:
    harness = Harness()
    for _ in range(2):
        timeline = harness.recorder.begin("put", STRONG, None)
        for stage in ("lock_wait", "backoff", "lock_wait"):
            timeline.enter(stage)
            harness.now += 0.25
        harness.recorder.end(timeline)
    histogram = harness.recorder.latency["put", STRONG, "lock_wait"]
    assert (histogram.count, histogram.min_us, histogram.max_us) == (2, 500_000, 500_000)


# ---- the selection for the history ----


def selecting(**settings: Any) -> Harness:
    harness = Harness(**settings)
    harness.telemetry.spans.selection.is_on = True
    return harness


def selected(harness: Harness) -> list[tuple[str, int]]:
    """Return the reason and the milliseconds of each request that the history would keep, best first."""
    harness.recorder.flush()
    roots = [trace.stored_spans()[-1] for trace in harness.telemetry.spans.selection.take()]
    harness.recorder.begin_interval()
    return [
        (root.attributes["kvnode.sampled_by"], round((root.end_ns - root.start_ns) / 1e6)) for root in roots
    ]


def test_history_keeps_the_slowest_of_many_sampled_requests_but_not_as_a_random_sample() -> None:
    harness = selecting()
    for seconds in (0.3, *[0.001] * 1000):
        harness.request(seconds, sampled=True)
    found = selected(harness)
    assert (len(found), found[0]) == (TRACES_PER_INTERVAL, ("slow", 300))
    assert ("sampled", 1) in found


def test_history_keeps_the_slowest_and_each_failure_although_the_rate_limit_is_used_up() -> None:
    harness = selecting(tail_samples_per_s_max=1)
    harness.now += 60  # A token from a minute ahead uses up the limit until then.
    assert harness.recorder.take_tail_sample()
    harness.now -= 60
    for _ in range(2):
        for _ in range(100):
            harness.request(0.2)
            harness.request(0.002, "OVERLOADED", "RESOURCE_EXHAUSTED")
        harness.request(0.9)
        harness.request(0.001, "NO_LEADER", "UNAVAILABLE")
        assert selected(harness) == [("slow", 900), ("failed", 2), ("failed", 1), ("slow", 200)]
    assert harness.spans() == []


def test_history_has_a_typical_request_of_a_quiet_node_unless_tracing_is_off() -> None:
    for settings, expected in (({"sample_ratio": 1e-12}, 1), ({"tail_samples_per_s_max": 0}, 0)):
        harness = selecting(**settings)
        harness.request(0.002)
        harness.request(0.002)
        assert len(selected(harness)) == expected


def test_one_users_slow_requests_do_not_displace_those_of_another() -> None:
    harness = selecting(tail_samples_per_s_max=1000)
    for user, seconds in [("shop", 0.2), *[("importer", 0.9)] * 100]:
        timeline = harness.recorder.begin("put", STRONG, None)
        timeline.user = user
        harness.now += seconds
        harness.recorder.end(timeline)
    assert selected(harness)[:2] == [("slow", 900), ("slow", 200)]


def test_queueing_for_a_key_is_no_failure() -> None:
    harness = Harness()
    harness.request(0.001, "CONFLICT", "ABORTED")
    assert kept(harness) == []


@pytest.mark.parametrize(
    ("header", "wait_us"), [("400", "400000"), ("9" * 30, None), ("-1", None), ("x", None)]
)
def test_wait_in_the_client_makes_a_request_slow(header: str, wait_us: str | None) -> None:
    harness = Harness()
    timeline = harness.instrumentation.start("put", STRONG, headers_of([(CLIENT_WAIT, header)]), PEER)
    harness.instrumentation.finish(timeline, None)
    assert next((attributes(span)["kvnode.client.wait_us"] for span in harness.spans()[-1:]), None) == wait_us
    assert (("put", STRONG, "client.queue") in harness.recorder.latency) == bool(wait_us)


@pytest.mark.parametrize(
    ("batch_parent", "item_parent"),
    [("", ""), (NOT_SAMPLED, ""), (f"00-{TRACE}-{PARENT}-01", ""), ("", NOT_SAMPLED)],
)
def test_trace_of_a_batch_has_the_stages_of_its_last_operation_once(
    batch_parent: str, item_parent: str
) -> None:
    harness = Harness()
    batch = harness.instrumentation.start("batch", 0, Headers(batch_parent), PEER)
    batch.enter(BATCH_OPS)
    item = harness.instrumentation.start_batch_item("put", STRONG, batch, item_parent, 0)
    item.enter(WAL_QUEUE)
    harness.now += 0.5
    for timeline in (item, batch):
        harness.instrumentation.finish(timeline, None)
    spans = harness.spans()
    assert [span["name"] for span in spans if span["traceId"] == batch.own_span().trace_id].count(
        WAL_QUEUE
    ) == 1


def test_wait_that_a_client_claims_does_not_displace_a_slow_request() -> None:
    harness = selecting()
    for seconds, wait_s in [*[(0.001, 99)] * 30, (0.4, 0)]:
        timeline = harness.recorder.begin("put", STRONG, None)
        timeline.client_wait_s = wait_s
        harness.now += seconds
        harness.recorder.end(timeline)
    assert selected(harness)[0] == ("slow", 400)

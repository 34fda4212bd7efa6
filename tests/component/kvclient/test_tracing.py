"""Tests the client's spans: their hierarchy, their timing, and the propagation of the trace context."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF
from opentelemetry.trace import NonRecordingSpan, SpanContext, SpanKind, StatusCode, TraceFlags

import kvclient
from kvclient import _requests, errors
from kvclient._tracing import LINKS_MAX, ServerAttributes, Tracing
from kvclient.types import Consistency, WriteConsistency
from tests.support.fake_cluster import NO_LEADER, FakeCluster, FakeNode, Fault, running_cluster
from tests.support.fake_network import on_fake_network
from tests.support.values import bytes_of


class Trace:
    """Records spans in memory and looks them up by name or by parent."""

    def __init__(self) -> None:
        self.provider = TracerProvider()
        self._exporter = InMemorySpanExporter()
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))

    def spans(self, name: str) -> list[ReadableSpan]:
        """Return the finished spans with this name, ordered by start time."""
        return sorted((span for span in self._exporter.get_finished_spans() if span.name == name), key=_start)

    def child_spans(self, parent: ReadableSpan) -> list[ReadableSpan]:
        """Return the children of `parent`, ordered by start time."""
        wanted = parent.context.span_id if parent.context else 0
        children = [
            item
            for item in self._exporter.get_finished_spans()
            if item.parent and item.parent.span_id == wanted
        ]
        return sorted(children, key=_start)

    def stages(self, operation: ReadableSpan) -> list[ReadableSpan]:
        """Return an operation's stages, and assert that they cover it without gaps or overlaps."""
        stages = [span for span in self.child_spans(operation) if "kvnode.stage" in _attributes(span)]
        ends = [operation.start_time, *(stage.end_time for stage in stages)]
        assert [stage.start_time for stage in stages] == ends[:-1]
        assert operation.end_time == ends[-1]
        assert all(stage.kind is SpanKind.INTERNAL for stage in stages)
        assert all(_attributes(stage)["kvnode.stage"] == stage.name for stage in stages)
        return stages

    def clear(self) -> None:
        """Discard all recorded spans."""
        self._exporter.clear()


def _start(span: ReadableSpan) -> tuple[int, int]:
    return span.start_time or 0, span.end_time or 0


def _attributes(span: ReadableSpan) -> dict[str, Any]:
    return dict(span.attributes or {})


def _names(spans: Sequence[ReadableSpan]) -> list[str]:
    return [span.name for span in spans]


def _traceparent(span: ReadableSpan) -> str:
    """Return the `traceparent` header that makes `span` the parent of a node's span."""
    assert span.context is not None
    return f"00-{span.context.trace_id:032x}-{span.context.span_id:016x}-{span.context.trace_flags:02x}"


def _sent_to(node: FakeNode) -> list[str]:
    """Return the `traceparent` headers of the RPCs that the node has received."""
    return [metadata["traceparent"] for metadata in node.metadata if "traceparent" in metadata]


@contextmanager
def application(*, sampled: bool) -> Iterator[str]:
    """Enter a span that represents the application's trace, and yield its `traceparent`."""
    context = SpanContext(0xABC, 0xDEF, is_remote=True, trace_flags=TraceFlags(1 if sampled else 0))
    with trace.use_span(NonRecordingSpan(context)):
        yield f"00-{0xABC:032x}-{0xDEF:016x}-0{context.trace_flags}"


async def _occupy_rpc_slots(
    cluster: FakeCluster, kv: kvclient.AsyncClient, consistency: WriteConsistency = "strong"
) -> tuple[asyncio.Event, list[asyncio.Task[Any]]]:
    """Fill both RPC slots for writes on the only node. They stall until the returned event is set."""
    node = cluster.nodes["n1"]
    event = asyncio.Event()
    node.faults.extend(Fault(stall=event) for _ in range(2))
    tasks: list[asyncio.Task[Any]] = [
        asyncio.create_task(kv.increment("busy", consistency=consistency)) for _ in range(2)
    ]
    while node.calls["Increment"] < 2:
        await asyncio.sleep(0.001)
    return event, tasks


async def _steps(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_operation_span_has_semantic_convention_and_kvnode_attributes(cluster: FakeCluster) -> None:
    traced = Trace()
    async with kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv:
        await kv.put("k", "v")
    (span,) = traced.spans("Put")
    port = cluster.leader_of("k").port
    assert span.kind is SpanKind.CLIENT
    assert _attributes(span) == {
        "db.system.name": "kvnode",
        "db.operation.name": "Put",
        "rpc.system.name": "grpc",
        "rpc.method": "kvapi.v1.KV/Put",
        "rpc.response.status_code": "OK",
        "server.address": "127.0.0.1",
        "server.port": port,
        "network.peer.address": "127.0.0.1",
        "network.peer.port": port,
        "kvnode.consistency": "strong",
        "kvnode.shard": cluster.shard_of("k"),
        "kvnode.attempts": 1,
        "kvnode.key.size": 1,
    }


async def test_stages_cover_the_operation_and_the_node_receives_the_call_context(
    cluster: FakeCluster,
) -> None:
    traced = Trace()
    async with kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv:
        await kv.put("k", "v")
    (span,) = traced.spans("Put")
    queue, call = traced.stages(span)
    assert [queue.name, call.name] == ["client.queue", "client.call"]
    assert _attributes(queue) == {"kvnode.stage": "client.queue", "kvnode.attempt": 1}
    assert _attributes(call) == {
        "kvnode.stage": "client.call",
        "kvnode.attempt": 1,
        "server.address": "127.0.0.1",
        "server.port": cluster.leader_of("k").port,
    }
    assert _sent_to(cluster.leader_of("k")) == [_traceparent(call)]


async def test_first_operation_of_an_unopened_client_has_a_discover_stage(cluster: FakeCluster) -> None:
    traced = Trace()
    kv = kvclient.connect(cluster.uri, tracer_provider=traced.provider)
    await kv.get("k", consistency="eventual")
    await kv.close()
    (span,) = traced.spans("Get")
    assert _names(traced.stages(span)) == ["client.discover", "client.queue", "client.call"]
    assert _attributes(span)["kvnode.consistency"] == "eventual"


@on_fake_network
async def test_discover_stage_records_the_error_when_no_node_responds() -> None:
    traced = Trace()
    async with FakeCluster(nodes=1) as cluster:
        uri = cluster.uri
    kv = kvclient.connect(uri, tracer_provider=traced.provider)
    with pytest.raises(errors.KvError):
        await kv.get("k", timeout=0.05)
    await kv.close()
    (span,) = traced.spans("Get")
    (opening,) = traced.stages(span)
    assert (opening.name, _attributes(span)["kvnode.attempts"]) == ("client.discover", 0)
    assert _attributes(opening)["error.type"] == _attributes(span)["error.type"]


async def test_retried_operation_has_stages_for_every_attempt(cluster: FakeCluster) -> None:
    """Each attempt sends the context of its own call stage to the node."""
    traced = Trace()
    async with kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv:
        cluster.leader_of("k").refusals.append((lambda kind, key: True, NO_LEADER))
        await kv.put("k", "v")
    (span,) = traced.spans("Put")
    stages = traced.stages(span)
    assert _names(stages) == ["client.queue", "client.call", "client.backoff", "client.queue", "client.call"]
    assert [_attributes(stage)["kvnode.attempt"] for stage in stages] == [1, 1, 1, 2, 2]
    assert [_attributes(stage).get("error.type") for stage in stages] == [
        None,
        "NO_LEADER",
        "NO_LEADER",
        None,
        None,
    ]
    codes = [stage.status.status_code for stage in stages]
    assert codes == [StatusCode.UNSET, StatusCode.ERROR, *([StatusCode.UNSET] * 3)]
    assert _attributes(span)["kvnode.attempts"] == 2
    assert span.status.status_code is StatusCode.UNSET
    sent = [item for node in cluster.nodes.values() for item in _sent_to(node)]
    assert sorted(sent) == sorted(_traceparent(stage) for stage in stages if stage.name == "client.call")


async def test_first_redirect_has_no_backoff_stage(cluster: FakeCluster) -> None:
    traced = Trace()
    cluster.forwards = False
    async with kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv:
        old = cluster.leader_of("k")
        cluster.elect(
            cluster.shard_of("k"), next(node.name for node in cluster.nodes.values() if node is not old)
        )
        await kv.put("k", "v")
    (span,) = traced.spans("Put")
    stages = traced.stages(span)
    assert _names(stages) == ["client.queue", "client.call", "client.queue", "client.call"]
    assert _attributes(stages[1])["server.port"] == old.port
    assert (
        _attributes(span)["server.port"]
        == _attributes(stages[3])["server.port"]
        == cluster.leader_of("k").port
    )


async def test_failed_operation_records_the_error_on_its_span_and_its_last_call(cluster: FakeCluster) -> None:
    traced = Trace()
    async with kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv:
        with pytest.raises(errors.CompareFailed) as caught:
            await kv.compare_and_set("k", "v", 99)
    (span,) = traced.spans("Put")
    _, call = traced.stages(span)
    assert span.status.status_code is call.status.status_code is StatusCode.ERROR
    assert span.status.description == str(caught.value)
    assert _attributes(span)["error.type"] == _attributes(call)["error.type"] == "COMPARE_FAILED"
    assert _attributes(span)["db.response.status_code"] == "COMPARE_FAILED"
    assert _attributes(span)["rpc.response.status_code"] == "FAILED_PRECONDITION"


async def _range(kv: Any) -> None:
    async for _ in kv.range(prefix="k", consistency="bounded", max_staleness=1.0):
        pass


@pytest.mark.parametrize(
    ("operation", "name", "consistency"),
    [
        (lambda kv: kv.delete("k", consistency="eventual"), "Delete", "eventual"),
        (_range, "Range", "bounded"),
        (lambda kv: kv.count(), "Range", "strong"),
        (lambda kv: kv.session().get("k"), "Get", "session"),
        (lambda kv: kv.txn().then(kvclient.Put("k", "v")).commit(), "Txn", "strong"),
        (lambda kv: kv.txn().then(kvclient.Get("k")).commit(), "Txn", "strong"),
        (lambda kv: kv.write_status("n1.1"), "Operation", None),
        (lambda kv: kv.locate("k"), "Locate", None),
    ],
    ids=["delete", "range", "count", "session", "txn", "txn-read-only", "operation", "locate"],
)
async def test_every_kind_of_operation_records_its_consistency_and_stages(
    cluster: FakeCluster,
    operation: Callable[[Any], Coroutine[Any, Any, object]],
    name: str,
    consistency: str | None,
) -> None:
    """Operations that are never batched also send the context of their call stage."""
    traced = Trace()
    async with kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv:
        await operation(kv)
    (span,) = traced.spans(name)
    assert _attributes(span).get("kvnode.consistency") == consistency
    assert ("kvnode.shard" in _attributes(span)) == (name in ("Get", "Delete", "Txn"))
    queue, call = traced.stages(span)
    assert [queue.name, call.name] == ["client.queue", "client.call"]
    assert [item for node in cluster.nodes.values() for item in _sent_to(node)] == [_traceparent(call)]


async def test_optimistic_transaction_has_spans_for_its_reads_and_its_commit(
    cluster: FakeCluster,
) -> None:
    traced = Trace()
    async with kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv, kv.transaction() as t:
        t.put("j", bytes_of(await t.get("k")) or b"")
    (read,), (commit,) = traced.spans("Get"), traced.spans("Txn")
    assert _names(traced.stages(read) + traced.stages(commit)) == ["client.queue", "client.call"] * 2


async def test_batch_rpc_links_and_propagates_only_sampled_operations() -> None:
    """Five operations share one RPC, and three of them are sampled."""
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        with application(sampled=False):
            event, busy = await _occupy_rpc_slots(cluster, kv)
        tasks: list[asyncio.Task[Any]] = []
        for number in range(5):
            with application(sampled=number % 2 == 0):
                tasks.append(asyncio.create_task(kv.put(f"k{number}", "v")))
        await _steps()
        event.set()
        await asyncio.gather(*busy, *tasks)
    node = cluster.nodes["n1"]
    operations = traced.spans("Put")
    (batch,) = traced.spans("Batch")
    assert len(operations) == 3
    assert [link.context for link in batch.links] == [span.context for span in operations]
    assert batch.kind is SpanKind.CLIENT
    assert batch.parent == operations[0].context
    assert batch.context is not None
    batch_id = f"{batch.context.span_id:016x}"
    assert _attributes(batch) == {
        "db.system.name": "kvnode",
        "db.operation.name": "Batch",
        "db.operation.batch.size": 5,
        "rpc.system.name": "grpc",
        "rpc.method": "kvapi.v1.KV/Batch",
        "rpc.response.status_code": "OK",
        "server.address": "127.0.0.1",
        "server.port": node.port,
        "network.peer.address": "127.0.0.1",
        "network.peer.port": node.port,
        "kvnode.batch.id": batch_id,
    }
    sent = [operation.traceparent for operation in node.batches[0].operations]
    for index, operation in zip((0, 2, 4), operations, strict=True):
        queue, call, resume = traced.stages(operation)
        assert [queue.name, call.name, resume.name] == ["client.queue", "client.call", "client.resume"]
        assert sent[index] == _traceparent(call)
        assert (call.start_time, call.end_time) == pytest.approx(
            (batch.start_time, batch.end_time), abs=1_000_000
        )
        attributes = _attributes(call)
        assert (
            attributes["kvnode.batch.id"],
            attributes["kvnode.batch.size"],
            attributes["kvnode.batch.index"],
        ) == (
            batch_id,
            5,
            index,
        )
    assert (sent[1], sent[3]) == ("", "")
    assert _sent_to(node)[-1] == _traceparent(batch)


async def test_batch_span_counts_operations_beyond_the_link_limit() -> None:
    """The operations without a link can still be found by the batch id."""
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        event, busy = await _occupy_rpc_slots(cluster, kv)
        tasks = [asyncio.create_task(kv.put(f"k{number}", "v")) for number in range(LINKS_MAX + 2)]
        await _steps()
        event.set()
        await asyncio.gather(*busy, *tasks)
    (batch,) = traced.spans("Batch")
    operations = traced.spans("Put")
    assert [link.context for link in batch.links] == [span.context for span in operations[:LINKS_MAX]]
    assert (batch.dropped_links, _attributes(batch)["kvnode.batch.unlinked"]) == (0, 2)
    calls = [traced.stages(operation)[1] for operation in operations]
    assert {_attributes(call)["kvnode.batch.id"] for call in calls} == {_attributes(batch)["kvnode.batch.id"]}
    assert [_attributes(call)["kvnode.batch.index"] for call in calls] == list(range(LINKS_MAX + 2))


async def test_batch_without_sampled_operations_sends_no_trace_context() -> None:
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        with application(sampled=False):
            event, busy = await _occupy_rpc_slots(cluster, kv)
            tasks = [asyncio.create_task(kv.put(f"k{number}", "v")) for number in range(3)]
            await _steps()
            event.set()
            await asyncio.gather(*busy, *tasks)
    node = cluster.nodes["n1"]
    assert [operation.traceparent for operation in node.batches[0].operations] == ["", "", ""]
    assert "traceparent" not in node.metadata[-1]
    assert traced.spans("Batch") == traced.spans("Put") == []


async def test_lost_batch_response_fails_the_batch_span_and_every_call_stage() -> None:
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        event, busy = await _occupy_rpc_slots(cluster, kv, "eventual")
        cluster.nodes["n1"].faults.append(Fault(lose_response=True))
        tasks = [
            asyncio.create_task(kv.put(f"k{number}", "v", consistency="eventual")) for number in range(2)
        ]
        await _steps()
        event.set()
        await asyncio.gather(*busy)
        for task in tasks:
            with pytest.raises(errors.OutcomeUnknown):
                await task
    (batch,) = traced.spans("Batch")
    assert _attributes(batch)["rpc.response.status_code"] == "UNAVAILABLE"
    calls = [traced.stages(operation)[1] for operation in traced.spans("Put")]
    assert [_attributes(span)["error.type"] for span in (batch, *calls)] == ["OUTCOME_UNKNOWN"] * 3


async def test_failed_operation_in_a_batch_marks_only_its_own_call_stage() -> None:
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        event, busy = await _occupy_rpc_slots(cluster, kv)
        tasks = [
            asyncio.create_task(kv.put(f"k{number}", "v", if_revision=99 * number)) for number in range(2)
        ]
        await _steps()
        event.set()
        await asyncio.gather(*busy, tasks[0])
        with pytest.raises(errors.CompareFailed):
            await tasks[1]
    (batch,) = traced.spans("Batch")
    calls = [traced.stages(operation)[1] for operation in traced.spans("Put")]
    assert [_attributes(span).get("error.type") for span in (batch, *calls)] == [None, None, "COMPARE_FAILED"]


async def test_queued_operation_that_is_sent_alone_has_no_batch_span() -> None:
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        event, busy = await _occupy_rpc_slots(cluster, kv)
        task = asyncio.create_task(kv.put("k", "v"))
        await _steps()
        event.set()
        await asyncio.gather(*busy, task)
    (span,) = traced.spans("Put")
    queue, call, resume = traced.stages(span)
    assert [queue.name, call.name, resume.name] == ["client.queue", "client.call", "client.resume"]
    assert "kvnode.batch.id" not in _attributes(call)
    assert _sent_to(cluster.nodes["n1"])[-1] == _traceparent(call)
    assert traced.spans("Batch") == []


async def test_cancellation_ends_the_current_stage_and_the_operation_span() -> None:
    """Operations are cancelled in the queue, in a batch RPC and in their own RPC.

    Late responses add no spans.
    """
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        event, busy = await _occupy_rpc_slots(cluster, kv)
        held = asyncio.Event()
        cluster.nodes["n1"].faults.extend(Fault(stall=held) for _ in range(2))
        queued = asyncio.create_task(kv.put("queued", "v"))
        sent = [asyncio.create_task(kv.delete("sent")) for _ in range(2)]
        await _steps()
        queued.cancel()
        busy[0].cancel()
        event.set()
        while not cluster.calls("Batch"):
            await asyncio.sleep(0)
        sent[0].cancel()
        await asyncio.gather(queued, sent[0], busy[0], return_exceptions=True)
        held.set()
        await asyncio.gather(busy[1], sent[1])
        await kv.put("after", "v")
    withdrawn = traced.spans("Put")[0]
    left = next(span for span in traced.spans("Delete") if "error.type" in _attributes(span))
    alone = next(span for span in traced.spans("Increment") if "error.type" in _attributes(span))
    stages = {span: traced.stages(span) for span in (withdrawn, left, alone)}
    assert _names(stages[withdrawn]) == ["client.queue"]
    assert _names(stages[left]) == _names(stages[alone]) == ["client.queue", "client.call"]
    for span, child_spans in stages.items():
        assert (
            _attributes(span)["error.type"] == _attributes(child_spans[-1])["error.type"] == "CancelledError"
        )
        assert "rpc.response.status_code" not in _attributes(span)


async def test_cancellation_during_backoff_ends_the_backoff_stage() -> None:
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        cluster.elect(cluster.shard_of("k"), None)
        task = asyncio.create_task(kv.put("k", "v"))
        while not cluster.calls("Put"):
            await asyncio.sleep(0)
        while not traced.spans("client.call"):
            await asyncio.sleep(0)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
    (span,) = traced.spans("Put")
    assert _names(traced.stages(span))[-1] == "client.backoff"
    assert _attributes(traced.stages(span)[-1])["error.type"] == "NO_LEADER"


async def test_stages_cover_operations_that_are_cancelled_at_any_step() -> None:
    """Every third task is cancelled, one loop iteration later in each round. One is an explicit batch."""
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        for steps in range(24):
            running: list[asyncio.Task[Any]] = [
                asyncio.create_task(kv.put(f"k{number}", "v")) for number in range(8)
            ]
            running.append(asyncio.create_task(kv.batch().get("a").get("b").run()))
            await _steps(steps)
            for task in running[2::3]:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)
        while kv._context.executor.pool.background._tasks:
            await asyncio.gather(*kv._context.executor.pool.background._tasks)
    explicit_batch = [span for span in traced.spans("Batch") if span.parent is None]
    outcomes = set()
    for span in traced.spans("Put") + explicit_batch:
        traced.stages(span)
        outcomes.add(_attributes(span).get("error.type"))
    assert outcomes == {None, "CancelledError"}
    # Two puts were cancelled before their first step, so they have no span.
    assert len(traced.spans("Put")) == 24 * 8 - 2


@on_fake_network
async def test_timeout_is_recorded_on_the_stage_in_which_it_occurred() -> None:
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        event, busy = await _occupy_rpc_slots(cluster, kv, "eventual")
        with pytest.raises(errors.DeadlineExceeded):
            await kv.put("queued", "v", consistency="eventual", timeout=0.01)
        (span,) = traced.spans("Put")
        (queue,) = traced.stages(span)
        assert (queue.name, _attributes(queue)["error.type"]) == ("client.queue", "DEADLINE_EXCEEDED")
        traced.clear()
        event.set()
        await asyncio.gather(*busy)
        held = asyncio.Event()
        cluster.nodes["n1"].faults.append(Fault(stall=held))
        with pytest.raises(errors.OutcomeUnknown):
            await kv.put("sent", "v", consistency="eventual", timeout=0.05)
        held.set()
    (span,) = traced.spans("Put")
    _, call = traced.stages(span)
    assert (call.name, _attributes(call)["error.type"]) == ("client.call", "OUTCOME_UNKNOWN")


def test_late_response_does_not_change_an_ended_stage(caplog: pytest.LogCaptureFixture) -> None:
    """The first attempt has timed out, and its response arrives while the second is in flight."""
    traced = Trace()
    call = _requests.put_call("k", "v", Consistency.STRONG, None, None)
    recorded = Tracing(traced.provider).start(call)
    assert recorded is not None
    server = ServerAttributes("n1.example:7401")
    late = errors.DeadlineExceeded("no response before the deadline")
    recorded.start_attempt(1, None)
    first = recorded.start_call(call.started + 1, server, {})
    recorded.end_stage(late)
    recorded.start_attempt(2, None)
    second = recorded.start_call(call.started + 2, server, {})
    recorded.end_call(first, call.started + 3, None)
    recorded.end_call(second, call.started + 4, None)
    recorded.end(2, None)
    assert caplog.records == []  # OpenTelemetry logs a warning if a span is ended twice.
    calls = traced.spans("client.call")
    assert [_attributes(span).get("error.type") for span in calls] == ["DEADLINE_EXCEEDED", None]
    assert (calls[1].end_time or 0) - (calls[1].start_time or 0) == pytest.approx(2e9, abs=1_000)
    (span,) = traced.spans("Put")
    assert {
        name: _attributes(span).get(name)
        for name in ("server.address", "server.port", "network.peer.address")
    } == {
        "server.address": "n1.example",
        "server.port": 7401,
        "network.peer.address": None,
    }


async def test_explicit_batch_span_has_a_call_stage_for_each_node(cluster: FakeCluster) -> None:
    """Each operation carries the context of the call stage in which it was sent."""
    traced = Trace()
    keys = [f"k{number}" for number in range(12)]
    async with kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv:
        batch = kv.batch()
        for key in keys:
            batch.put(key, "v")
        batch.put("other", "w", if_revision=99)
        await batch.run()
    (explicit_batch,) = [span for span in traced.spans("Batch") if span.parent is None]
    attributes = _attributes(explicit_batch)
    assert (
        attributes["db.operation.batch.size"],
        attributes["kvnode.batch.failed"],
        attributes["kvnode.attempts"],
    ) == (
        13,
        1,
        1,
    )
    assert (attributes["kvnode.consistency"], attributes["rpc.response.status_code"]) == ("strong", "OK")
    assert explicit_batch.status.status_code is StatusCode.UNSET
    calls = {
        _traceparent(span): span for span in traced.child_spans(explicit_batch) if span.name == "client.call"
    }
    sent = 0
    for node in cluster.nodes.values():
        for request in node.batches:
            (traceparent,) = {operation.traceparent for operation in request.operations}
            own = _attributes(calls[traceparent])
            assert own["kvnode.batch.size"] == own["db.operation.batch.size"] == len(request.operations)
            assert own["server.port"] == node.port
            sent += len(request.operations)
    assert sent == 13
    assert len(calls) == sum(len(node.batches) for node in cluster.nodes.values()) == 3
    assert all(
        link.context == explicit_batch.context
        for span in traced.spans("Batch")
        if span is not explicit_batch
        for link in span.links
    )
    assert all(
        explicit_batch.start_time <= (call.start_time or 0) < (call.end_time or 0) <= explicit_batch.end_time
        for call in calls.values()
    )  # type: ignore[operator]


async def test_stages_of_an_explicit_batch_on_one_node_cover_all_attempts() -> None:
    """The span has no consistency attribute, because the operations use different levels."""
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        cluster.nodes["n1"].refusals.append((lambda kind, key: key == b"a", NO_LEADER))
        await kv.batch().put("a", "1").get("b", consistency="eventual").run()
    (explicit_batch,) = [span for span in traced.spans("Batch") if span.parent is None]
    stages = traced.stages(explicit_batch)
    once = ["client.queue", "client.call", "client.resume"]
    assert _names(stages) == [*once, "client.backoff", *once]
    assert "kvnode.consistency" not in _attributes(explicit_batch)
    assert _attributes(explicit_batch)["kvnode.attempts"] == 2
    assert _sent_to(cluster.nodes["n1"])[-1] == _traceparent(stages[5])


async def test_explicit_batch_has_a_queue_stage_for_each_rpc() -> None:
    """The third RPC waits for a slot, and its queue stage starts when the batch starts."""
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        batch = kv.batch()
        for number in range(5):
            batch.put(f"k{number}", bytes(400 * 1024))
        await batch.run(timeout=60)
    (explicit_batch,) = [span for span in traced.spans("Batch") if span.parent is None]
    queues = traced.spans("client.queue")
    calls = traced.spans("client.call")
    assert [queue.start_time for queue in queues] == [explicit_batch.start_time] * 3
    assert sorted(queue.end_time or 0 for queue in queues) == [call.start_time for call in calls]
    assert [_attributes(call).get("kvnode.batch.size") for call in calls] == [2, 2, None]
    assert (calls[2].start_time or 0) >= min(call.end_time or 0 for call in calls)


async def test_cancelling_an_explicit_batch_ends_its_span_and_its_call_stage() -> None:
    traced = Trace()
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv,
    ):
        held = asyncio.Event()
        cluster.nodes["n1"].faults.append(Fault(stall=held))
        task = asyncio.create_task(kv.batch().put("a", "1").put("b", "1").run())
        while not cluster.calls("Batch"):
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        held.set()
        await kv.put("after", "v")
    (explicit_batch,) = [span for span in traced.spans("Batch") if span.parent is None]
    assert _names(traced.stages(explicit_batch)) == ["client.queue", "client.call"]
    assert _attributes(explicit_batch)["error.type"] == "CancelledError"


async def test_empty_batch_has_no_span_and_single_operation_batch_has_no_size(cluster: FakeCluster) -> None:
    """By the OpenTelemetry conventions, a single operation is not a batch."""
    traced = Trace()
    async with kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv:
        assert await kv.batch().run() == []
        assert traced.spans("Batch") == []
        await kv.batch().get("k").run()
    (explicit_batch,) = traced.spans("Batch")
    assert "db.operation.batch.size" not in _attributes(explicit_batch)


async def test_unrecorded_operation_propagates_the_application_trace_context(cluster: FakeCluster) -> None:
    """Outside a trace, the client sends no `traceparent`."""
    async with kvclient.connect(cluster.uri, tracer_provider=TracerProvider(sampler=ALWAYS_OFF)) as kv:
        await kv.put("k", "v")
        assert "traceparent" not in cluster.leader_of("k").metadata[-1]
        for sampled in (False, True):
            with application(sampled=sampled) as traceparent:
                await kv.put("k", "v")
            assert cluster.leader_of("k").metadata[-1]["traceparent"] == traceparent


async def test_application_trace_and_trace_state_propagate_to_the_node(cluster: FakeCluster) -> None:
    traced = Trace()
    state = trace.TraceState([("vendor", "x")])
    context = SpanContext(0xABC, 0xDEF, is_remote=True, trace_flags=TraceFlags(1), trace_state=state)
    async with kvclient.connect(cluster.uri, tracer_provider=traced.provider) as kv:
        with trace.use_span(NonRecordingSpan(context)):
            await kv.put("k", "v")
    (span,) = traced.spans("Put")
    assert span.parent == context
    metadata = cluster.leader_of("k").metadata[-1]
    assert metadata["traceparent"] == _traceparent(traced.stages(span)[1])
    assert metadata["tracestate"] == "vendor=x"


def test_sync_client_operations_that_share_batches_have_their_own_call_stages() -> None:
    """With eight threads, stages cover every operation, and every context sent belongs to a known span."""
    traced = Trace()
    with (
        running_cluster(nodes=1) as (cluster, _),
        kvclient.connect_sync(f"{cluster.uri}&max_inflight=2", tracer_provider=traced.provider) as kv,
    ):

        def work(number: int) -> None:
            for _ in range(5):
                kv.put(f"k{number}", "v")
                kv.get(f"k{number}")

        threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(10)
        kv.batch().get("a").get("b").run()
        kv.txn().then(kvclient.Put("k", "v")).commit()
    node = cluster.nodes["n1"]
    operations = [*traced.spans("Put"), *traced.spans("Get"), *traced.spans("Txn")]
    assert len(operations) == 81
    calls = [
        next(stage for stage in traced.stages(span) if stage.name == "client.call") for span in operations
    ]
    batches = [span for span in traced.spans("Batch") if span.parent is not None]
    (explicit_batch,) = [span for span in traced.spans("Batch") if span.parent is None]
    calls += [span for span in traced.stages(explicit_batch) if span.name == "client.call"]
    inside = [operation.traceparent for request in node.batches for operation in request.operations]
    assert sorted({*_sent_to(node), *inside}) == sorted(_traceparent(span) for span in [*calls, *batches])
    sizes = {
        _attributes(span)["kvnode.batch.id"]: _attributes(span)["db.operation.batch.size"] for span in batches
    }
    assert len(batches) > 1
    shared = [_attributes(call) for call in calls if "kvnode.batch.id" in _attributes(call)]
    assert sum(sizes.values()) == len(shared) + 1  # The explicit batch has two operations but one call stage.
    assert all(
        sizes[attributes["kvnode.batch.id"]] == attributes["kvnode.batch.size"] for attributes in shared
    )

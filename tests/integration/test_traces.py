"""Tests that real nodes trace a request from the SDK to the followers' disks, and account for its time."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

import kvclient
from kvapi.v1 import kv_pb2, observability_pb2
from kvcommon.otlp_json import JsonLinesExporter
from kvctl.playground.cluster import Playground
from kvctl.traces.node import Node
from kvctl.traces.read import ReadStatus, decode, read_files
from kvctl.traces.span import Span
from kvctl.traces.store import TraceStore
from kvctl.traces.tree import Trace, build
from tests.integration.launcher import node_command
from tests.support import harness
from tests.support.cluster import create_cluster
from tests.support.collectors import grpc_collector
from tests.support.stage_coverage import coverage

TRACE_ID = "22222f3577b34da6a3ce929d0e0e4736"
PARENT = "00f067aa0ba902b7"
COVERED_MIN = 0.95


def spans_of(cluster: Playground, *files: Path) -> list[Span]:
    """Return the spans in the nodes' trace files and in `files`."""
    paths = [cluster.node(name).data_path.parent / "spans.jsonl" for name in cluster.names]
    return list(read_files([path for path in (*paths, *files) if path.exists()], ReadStatus()))


def traces_of(spans: list[Span]) -> Iterator[Trace]:
    """Group the spans by trace id, and yield each trace."""
    by_id: dict[str, list[Span]] = {}
    for span in spans:
        by_id.setdefault(span.trace_id, []).append(span)
    yield from map(build, by_id.values())


async def load(cluster: Playground, path: Path) -> None:
    """Run each kind of operation, sequentially and concurrently, and write the client's spans to `path`."""
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(JsonLinesExporter(path)))
    async with kvclient.connect(harness.uri(cluster), tracer_provider=provider) as kv:
        for number in range(20):
            await kv.put(f"alone{number}", "x")
            await kv.get(f"alone{number}")
        await asyncio.gather(*(kv.put(f"many{number}", "x") for number in range(60)))
        await asyncio.gather(*(kv.get(f"many{number}") for number in range(60)))
        for number in range(5):
            await kv.put(f"eventual{number}", "x", consistency="eventual", acks=2)

        async def transfer(t: kvclient.AsyncOptimisticTransaction) -> None:
            for name in ("a", "b", "c"):
                t.put(f"transfer/{name}", "x")

        await kv.run_in_transaction(transfer)
        assert len([item async for item in kv.range(prefix="many")]) == 60
    provider.shutdown()


async def test_stages_of_real_requests_explain_95_percent_of_their_time(
    cluster: Playground, tmp_path: Path
) -> None:
    """This applies to every operation, both in the client and on each node."""
    path = tmp_path / "client.jsonl"
    await load(cluster, path)

    def all_there() -> list[Trace]:
        traces = [
            trace
            for trace in traces_of(spans_of(cluster, path))
            if any(s.kind == "client" for s in spans_in(trace))
        ]
        whole = [trace for trace in traces if any(span.service == "kvnode" for span in spans_in(trace))]
        return whole if len(whole) >= 160 else []

    traces = await asyncio.to_thread(harness.until, all_there, what="the nodes' spans of 160 operations")
    found = [item for trace in traces for item in coverage(trace)]
    in_clients = [item for item in found if item.node.span.kind == "client"]
    on_nodes = [item for item in found if item.node.span.kind != "client"]
    assert len(in_clients) >= 160
    assert len(on_nodes) >= 160
    poor = [
        f"{item.node.span.name} {item.share:.3f} of {item.node.duration_ns} ns"
        for item in found
        if item.share < COVERED_MIN
    ]
    assert not poor, "\n".join(poor)


def spans_in(trace: Trace) -> list[Span]:
    """Return all spans of a trace."""
    return [node.span for node in trace.walk()]


def descendants(node: Node) -> dict[str, Node]:
    """Return the descendants of a span by name. If a name repeats, the last span wins."""
    return {child.span.name: child for child in node.walk() if child is not node}


async def test_strong_write_is_one_trace_from_the_sdk_to_the_followers_disks(
    cluster: Playground, tmp_path: Path
) -> None:
    """The client's call, the leader's stages and the followers' appends with their fsyncs form one tree."""
    path = tmp_path / "client.jsonl"
    await load(cluster, path)

    def found() -> Node | None:
        for trace in traces_of(spans_of(cluster, path)):
            for root in trace.roots:
                names = descendants(root).keys()
                if (
                    root.span.name == "Put"
                    and {"client.call", "kvapi.v1.KV/Put", "wal_write", "quorum"} <= names
                ):
                    # If the leader's own disk was the slowest, no follower completed the quorum.
                    if any(node.span.attributes.get("kvnode.quorum") for node in root.walk()):
                        return root
        return None

    root = await asyncio.to_thread(harness.until, found, what="a whole trace of a put")
    assert (root.span.kind, root.span.parent_id) == ("client", "")
    server = descendants(root)["kvapi.v1.KV/Put"]
    assert server.span.instance in cluster.names
    appends = [child.span for child in server.walk() if child.span.name == "append"]
    assert appends
    assert {span.attributes["kvnode.node"] for span in appends} <= set(cluster.names) - {server.span.instance}
    assert all(int(span.attributes["kvnode.append.fsync_us"]) > 0 for span in appends)


async def test_forwarded_transaction_is_one_trace_across_all_its_nodes(cluster: Playground) -> None:
    """The relay carries the trace context to the coordinator, and from there to each participant."""
    trace_id = "33332f3577b34da6a3ce929d0e0e4736"
    entry, *others = cluster.names
    leaders = {harness.leader_name(cluster, key): key for key in (b"traced/%d" % n for n in range(12))}
    txn = kv_pb2.TxnRequest(then=[{"put": {"key": leaders[name]}} for name in others])
    async with harness.connect_node(cluster.node(entry).address) as node:
        await node.kv.Txn(txn, timeout=30, metadata=(("traceparent", f"00-{trace_id}-{PARENT}-01"),))

    def complete_root() -> Node | None:
        """Return the root once the last steps have arrived and every span has found its parent."""
        spans = [span for span in spans_of(cluster) if span.trace_id == trace_id]
        # These steps end after the response, on different nodes, and each node exports at its own times.
        roots = build(spans).roots if {"decide", "resolve"} <= {span.name for span in spans} else []
        return roots[0] if len(roots) == 1 and roots[0].span.instance == entry else None

    def nodes_that_ran(step: str, parent: Node) -> set[str]:
        """Return the nodes that have a span of this name with a stage `apply`."""
        named = [node for node in parent.walk() if node.span.name == step]
        return {
            child.span.instance for node in named for child in node.children if child.span.name == "apply"
        }

    root = await asyncio.to_thread(harness.until, complete_root, what="a whole trace of a transaction")
    assert root.span.parent_id == PARENT
    (forward,) = (child for child in root.children if child.span.name == "forward")
    coordinator = descendants(forward)["kvapi.v1.KV/Txn"]
    assert nodes_that_ran("prepare", coordinator) == set(others)
    assert nodes_that_ran("decide", coordinator) == {coordinator.span.instance}
    assert nodes_that_ran("resolve", coordinator) == set(others) - {coordinator.span.instance}
    awaited = [child.stage for child in coordinator.children if not child.concurrent]
    assert "prepare" in awaited
    assert not {"decide", "resolve"} & set(awaited)


async def test_eventual_write_is_linked_to_its_later_convergence_on_every_node(cluster: Playground) -> None:
    """Given only a traceparent header, the replicate, sequence and apply spans link to the client's trace."""
    trace_id = "11112f3577b34da6a3ce929d0e0e4736"
    key = b"converges"
    leader = harness.leader_name(cluster, key)
    # Use a follower, because the leader may put the write in its log without replicating it separately.
    follower = next(name for name in cluster.names if name != leader)
    async with harness.connect_node(cluster.node(follower).address) as node:
        put = kv_pb2.PutRequest(key=key, value=b"1", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
        await node.kv.Put(put, timeout=30, metadata=(("traceparent", f"00-{trace_id}-{PARENT}-01"),))

    def linked() -> bool:
        later = [span for span in spans_of(cluster) if any(link.trace_id == trace_id for link in span.links)]
        applied = {span.instance for span in later if span.name == "kvnode.eventual.apply"}
        return applied == set(cluster.names) and {
            "kvnode.eventual.replicate",
            "kvnode.eventual.sequence",
        } <= {s.name for s in later}

    await asyncio.to_thread(harness.until, linked, what="the linked spans of every node")


async def test_superseded_write_is_traced_without_sampling(cluster: Playground) -> None:
    """The client received an acknowledgement, so the write is traced even at a sample ratio of 0."""
    key = b"overtaken"
    leader = harness.leader_name(cluster, key)
    follower = next(name for name in cluster.names if name != leader)
    async with (
        harness.connect_node(cluster.node(leader).address) as ahead,
        harness.connect_node(cluster.node(follower).address) as behind,
    ):
        for number in range(200):
            strong = asyncio.ensure_future(
                ahead.kv.Put(kv_pb2.PutRequest(key=key, value=b"s%d" % number), timeout=30)
            )
            eventual = kv_pb2.PutRequest(key=key, value=b"e", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
            await asyncio.gather(strong, behind.kv.Put(eventual, timeout=30))
            answer = await behind.cluster.Traces(observability_pb2.TracesRequest(), timeout=30)
            names = {span.attributes.get("kvnode.outcome") for span in decode(answer.lines, ReadStatus())}
            if "superseded" in names:
                break
        else:
            pytest.fail("none of 200 eventual writes was superseded by a concurrent strong write")
    (span, *_) = [
        s for s in decode(answer.lines, ReadStatus()) if s.attributes.get("kvnode.outcome") == "superseded"
    ]
    assert (span.name, span.attributes["kvnode.sampled_by"]) == ("kvnode.eventual.apply", "superseded")
    assert span.attributes["kvnode.cause"] == "SUPERSEDED_REASON_STRONG_WRITE"


def test_grpcurl_with_a_traceparent_is_traced_and_sees_the_stages(cluster: Playground, grpcurl: Path) -> None:
    """A client without the SDK needs only headers to be traced and to get stage timings in the trailers."""
    headers = ["-H", f"traceparent: 00-{TRACE_ID}-{PARENT}-01", "-H", "x-kvnode-timing: 1"]
    request = [
        "-d",
        '{"key_text": "foreign", "value_text": "hello"}',
        cluster.endpoints[0],
        "kvapi.v1.KV/Put",
    ]
    done = subprocess.run(
        [grpcurl, "-plaintext", "-v", *headers, *request], capture_output=True, text=True, timeout=20
    )
    assert done.returncode == 0, done.stderr
    (timing,) = [
        line.partition(": ")[2]
        for line in done.stdout.splitlines()
        if line.startswith("x-kvnode-timing: total")
    ]
    stages = dict(part.split(";dur=") for part in timing.split(", "))
    durations = {name: float(duration) for name, duration in stages.items()}
    total = durations.pop("total")
    assert total > 0
    assert sum(durations.values()) == pytest.approx(total, abs=0.01)

    def traced() -> list[Span]:
        return [span for span in spans_of(cluster) if span.trace_id == TRACE_ID and span.parent_id == PARENT]

    (span,) = harness.until(traced, what="the span of grpcurl's put")
    assert span.name == "kvapi.v1.KV/Put"


def test_node_exports_as_the_standard_variables_say(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A graceful stop flushes the last spans, and kvctl recognizes a node under any service name."""
    with grpc_collector() as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
        monkeypatch.setenv("OTEL_TRACES_SAMPLER", "always_on")
        monkeypatch.setenv("OTEL_SERVICE_NAME", "store")
        monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "service.instance.id=pod")
        # A stopping node waits 0.3 s for its last export, which may be too short on a busy machine.
        command = node_command("daemon.SPANS_MAX = 30.0")
        with create_cluster(
            tmp_path / "cluster", 1, 1, {"tracing.file": "spans.jsonl"}, command=command
        ) as cluster:
            with harness.connect_sync(cluster) as kv:
                kv.put("collected", "x")
            cluster.down(timeout_s=60)
    assert (collector.resource["service.name"], collector.resource["kvnode.node.name"]) == ("store", "n1")
    assert {"kvapi.v1.KV/Put", "wal_write", "apply", "reply"} <= set(collector.span_names)
    with TraceStore() as store:
        store.add(spans_of(cluster))
        ((trace, _),) = store.slowest("operation = 'put' and node = 'n1'")
    assert [node.span.name for node in trace.follow_ups] == ["kvnode.wal_batch"]


def test_invalid_variables_stop_neither_a_node_nor_kvctl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """OpenTelemetry reads some variables at its import, so this needs new processes."""
    for name in (
        "SPAN_ATTRIBUTE_COUNT_LIMIT",
        "PYTHON_METER_PROVIDER",
        "PYTHON_TRACER_PROVIDER",
        "PROPAGATORS",
    ):
        monkeypatch.setenv(f"OTEL_{name}", "abc")
    monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "-1")
    spans = tmp_path / "bench.jsonl"
    with create_cluster(tmp_path / "cluster", 1, 1, {"tracing.file": "spans.jsonl"}) as cluster:
        for arguments in (
            ["put", "k", "v"],
            [
                "bench",
                "--duration",
                "200ms",
                "--warmup",
                "0s",
                "--keys",
                "1",
                "--sample-ratio",
                "1",
                "--traces",
                str(spans),
            ],
        ):
            subprocess.run([sys.executable, "-m", "kvctl", *arguments, "-e", *cluster.endpoints], check=True)
    assert spans.read_text()

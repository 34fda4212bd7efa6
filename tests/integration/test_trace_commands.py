"""Tests `kvctl trace` and `kvctl latency` on the traces of real nodes, from files and from live nodes."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

import kvclient
from kvapi.v1 import message_pb2
from kvclient import Key, Put
from kvcommon.otlp_json import JsonLinesExporter
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from kvctl.remote.faults import FaultClient, disk_fault
from kvctl.traces.critical_path import critical_path
from kvctl.traces.read import ReadStatus, read_files
from kvctl.traces.store import TraceStore
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, start_cluster
from tests.support.stage_coverage import coverage

COVERED_MIN = 0.95
"""The minimum share of each operation's duration that its stages must account for."""
ROUNDS = 30


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Playground]:
    """Run three nodes that trace every request to the playground's files."""
    with start_cluster(
        settings={**STABLE_LEADERS, "tracing.sample_ratio": 1.0, "faults.enabled": True}
    ) as made:
        yield made


@asynccontextmanager
async def traced_client(cluster: Playground, file: Path) -> AsyncIterator[kvclient.AsyncClient]:
    """Connect a client whose spans are flushed to `file` when the block ends."""
    provider = TracerProvider(resource=Resource({"service.name": "shop", "service.instance.id": "shop-1"}))
    provider.add_span_processor(BatchSpanProcessor(JsonLinesExporter(file)))
    try:
        async with kvclient.connect(harness.uri(cluster), tracer_provider=provider) as client:
            yield client
    finally:
        provider.shutdown()


def kvctl(cluster: Playground, *arguments: str) -> Any:
    """Run kvctl as a subprocess with `-o json`, and return the parsed output."""
    command = [
        sys.executable,
        "-m",
        "kvctl",
        *arguments,
        "-o",
        "json",
        "-e",
        ",".join(cluster.endpoints),
        "-t",
        "30",
    ]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def wait_for_spans(cluster: Playground, client_file: Path) -> TraceStore:
    """Wait until the nodes have exported their spans for all of the client's traces, and return all spans."""

    def read() -> TraceStore | None:
        store = TraceStore()
        store.add(read_files([cluster.directory, client_file], ReadStatus()))
        unserved = """select count(*) as number from requests where by_client and error = '' and node = ''"""
        if store.query(unserved)[0]["number"] == 0:
            return store
        store.__exit__(None, None, None)
        return None

    found = harness.until(read, what="the nodes' part of every trace")
    assert found is not None
    return found


async def test_stages_account_for_duration_of_all_operations(cluster: Playground, tmp_path: Path) -> None:
    """Stages cover 95 % of each operation on client and nodes, and critical paths sum to the total."""
    file = tmp_path / "client.jsonl"
    async with traced_client(cluster, file) as client:
        for number in range(ROUNDS):
            await client.put(f"traces/{number}", "x")
            await client.get(f"traces/{number}")
            await client.get(f"traces/{number}", consistency="eventual")
            await client.put(f"traces/e{number}", "x", consistency="eventual", acks=1 + number % 2)
            await client.delete(f"traces/{number}")
            await (
                client.txn()
                .if_(Key(f"traces/{number}").value != "1")
                .then(Put("traces/t", "0"), Put("traces/u", "1"))
                .commit()
            )
        await asyncio.gather(*(client.put(f"traces/b{number}", "x") for number in range(ROUNDS)))
        batch = client.batch()
        for number in range(ROUNDS):
            batch.put(f"traces/b{number}", "y")
        await batch.run()
        assert len([item async for item in client.range(prefix="traces/b")]) == ROUNDS
    with wait_for_spans(cluster, file) as store:
        covered = [item for trace in store.traces() for item in coverage(trace)]
        kinds = {(item.node.span.operation, item.node.stage) for item in covered}
        operations = ("put", "get", "delete", "txn", "batch", "range")
        assert {(operation, view) for operation in operations for view in ("client", "server")} <= kinds
        worst = min(covered, key=lambda item: item.share)
        assert worst.share >= COVERED_MIN, (
            f"{worst.share:.1%} of {worst.node.span.operation}, trace {worst.node.span.trace_id}"
        )
        for trace in store.traces():
            for request in trace.requests():
                assert sum(step.self_ns for step in critical_path(request)) == request.duration_ns
        for stage in ("transit", "fsync", "batch"):  # The stages that the tools derive must be present too.
            assert (
                store.query("select count(*) as number from steps where stage = ? and ns > 0", [stage])[0][
                    "number"
                ]
                > 0
            )


async def test_traces_and_latency_of_live_nodes_agree_with_their_files(
    cluster: Playground, tmp_path: Path
) -> None:
    """Live nodes and trace files report the same requests, and the histograms count all of them."""
    before = _count(kvctl(cluster, "latency", "--operation", "put"))
    async with traced_client(cluster, tmp_path / "client.jsonl") as client:
        for number in range(ROUNDS):
            await client.put(f"live/{number}", "x")
    wait_for_spans(cluster, tmp_path / "client.jsonl").__exit__(None, None, None)
    assert _count(kvctl(cluster, "latency", "--operation", "put")) - before >= ROUNDS
    live = {item["trace_id"] for item in kvctl(cluster, "trace", "list", "--limit", "100000")["requests"]}
    everything = kvctl(cluster, "trace", "list", str(cluster.directory), "--limit", "100000")["requests"]
    mine = kvctl(cluster, "trace", "list", str(tmp_path), "--limit", "100000")["requests"]
    assert len(mine) == ROUNDS
    assert {item["trace_id"] for item in mine} <= live
    assert live <= {item["trace_id"] for item in everything}
    drawn = kvctl(cluster, "trace", "show", mine[0]["trace_id"][:16], str(cluster.directory), str(tmp_path))
    assert {"Put", "client.call", "wal_write", "fsync", "transit"} <= {
        span["name"] for span in drawn["spans"]
    }
    exact = kvctl(cluster, "latency", str(tmp_path), "--no-stages")["series"]
    assert [(item["stage"], item["count"]) for item in exact] == [("client", ROUNDS)]


def _count(answer: Any) -> int:
    """Return the number of strong puts, ignoring the series of individual stages."""
    return sum(
        item["count"] for item in answer["series"] if item["stage"] == "" and item["consistency"] == "strong"
    )


async def test_trace_explain_names_slow_follower_and_cause(cluster: Playground, tmp_path: Path) -> None:
    """One follower is FAILED and the other has a slow disk. The explanation reports both."""
    keys = (f"slow/{number}".encode() for number in range(1000))
    key = next(key for key in keys if harness.leader_name(cluster, key) == "n1")
    file = tmp_path / "client.jsonl"
    try:
        cluster.kill("n3")
        harness.until(lambda: _sees_failed(cluster, "n1", "n3"), what="n1 to see n3 as FAILED")
        async with traced_client(cluster, file) as client:
            await client.put(key, "before")
            with FaultClient() as faults:
                faults.inject(cluster.node("n2").address, disk_fault(delay_ms=150), for_s=60)
                for number in range(5):
                    await client.put(key, f"{number}")
                faults.heal(cluster.node("n2").address)
        wait_for_spans(cluster, file).__exit__(None, None, None)
        sources = (str(cluster.directory), str(file))
        answer = kvctl(cluster, "trace", "explain", *sources, "--slowest", "6", "--where", "by_client")
    finally:
        harness.heal(cluster)
    # On a busy machine, some of the writes wait even longer for something else.
    assert any(
        found["parts"][0]["node"] == "n2"
        and found["parts"][0]["stage"] in ("fsync", "wal_write", "wal_queue")
        and "n3 was FAILED, so n2 was needed for the quorum" in found["causes"]
        for found in answer["explanations"]
    ), answer


def _sees_failed(cluster: Playground, observer: str, name: str) -> bool:
    with Admin([cluster.node(observer).address], 5.0) as admin:
        states = {member.name: member.state for member in admin.members()[1].members}
    return states[name] == message_pb2.NODE_STATE_FAILED

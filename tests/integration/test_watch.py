"""Tests watches on real nodes through both clients and transports, grpcurl and kvctl."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import threading
from pathlib import Path

import grpc
import pytest

import kvclient
from kvapi.v1 import cluster_pb2_grpc, kv_pb2, observability_pb2
from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.harness import running

TRACE = "4bf92f3577b34da6a3ce929d0e0e47"


def metric(cluster: Playground, name: str) -> float:
    """Return the sum of a metric over all nodes."""
    total = 0.0
    for address in cluster.endpoints:
        with grpc.insecure_channel(address) as channel:
            text = (
                cluster_pb2_grpc.ClusterStub(channel)
                .Stats(observability_pb2.StatsRequest(), timeout=10)
                .metrics
            )
        total += float(next(line for line in text.splitlines() if line.startswith(f"{name} ")).split()[1])
    return total


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
async def test_break_from_watch_loop_cancels_watch_on_nodes(cluster: Playground, transport: str) -> None:
    """The watch ends while the client is still open, and the streams end when the client closes."""
    async with harness.connect(cluster, transport=transport) as kv:
        await kv.put("break/1", "v")
        async for change in kv.watch(prefix="break/", snapshot=True):
            assert (change.key, await asyncio.to_thread(metric, cluster, "kvnode_watches")) == (
                b"break/1",
                cluster.shards,
            )
            break
        await asyncio.to_thread(harness.until, lambda: not metric(cluster, "kvnode_watches"))
    await asyncio.to_thread(harness.until, lambda: not metric(cluster, "kvnode_watch_streams"))


def test_blocking_watch_and_mirror_receive_changes_and_clean_up(cluster: Playground) -> None:
    """The change carries a value and a previous value of the maximum size."""
    large = bytes(1024 * 1024)
    before = set(threading.enumerate())
    with harness.connect_sync(cluster) as kv:
        kv.put("threads/1", large)
        with kv.mirror("threads/") as mirror:
            for change in kv.watch(prefix="threads/", snapshot=True, with_previous=True):
                if change.previous is not None:
                    break
                kv.put("threads/1", large[1:])
            assert (change.value, change.previous.value) == (large[1:], large)
            mirror.wait_for(lambda: mirror["threads/1"].value == large[1:], wait_timeout=10)
        harness.until(lambda: not metric(cluster, "kvnode_watches"))
    assert not [
        thread.name for thread in set(threading.enumerate()) - before if thread.name.startswith("kvclient")
    ]


@pytest.mark.smoke
async def test_watch_delivers_each_write_once_across_node_restarts(cluster: Playground) -> None:
    """One node is killed and another is stopped. The values of each counter must arrive without gaps."""
    async with harness.connect(cluster, timeout_s=30) as kv, kv.watch(prefix="count/") as watch:

        def restart_nodes() -> None:
            for end, name in ((cluster.kill, "n1"), (cluster.stop, "n2")):
                end(name)
                harness.heal(cluster)

        restarting = asyncio.create_task(asyncio.to_thread(restart_nodes))
        keys = [b"count/%d" % n for n in range(16)]
        rounds = 0
        while not restarting.done():
            await asyncio.gather(*map(kv.increment, keys), asyncio.sleep(0.02))
            rounds += 1
        await restarting
        received: dict[bytes, list[int]] = {key: [] for key in keys}
        for _ in range(rounds * len(keys)):
            change = await watch.next(wait_timeout=20)
            received[change.key].append(int(change.value))
    assert received == dict.fromkeys(keys, list(range(1, rounds + 1)))  # noqa: RUF024


async def test_change_carries_writer_trace_and_delivery_latency(
    cluster: Playground, client: kvclient.AsyncClient
) -> None:
    """This holds for strong, eventual and transactional writes. A sampled write also gets a delivery span."""
    puts = [kv_pb2.PutRequest(key=b"traced/%d" % number) for number in range(6)]
    async with client.watch(prefix="traced/") as watch, harness.connect_node(cluster.endpoints[0]) as node:
        for flags in ("00", "01"):
            metadata = [("traceparent", f"00-{TRACE}{flags}-00f067aa0ba902b7-{flags}")]
            await node.kv.Put(puts[0], metadata=metadata)
            await node.kv.Put(
                kv_pb2.PutRequest(key=b"traced/e", consistency=kv_pb2.CONSISTENCY_EVENTUAL), metadata=metadata
            )
            await node.kv.Txn(kv_pb2.TxnRequest(then=[{"put": put} for put in puts]), metadata=metadata)
            changes = [await watch.next(wait_timeout=10) for _ in range(8)]
            assert {change.traceparent[3:35] for change in changes} == {TRACE + flags}
            assert all(0 < change.delay.commit < change.delay.total for change in changes)
    async with harness.connect_node(cluster.node(changes[0].node).address) as node:
        traces = await node.cluster.Traces(observability_pb2.TracesRequest())
    assert "kvnode.watch.deliver" in "".join(traces.lines)
    assert metric(cluster, "kvnode_watch_events_total") >= 16


def test_grpcurl_watches_prefix_as_text(
    cluster: Playground, sync_client: kvclient.Client, grpcurl: Path
) -> None:
    """grpcurl half-closes the stream right after its one request."""
    request = '{"prefix_text":"{curl}","text":true}'
    with running(grpcurl, "-plaintext", "-d", request, cluster.endpoints[0], "kvapi.v1.KV/Watch") as process:
        assert any("WATCH_STATE_MARK" in line for line in process.stdout)
        sync_client.put("{curl}1", "hello")
        assert any('": "hello"' in line for line in process.stdout)


def test_kvctl_watch_prints_one_line_per_change_until_ctrl_c(
    cluster: Playground, sync_client: kvclient.Client
) -> None:
    """Each line is flushed at once, even to a pipe. The token in a JSON line resumes the watch."""
    watch = [sys.executable, "-m", "kvctl", "watch", "cli/", "-e", ",".join(cluster.endpoints)]
    sync_client.put("cli/a", "two\nlines")
    with (
        running(*watch, "--snapshot", "--previous", "--explain") as text,
        running(*watch, "-s", "-n", 2, "-o", "json") as data,
    ):
        assert text.stdout.readline() == "put\tcli/a\ttwo\\nlines\n"
        assert json.loads(data.stdout.readline())["value"] == "two\nlines"
        sync_client.put("cli/a", "2")
        sync_client.delete("cli/a")
        assert " ms latency: " in text.stdout.readline()
        assert text.stdout.readline().startswith("delete\tcli/a\t\twas 2; ")
        text.send_signal(signal.SIGINT)
        assert (text.wait(10), text.stderr.read(), data.wait(10)) == (0, "", 0)
        token = json.loads(data.stdout.readline())["resume_token"]
    with running(*watch, "--resume", token) as resumed:
        assert next(line for line in resumed.stdout if not line.startswith("resync")) == "delete\tcli/a\n"


def test_watch_iterator_collected_under_sdk_mutex_cancels_watch(cluster: Playground) -> None:
    """The garbage collector may run on the thread that holds the mutex."""
    with harness.connect_sync(cluster) as kv:
        kv.put("collected", "")
        changes = iter(kv.watch("collected", snapshot=True))
        next(changes)
        with kv._context.streams.mutex:
            del changes
        harness.until(lambda: not metric(cluster, "kvnode_watches"))


async def test_client_orders_its_eventual_writes_after_the_changes_it_has_watched(
    cluster: Playground,
) -> None:
    async with (
        harness.connect(cluster) as writer,
        harness.connect(cluster) as kv,
        kv.watch(prefix="watched/") as changes,
    ):
        written = await writer.put("watched/1", "v")
        assert await changes.next(30) is not None
        seen = kv_pb2.SessionPosition()
        kv._context.seen.fill(seen, written.served.shard)
        assert seen.revision >= written.revision

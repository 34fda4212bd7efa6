"""Tests that SIGTERM stops a node with exit code 0 and completes every call, whatever clients and peers do.

Each phase of a shutdown has its own timeout. The node under test has no limit on their sum, which a busy
machine could exceed, so a phase that waits forever fails the test. test_daemon_stop.py tests that limit, and
benchmarks/pauses.py measures shutdowns.
"""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from kvapi.v1 import cluster_pb2, kv_pb2
from kvctl.playground.cluster import Playground
from tests.integration.forwarded_load import ForwardedIncrements
from tests.integration.launcher import node_command
from tests.integration.peers import RelayStream, peer_header, relay_call
from tests.support import downtime, harness
from tests.support.cluster import STABLE_LEADERS, start_cluster
from tests.wire import frames as h2

VICTIM = "n2"
OTHER = "n3"
WATCHERS = 10
SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
VICTIM_LEADS = {
    "election.rebalance_after_ms": 500,
    **{name: value for name, value in STABLE_LEADERS.items() if ".degraded_" in name},
}
"""Settings under which `VICTIM` gets its shards back, even if a busy machine slows it down."""


@asynccontextmanager
async def victim(cluster: Playground) -> AsyncIterator[subprocess.Popen[bytes]]:
    """Restart `VICTIM` as a child process, to see its exit code, and wait until it leads a shard."""
    await asyncio.to_thread(cluster.stop, VICTIM)
    node = cluster.node(VICTIM)
    command = node_command("daemon.STOP_MAX = 3600.0", config=str(node.config_path))
    with node.log_path.open("ab") as log:
        daemon = await asyncio.to_thread(
            subprocess.Popen, command, cwd=node.data_path.parent, stdout=log, stderr=log
        )
    try:
        async with harness.connect_node(node.address) as stubs:

            async def leads() -> bool:
                answer = await stubs.cluster.Status(
                    cluster_pb2.StatusRequest(), timeout=harness.REQUEST_TIMEOUT_S
                )
                return any(shard.role == kv_pb2.ROLE_LEADER for shard in answer.shards)

            await harness.until_async(leads, what=f"{VICTIM} leading a shard again")
        yield daemon
    finally:
        daemon.kill()
        daemon.wait()


async def watch(channel: grpc.aio.Channel, received: list[int]) -> tuple[list[int], str]:
    """Append each health status of the node to `received`. Return that list and why the stream ended."""
    try:
        async for response in health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest()):
            received.append(response.status)
    except grpc.aio.AioRpcError as error:
        return received, error.details() or ""
    return received, "the end"


async def open_reflection(channel: grpc.aio.Channel) -> Any:
    """Return a reflection stream that has answered one request and stays open."""
    call: Any = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo()  # type: ignore[no-untyped-call]
    await call.write(reflection_pb2.ServerReflectionRequest(list_services=""))
    await call.read()
    return call


def stalled_connections(address: str) -> Iterator[socket.socket]:
    """Yield connections that start a health watch and large range reads, with a flow-control window of 0."""
    host, _, port = address.rpartition(":")
    asked = h2.message(kv_pb2.RangeRequest(prefix=b"gaps/", limit=1000).SerializeToString())
    for _ in range(3):
        stuck = socket.create_connection((host, int(port)), 30)
        stuck.sendall(h2.PREFACE + h2.settings({h2.INITIAL_WINDOW_SIZE: 0}))
        for stream in range(1, 40, 2):
            path, body = (
                ("/grpc.health.v1.Health/Watch", h2.message())
                if stream == 1
                else ("/kvapi.v1.KV/Range", asked)
            )
            stuck.sendall(h2.request(stream, path) + h2.data(stream, body, end=True))
        yield stuck


def last_log_line(cluster: Playground) -> dict[str, Any]:
    """Return the last line of the victim's log."""
    line: dict[str, Any] = json.loads(cluster.node(VICTIM).log_path.read_text().splitlines()[-1])
    return line


@pytest.mark.parametrize("peers", ["healthy", "frozen"])
async def test_node_stops_under_load_with_open_streams_and_stalled_clients(peers: str) -> None:
    """Health watchers receive NOT_SERVING before their streams end, and no write of 64 writers fails.

    That also holds if a peer has just frozen, so that there is no majority without the stopping node: the SDK
    retries on other nodes. That case has no eventual writes, because the outcome of one that the frozen peer
    accepted would be unknown.
    """
    writers = {"put": 64} if peers == "frozen" else {"put": 64, "eventual": 2}
    with start_cluster(settings=VICTIM_LEADS) as cluster:
        async with (
            victim(cluster) as daemon,
            harness.connect(cluster, timeout_s=60) as client,
            AsyncExitStack() as stack,
        ):
            load = await stack.enter_async_context(
                downtime.Load(client, cluster.shards, writers, pause_s=0.0)
            )
            address = cluster.node(VICTIM).address
            stubs = [await stack.enter_async_context(harness.connect_node(address)) for _ in range(WATCHERS)]
            statuses: list[list[int]] = [[] for _ in stubs]
            watching = [
                asyncio.create_task(watch(one.channel, received))
                for one, received in zip(stubs, statuses, strict=True)
            ]
            reflecting = asyncio.ensure_future((await open_reflection(stubs[0].channel)).read())
            await harness.eventually(lambda: all(statuses), "the first status of every watcher")
            await load.progress(8)
            for stuck in stalled_connections(address):
                stack.enter_context(closing(stuck))
            await load.progress(2)
            if peers == "frozen":
                await asyncio.to_thread(cluster.pause, OTHER)
            daemon.terminate()
            code = await asyncio.to_thread(daemon.wait, harness.REQUEST_TIMEOUT_S)
            if peers == "frozen":
                await asyncio.to_thread(cluster.resume, OTHER)
            assert await reflecting is grpc.aio.EOF
            assert [await one for one in watching] == [
                ([SERVING, NOT_SERVING], "the node is stopping")
            ] * WATCHERS
        assert code == 0
        assert last_log_line(cluster)["event"] == "stopped"
        assert load.record.failed == []


async def test_stopping_node_answers_every_relayed_write_that_it_has_started() -> None:
    """The writes have no request id and no SDK retries them, so a lost result would be an unknown outcome.

    The test's own relay stream shows that the node ends such a stream with OK, which tells a peer that the
    calls without a result have had no effect.
    """
    with start_cluster(settings=VICTIM_LEADS) as cluster:
        async with (
            victim(cluster) as daemon,
            harness.connect_node(cluster.node(OTHER).address) as entry,
            harness.connect_node(cluster.node(VICTIM).address) as stopping,
        ):
            relay = RelayStream(stopping.channel, await peer_header(stopping, OTHER, VICTIM))
            await relay.results(relay_call(kv_pb2.GetRequest(key=b"k")))
            async with ForwardedIncrements(entry.channel, cluster.shards) as load:
                await harness.eventually(lambda: VICTIM in load.servers, f"a write forwarded to {VICTIM}")
                daemon.terminate()
                assert await asyncio.to_thread(daemon.wait, harness.REQUEST_TIMEOUT_S) == 0
                await load.progress()
            while (response := await relay.read()) is not grpc.aio.EOF:
                assert not response.results
            assert "OUTCOME_UNKNOWN" not in load.errors
            await load.verify()

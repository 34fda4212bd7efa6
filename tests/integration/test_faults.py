"""Tests the effects of injected faults on real nodes, and the recovery after the faults end."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from kvapi.v1 import cluster_pb2, fault_pb2, fault_pb2_grpc, kv_pb2
from kvclient.errors import NoSpace
from kvctl.cli.errors import CliError
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from kvctl.remote.faults import DISABLED, FaultClient, clock_fault, disk_fault, drop_all, link_fault
from tests.integration.peers import RelayStream, peer_header
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, start_cluster

KEY = b"game{day}"


@pytest.fixture
def faults() -> Iterator[FaultClient]:
    """Provide a client of the fault injection service."""
    with FaultClient() as client:
        yield client


def _kvctl(cluster: Playground, *arguments: str) -> str:
    """Run kvctl as a subprocess and return its output."""
    command = [sys.executable, "-m", "kvctl", *arguments, "-e", ",".join(cluster.endpoints)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=30)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


async def _leads_nothing(cluster: Playground, name: str) -> bool:
    """Return True if the node responds and leads no shard."""
    status = (await asyncio.to_thread(harness.statuses, cluster)).get(name)
    return status is not None and all(shard.role != kv_pb2.ROLE_LEADER for shard in status.shards)


async def _put_at(
    cluster: Playground, name: str, value: bytes, timeout: float = 30.0, **more: Any
) -> kv_pb2.PutResponse:
    """Write `KEY` through the named node."""
    async with harness.connect_node(cluster.node(name).address) as node:
        answer: kv_pb2.PutResponse = await node.kv.Put(
            kv_pb2.PutRequest(key=KEY, value=value, **more), timeout=timeout
        )
        return answer


async def _get_at(cluster: Playground, name: str, timeout: float = 30.0, **more: Any) -> bytes:
    async with harness.connect_node(cluster.node(name).address) as node:
        answer = await node.kv.Get(kv_pb2.GetRequest(key=KEY, **more), timeout=timeout)
        return bytes(answer.value)


async def test_partitioned_leader_is_replaced_and_rejoins_after_heal(cluster: Playground) -> None:
    """The isolated leader serves no strong requests, but its eventual writes survive the partition."""
    isolated = await asyncio.to_thread(harness.leader_name, cluster, KEY)
    others = [name for name in cluster.names if name != isolated]
    await _put_at(cluster, isolated, b"before")
    output = await asyncio.to_thread(_kvctl, cluster, "fault", "partition", isolated)
    assert output.count(": all dropped") == 4, output
    await harness.until_async(
        lambda: _put_at(cluster, others[0], b"during", timeout=2), what="a write without the old leader"
    )
    await harness.until_async(lambda: _leads_nothing(cluster, isolated), what="the node to step down")
    for call in (_get_at(cluster, isolated, timeout=1), _put_at(cluster, isolated, b"lost", timeout=1)):
        with pytest.raises(grpc.RpcError):
            await call
    assert await _get_at(cluster, others[1]) == b"during"
    async with harness.connect_node(cluster.node(isolated).address) as node:
        alone = kv_pb2.PutRequest(key=b"alone", value=b"1", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
        await node.kv.Put(alone, timeout=30)
    healed = await asyncio.to_thread(_kvctl, cluster, "fault", "heal")
    assert healed.count("healed") == 4, healed
    await harness.until_async(lambda: _get_at(cluster, isolated), what="a strong read at the healed node")
    assert await _get_at(cluster, isolated) in (b"during", b"lost")  # The failed put may have been applied.
    await asyncio.to_thread(harness.wait_caught_up, cluster, isolated)
    await asyncio.to_thread(harness.await_agreement, cluster)
    async with harness.connect(cluster) as client:
        await harness.until_async(lambda: client.get("alone"), what="the isolated node's eventual write")


async def test_leader_steps_down_when_inbound_traffic_is_dropped(
    cluster: Playground, faults: FaultClient
) -> None:
    """The partition is one-way: the node's requests arrive, but it receives no requests or responses."""
    isolated = await asyncio.to_thread(harness.leader_name, cluster, KEY)
    address = cluster.node(isolated).address
    other = next(name for name in cluster.names if name != isolated)
    faults.inject(address, drop_all(direction="in"), for_s=600)
    await harness.until_async(lambda: _leads_nothing(cluster, isolated), what="the node to step down")
    await harness.until_async(
        lambda: _put_at(cluster, other, b"one way", timeout=2), what="a write without it"
    )
    faults.heal(address)
    await asyncio.to_thread(harness.wait_caught_up, cluster, isolated)
    await asyncio.to_thread(harness.await_agreement, cluster)


def test_fault_expires_after_its_duration(cluster: Playground, faults: FaultClient) -> None:
    address = cluster.node("n1").address
    assert faults.inject(address, link_fault("n2", delay_ms=1), for_s=0.2).duration_ms == 200
    harness.until(lambda: not faults.active(address), what="the end of the fault")


async def test_slow_and_lossy_links_delay_writes_but_lose_none(
    cluster: Playground, faults: FaultClient
) -> None:
    """Every link has delay and jitter, and the leader loses a fifth of its outgoing messages."""
    await _put_at(cluster, "n1", b"fast")
    for node in cluster.nodes:
        faults.inject(node.address, link_fault(delay_ms=100, jitter_ms=50, direction="out"))
    leader = await asyncio.to_thread(harness.leader_name, cluster, KEY)
    with pytest.raises(grpc.RpcError):  # A round trip between nodes takes at least 100 ms now.
        await _put_at(cluster, leader, b"too slow", timeout=0.09)
    await _put_at(cluster, leader, b"slow")
    faults.inject(cluster.node(leader).address, link_fault(loss=0.2, direction="out"))
    async with (
        harness.connect(cluster) as client,
        harness.Writers(client, "slow", strong=6, eventual=2) as writers,
    ):
        await writers.progress(15)
    for node in cluster.nodes:
        faults.heal(node.address)
    async with harness.connect(cluster) as client:
        await harness.verify(client, writers.ledger, "slow")
    await asyncio.to_thread(harness.await_agreement, cluster)


async def test_full_disks_reject_writes_and_serve_reads_until_healed(
    cluster: Playground, faults: FaultClient
) -> None:
    """Strong and eventual writes fail with NO_SPACE, and the status reports the condition."""
    async with harness.connect(cluster) as client:
        await client.put(KEY, "before")
        for node in cluster.nodes:
            faults.inject(node.address, disk_fault(full=True))
        for consistency in ("strong", "eventual"):
            with pytest.raises(NoSpace):
                await client.put(KEY, "refused", consistency=consistency)
        found = await client.get(KEY)
        assert found is not None
        assert found.text == "before"
        for status in harness.statuses(cluster).values():
            assert (status.out_of_space, status.free_bytes) == (True, 0)
        for node in cluster.nodes:
            faults.heal(node.address)
        await harness.until_async(lambda: client.put(KEY, "after"), what="a write after the space came back")
    # The write needed only a majority, and each node notices the space at its own next tick.
    harness.until(
        lambda: [status.out_of_space for status in harness.statuses(cluster).values()] == [False] * 3,
        what="space everywhere",
    )


async def test_lagging_follower_with_full_disk_forwards_reads_to_leader(
    cluster: Playground, faults: FaultClient
) -> None:
    """A local read would wait for entries that the follower cannot store."""
    leader = harness.leader_name(cluster, KEY)
    follower = next(node for node in cluster.nodes if node.name != leader)
    faults.inject(follower.address, disk_fault(full=True))
    async with harness.connect(cluster) as client, harness.connect_node(follower.address) as node:
        await client.put(KEY, "missed")
        get = kv_pb2.GetRequest(key=KEY)
        assert (await node.kv.Get(get, timeout=30)).value == b"missed"
        assert (await node.kv.Range(kv_pb2.RangeRequest(prefix=KEY), timeout=30)).items[0].value == b"missed"
        assert (await node.kv.Txn(kv_pb2.TxnRequest(then=[{"get": get}]), timeout=30)).results[
            0
        ].get.value == b"missed"
        relay = RelayStream(node.channel, await peer_header(node, leader, follower.name))
        assert "no disk space" in (await relay.error(get, hops=2)).message  # It is at its hop limit.


async def test_slow_disks_delay_writes_without_blocking_event_loop(
    cluster: Playground, faults: FaultClient
) -> None:
    """The nodes respond to other calls while a write waits for the WAL."""
    async with harness.connect(cluster) as client:
        await client.put(KEY, "fast")
        for node in cluster.nodes:
            faults.inject(node.address, disk_fault(delay_ms=60_000))
        writing = asyncio.create_task(client.put(KEY, "slow"))
        await asyncio.wait([writing], timeout=0.5)
        for node in cluster.nodes:
            async with harness.connect_node(node.address) as stubs:
                await stubs.cluster.Topology(cluster_pb2.TopologyRequest(), timeout=30)
        assert not writing.done()
        for node in cluster.nodes:
            faults.heal(node.address)
        await writing


async def test_failed_fsync_stops_node_without_data_loss(cluster: Playground, faults: FaultClient) -> None:
    """The node logs a fatal error and exits, the others keep serving, and the node recovers on restart."""
    async with harness.connect(cluster) as client, harness.Writers(client, "fail", strong=4) as writers:
        await writers.progress()
        victim = await asyncio.to_thread(harness.leader_name, cluster, writers.BUSY)
        faults.inject(cluster.node(victim).address, disk_fault(fail=True))
        await asyncio.to_thread(
            harness.until,
            lambda: next(node for node in cluster.nodes if node.name == victim).state == "died",
            what="the node to exit",
        )
        await writers.progress()
    line = await asyncio.to_thread(harness.await_log, cluster, victim, "fatal")
    assert "an injected fault" in line
    await asyncio.to_thread(cluster.start, victim)
    assert faults.active(cluster.node(victim).address) == []
    async with harness.connect(cluster) as client:
        await harness.verify(client, writers.ledger, "fail")
    await asyncio.to_thread(harness.await_agreement, cluster)


async def test_clock_fault_shifts_only_that_nodes_timestamps(
    cluster: Playground, faults: FaultClient
) -> None:
    """The node's hybrid logical clock jumps five seconds ahead, and does not go back when the fault ends."""

    async def clock_ms(name: str) -> int:
        async with harness.connect_node(cluster.node(name).address) as node:
            answer = await node.cluster.Topology(cluster_pb2.TopologyRequest(), timeout=30)
            return int(answer.hlc >> 16)

    async def is_ahead(name: str, by_ms: int) -> bool:
        # The local clock is read last, so a delay can only make the node seem less far ahead.
        return await clock_ms(name) - time.time() * 1000 > by_ms

    async def are_on_time() -> bool:
        return not any([await is_ahead(name, 200) for name in cluster.names])

    # A node that an earlier test has killed resumes at its stored clock bound, which is ahead.
    await harness.until_async(are_on_time, what="clocks that are on time")
    faults.inject(cluster.node("n2").address, clock_fault(offset_ms=5000))
    await harness.until_async(lambda: is_ahead("n2", 4000), what="a clock that is ahead")
    assert [await is_ahead(name, 1000) for name in ("n1", "n3")] == [False, False]
    before_healing = await clock_ms("n2")
    faults.heal(cluster.node("n2").address)
    latest = await clock_ms("n2")
    assert latest >= before_healing
    await harness.until_async(lambda: _put_at(cluster, "n2", b"after"), what="a write afterwards")
    await harness.eventually(
        lambda: time.time() * 1000 > latest, "real time to catch up with n2's clock before the next test"
    )


def test_invalid_fault_is_rejected_with_field_name(cluster: Playground, faults: FaultClient) -> None:
    """The server does the validation. It also logs a warning when a valid fault starts and ends."""
    address = cluster.node("n1").address
    with pytest.raises(CliError) as caught:
        faults.inject(address, drop_all("n4"))
    assert (caught.value.reason, caught.value.metadata["field"]) == ("INVALID_ARGUMENT", "fault.link.peer")
    faults.inject(address, link_fault("n2", delay_ms=1))
    faults.heal(address)
    warnings = [line["event"] for line in harness.log_lines(cluster, "n1") if line["level"] == "warning"]
    assert any(event.startswith("FAULT INJECTION IS ENABLED") for event in warnings)
    assert warnings.index("fault injected") < len(warnings) - 1 - warnings[::-1].index("fault ended")


async def test_fault_service_is_disabled_by_default() -> None:
    """Calls fail with UNIMPLEMENTED, and reflection does not list the service."""
    with start_cluster(nodes=1, shards=1) as cluster:
        address = cluster.node("n1").address
        async with harness.connect_node(address) as node:
            stub: Any = fault_pb2_grpc.FaultStub(node.channel)
            with pytest.raises(grpc.RpcError) as caught:
                await stub.InjectFault(fault_pb2.InjectFaultRequest(fault=drop_all()), timeout=30)
            assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED
        with grpc.insecure_channel(address) as channel:
            services = await asyncio.to_thread(ProtoReflectionDescriptorDatabase(channel).get_services)
        assert "kvapi.v1.Cluster" in services
        assert "kvapi.v1.Fault" not in services
        with FaultClient() as client, pytest.raises(CliError) as failed:
            await asyncio.to_thread(client.active, address)
        assert failed.value.reason == DISABLED
        assert "FAULT INJECTION" not in cluster.node("n1").log_path.read_text()


async def test_calls_outlast_a_pause_of_the_leader_that_the_settings_tolerate() -> None:
    """The follower keeps both connections to the paused leader, so the calls that wait on them succeed."""
    settings = {name: 5 * milliseconds for name, milliseconds in STABLE_LEADERS.items()}
    with start_cluster(settings=settings, shards=3) as cluster:
        harness.restore_preferred_leaders(cluster)
        leader = harness.leader_name(cluster, KEY)
        keys = (b"%d" % number for number in range(100))
        other_key = next(key for key in keys if harness.leader_name(cluster, key) != leader)
        follower = harness.leader_name(cluster, other_key)
        await _put_at(cluster, follower, b"before")
        cluster.pause(leader)
        async with harness.connect_node(cluster.node(follower).address) as node:
            await node.kv.Put(kv_pb2.PutRequest(key=other_key), timeout=30)  # One append gets no response.
        calls = asyncio.gather(_get_at(cluster, follower), _put_at(cluster, follower, b"during"))
        await asyncio.sleep(6)  # By default, a heartbeat times out after 1 s, and an append after 5 s.
        cluster.resume(leader)
        await calls
        assert await _get_at(cluster, follower) == b"during"
        assert harness.leader_name(cluster, KEY) == leader


def test_admin_call_outlasts_a_pause_of_its_only_endpoint(node: Playground) -> None:
    node.pause("n1")
    resuming = threading.Timer(2.5, node.resume, ["n1"])  # One connection attempt lasts a second.
    resuming.start()
    try:
        with Admin(node.endpoints, harness.REQUEST_TIMEOUT_S) as admin:
            assert admin.topology().shards
    finally:
        resuming.join()

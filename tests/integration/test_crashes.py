"""Tests that acknowledged writes survive, and the cluster recovers, when nodes are killed or frozen.

The load is bounded. `benchmarks/failover.py` measures how long writes pause.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field

import grpc
import pytest

import kvclient
from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2
from kvclient import SupersededReason, WriteState
from kvctl.playground.cluster import Playground
from tests.support import harness


@pytest.mark.smoke
async def test_leader_killed_under_load_loses_no_acknowledged_write(cluster: Playground) -> None:
    """The leader of the busy shard is killed three times. Writes resume each time, and replicas converge."""
    async with harness.connect(cluster) as client:
        async with harness.Writers(client, "kill", strong=8, eventual=2) as writers:
            await writers.progress(10)
            for _ in range(3):
                victim = await asyncio.to_thread(harness.leader_name, cluster, writers.BUSY)
                await asyncio.to_thread(cluster.kill, victim)
                await writers.progress(20)
                await asyncio.to_thread(cluster.start, victim)
                await asyncio.to_thread(harness.wait_caught_up, cluster, victim)
        await harness.verify(client, writers.ledger, "kill")
    await asyncio.to_thread(harness.await_agreement, cluster)


@pytest.mark.smoke
async def test_all_nodes_killed_under_load_lose_no_acknowledged_write(cluster: Playground) -> None:
    """After the restart, all strong and eventual writes are present. No two writes have the same key."""
    async with (
        harness.connect(cluster, timeout_s=3) as client,
        harness.Writers(client, "all", strong=8, eventual=6) as writers,
    ):
        ledger = writers.ledger

        async def have_written() -> bool:
            return min(len(ledger.strong), len(ledger.eventual)) > 50

        await harness.until_async(have_written, what="the fiftieth acknowledgement of each kind")
        await asyncio.gather(*(asyncio.to_thread(cluster.kill, name) for name in cluster.names))
        # Only acknowledged writes are checked, so the writers can stop now.
        writers._stopping = True
    await asyncio.to_thread(cluster.up)
    async with harness.connect(cluster) as client:
        await harness.verify(client, ledger, "all")
        # A lagging replica reports a write as pending if its leader does not respond at once.
        await asyncio.to_thread(harness.await_agreement, cluster)
        statuses = await asyncio.gather(
            *(client.write_status(one) for _, one in list(ledger.eventual.values())[-50:])
        )
        allowed = (WriteState.APPLIED, WriteState.SETTLED)
        assert {status.state for status in statuses} <= set(allowed)


@dataclass
class CounterHistory:
    """The history of writes and reads of a counter that is incremented by compare-and-set."""

    acked: list[tuple[float, int]] = field(default_factory=list)
    """The time and the new value of each acknowledged increment."""
    begun: list[tuple[float, int]] = field(default_factory=list)
    """The start time and the new value of each attempted increment."""
    reads: list[tuple[float, float, int, str]] = field(default_factory=list)
    """The start time, end time, value and serving node of each read."""

    def check(self) -> None:
        """Assert that the history is linearizable.

        A read must not miss a value that was acknowledged or read before it began, and must not return a
        value that no write had attempted before it ended.
        """
        seen: list[tuple[float, int, str]] = [(at, value, "acknowledged") for at, value in self.acked]
        seen += [(end, value, f"read at {node}") for _, end, value, node in self.reads]
        seen.sort()
        for began, ended, value, node in self.reads:
            for at, before, how in seen:
                if at >= began:
                    break
                assert value >= before, (
                    f"strong read at {node} returned {value}, "
                    f"but {before} was {how} {began - at:.3f} s earlier"
                )
            assert value <= max((number for at, number in self.begun if at <= ended), default=0)


async def _count(
    client: kvclient.AsyncClient, key: str, history: CounterHistory, stop: asyncio.Event
) -> None:
    value = 0
    revision = 0
    while not stop.is_set():
        history.begun.append((time.monotonic(), value + 1))
        try:
            result = await client.compare_and_set(key, str(value + 1), revision, timeout=1)
        except kvclient.KvError:
            # The write may have been applied. This task is the only writer, so a read settles that.
            await asyncio.sleep(0.05)
            try:
                found = await client.get(key, timeout=1)
            except kvclient.KvError:
                continue
            if found is not None:
                value = int(found.text)
                revision = found.revision
            continue
        value = value + 1
        revision = result.revision
        history.acked.append((time.monotonic(), value))
        await asyncio.sleep(0.005)


async def _read_at(
    node: harness.NodeStubs, name: str, key: bytes, history: CounterHistory, stop: asyncio.Event
) -> None:
    async def one() -> None:
        began = time.monotonic()
        try:
            answer = await node.kv.Get(kv_pb2.GetRequest(key=key), timeout=60)
        except grpc.RpcError:
            return
        if answer.found:
            history.reads.append((began, time.monotonic(), int(answer.value), name))

    in_flight: list[asyncio.Task[None]] = []
    while not stop.is_set():
        # Keep sending reads while earlier ones hang, because a frozen node serves those first on resuming.
        in_flight.append(asyncio.create_task(one()))
        await asyncio.sleep(0.02)
    await asyncio.gather(*in_flight)


@pytest.mark.smoke
async def test_frozen_leader_never_serves_a_stale_strong_read(cluster: Playground) -> None:
    """A leader is frozen until another node takes over, and is then resumed.

    No strong read may miss an acknowledged increment, including the reads that waited at the frozen node.
    """
    key = b"counter{busy}"
    frozen = harness.leader_name(cluster, key)
    history = CounterHistory()
    stop = asyncio.Event()
    async with harness.connect(cluster) as client:
        await client.delete(key)
        addresses = {node.name: node.address for node in cluster.nodes}
        async with (
            harness.connect_node(addresses["n1"]) as n1,
            harness.connect_node(addresses["n2"]) as n2,
            harness.connect_node(addresses["n3"]) as n3,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(_count(client, key.decode(), history, stop))
            for name, node in (("n1", n1), ("n2", n2), ("n3", n3)):
                tasks.create_task(_read_at(node, name, key, history, stop))
            try:
                await harness.eventually(lambda: history.acked and history.reads, "an increment and a read")
                await asyncio.to_thread(cluster.pause, frozen)
                target = len(history.acked) + 20
                await harness.eventually(
                    lambda: len(history.acked) >= target, "the increments of a new leader"
                )
                resumed_at = time.monotonic()
                await asyncio.to_thread(cluster.resume, frozen)

                async def is_back() -> bool:
                    return any(began > resumed_at and node == frozen for began, _, _, node in history.reads)

                await harness.until_async(is_back, what=f"a strong read at {frozen} after it resumed")
            finally:
                stop.set()
    assert any(began < resumed_at < ended and node == frozen for began, ended, _, node in history.reads)
    history.check()
    await asyncio.to_thread(harness.wait_caught_up, cluster, frozen)
    await asyncio.to_thread(harness.await_agreement, cluster)


async def test_eventual_write_on_isolated_node_converges_or_is_superseded(
    cluster: Playground,
) -> None:
    """A node whose peers are down accepts eventual writes as tentative, and rejects strong writes.

    When the peers return, an uncontested eventual write is applied everywhere. On a contested key the strong
    write wins, and both `write_status` and Cluster.Superseded report the eventual write as superseded.
    """
    isolated, *others = cluster.names
    free = b"island/free"
    contested = b"island/contested"
    async with (
        harness.connect(cluster) as client,
        harness.connect_node(cluster.node(isolated).address) as node,
    ):
        await client.put(contested, "before")
        await asyncio.to_thread(harness.wait_caught_up, cluster, isolated)
        ids: dict[bytes, str] = {}
        try:
            # The peers are killed, because frozen peers would find the writes in their sockets on resuming.
            for name in others:
                await asyncio.to_thread(cluster.kill, name)
            for key in (free, contested):
                put = kv_pb2.PutRequest(key=key, value=b"eventual", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
                answer = await node.kv.Put(put, timeout=30)
                assert answer.acks == 1
                ids[key] = answer.operation_id
                get = kv_pb2.GetRequest(key=key, consistency=kv_pb2.CONSISTENCY_EVENTUAL)
                got = await node.kv.Get(get, timeout=30)
                assert (got.value, got.tentative) == (b"eventual", True)
            with pytest.raises(grpc.RpcError) as refused:
                await node.kv.Put(kv_pb2.PutRequest(key=b"island/strong", value=b"?"), timeout=2)
            codes = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
            assert refused.value.code() in codes  # type: ignore[attr-defined]
            # Freeze the node before its peers restart, so that they accept the strong write first.
            await asyncio.to_thread(cluster.pause, isolated)
        finally:
            for name in others:
                await asyncio.to_thread(cluster.start, name)
        try:
            strong = await harness.until_async(
                lambda: client.put(contested, "strong", timeout=10), what="a strong write"
            )
        finally:
            await asyncio.to_thread(cluster.resume, isolated)
        # Any node may serve the next calls, so all nodes must know the outcomes.
        await asyncio.to_thread(harness.await_agreement, cluster)
        status = await client.write_status(ids[free])
        assert status.state is WriteState.APPLIED
        status = await client.write_status(ids[contested])
        assert status.state is WriteState.SUPERSEDED
        assert status.reason is SupersededReason.STRONG_WRITE
        assert status.superseded_by == strong.revision
        for address in cluster.endpoints:
            async with harness.connect_node(address) as stubs:
                got = await stubs.kv.Get(kv_pb2.GetRequest(key=contested), timeout=10)
                assert got.value == b"strong"
                got = await stubs.kv.Get(kv_pb2.GetRequest(key=free), timeout=10)
                assert got.value == b"eventual"
                reported = await stubs.cluster.Superseded(cluster_pb2.SupersededRequest(), timeout=10)
                assert reported.total >= 1
                mine = [write for write in reported.writes if write.operation_id == ids[contested]]
                assert [(write.key, write.superseded_by) for write in mine] == [(contested, strong.revision)]


async def test_killed_node_is_recorded_as_failed_and_recovers_without_snapshot(cluster: Playground) -> None:
    """Reconnection attempts do not multiply the recorded failures, and the node catches up from the log."""
    seen = {name: len(harness.log_lines(cluster, name)) for name in cluster.names}

    def failures_at(name: str) -> list[dict[str, object]]:
        lines = harness.log_lines(cluster, name)[seen[name] :]
        return [line for line in lines if line.get("now") == "NODE_STATE_FAILED" and line["peer"] == "n3"]

    async with harness.connect(cluster) as client, harness.Writers(client, "events", strong=4) as writers:
        await asyncio.to_thread(cluster.kill, "n3")
        await harness.eventually(
            lambda: failures_at("n1") and failures_at("n2"), "the failure of n3 in both logs"
        )
        await writers.progress()
        await asyncio.to_thread(cluster.start, "n3")
        await asyncio.to_thread(harness.wait_caught_up, cluster, "n3")
        await writers.progress(20)
    for name in ("n1", "n2"):
        lines = harness.log_lines(cluster, name)[seen[name] :]
        failures = failures_at(name)
        assert 1 <= len(failures) <= 2, failures
        async with harness.connect_node(cluster.node(name).address) as node:
            events = (await node.cluster.Events(cluster_pb2.EventsRequest(node="n3"), timeout=30)).events
        assert len([event for event in events if event.to == message_pb2.NODE_STATE_FAILED]) >= len(failures)
        assert events[0].to in (message_pb2.NODE_STATE_ACTIVE, message_pb2.NODE_STATE_RECOVERING)
        assert all(event.why and event.at_ms for event in events)
        assert not [line for line in lines if "snapshot" in line["event"]]

"""Tests the client's concurrency limit with more operations than the cluster can serve at once."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvclient
from kvclient import errors
from kvclient._backend import sync
from kvclient._concurrency_limit import LIMIT_INITIAL, LIMIT_MAX
from kvclient._requests import put_call
from tests.sim.loop import SimulatedLoop
from tests.support.fake_cluster import OVERLOADED, FakeCluster, Fault, running_cluster
from tests.support.fake_network import on_fake_network

STRONG_WRITE = put_call("k", "v", kvclient.Consistency.STRONG, None, None).kind


@on_fake_network
async def test_waiting_for_admission_counts_against_an_explicit_timeout_but_not_the_default() -> None:
    """Stalled writes fill the limit. The next write waits longer than the default timeout and succeeds."""
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(f"kv://{cluster.endpoints}?timeout=1") as kv:
        held = asyncio.Event()
        cluster.nodes["n1"].faults.extend(Fault(stall=held) for _ in range(2))
        batch = kv.batch()
        for number in range(LIMIT_MAX):
            batch.put(f"busy{number}", "x")
        busy = asyncio.create_task(batch.run(timeout=60))
        while not cluster.calls("Batch"):
            await asyncio.sleep(0.001)
        default_timeout = asyncio.create_task(kv.put("patient", "x"))
        with pytest.raises(errors.QueueTimeout) as late:
            await kv.put("hurried", "x", timeout=1.3)
        assert late.value.definite
        held.set()
        assert (await default_timeout).revision
        assert not any(isinstance(result, errors.KvError) for result in await busy)
        assert await kv.get("hurried") is None


@on_fake_network
async def test_blocked_event_loop_does_not_cause_retries(cluster: FakeCluster) -> None:
    """The client reads no responses while its loop is blocked, which is not a failure of the nodes."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SimulatedLoop)

    def block_the_loop() -> None:
        loop.now += 0.6

    async with kvclient.connect(f"kv://{cluster.endpoints}?timeout=0.5") as kv:
        await kv.put("k", "0")
        started = [asyncio.create_task(kv.put(f"k{number}", "x", timeout=None)) for number in range(50)]
        loop.call_soon(block_the_loop)
        assert all(write.revision for write in await asyncio.gather(*started))
        (puts,) = kv.statistics().operations
        assert puts.attempts == puts.count == 51


def test_blocking_client_keeps_waiting_for_admission_after_a_wakeup_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The waiting operations are not sent while another operation holds the only permit."""
    monkeypatch.setattr(sync, "WAKEUP_CHECK_S", 0.01)
    with (
        running_cluster() as (cluster, do),
        kvclient.connect_sync(cluster.uri) as kv,
        ThreadPoolExecutor() as threads,
    ):
        kv._context.executor.limiter._limits[STRONG_WRITE].limit = 1
        held = asyncio.Event()
        cluster.leader_of("k").faults.append(Fault(stall=held))
        first = threads.submit(kv.put, "k", "1", timeout=60)
        while not cluster.calls("Put"):
            time.sleep(0.001)
        waiting = [threads.submit(kv.put, "k", "2", timeout=60), threads.submit(kv.put, "k", "3", timeout=60)]
        with pytest.raises(errors.QueueTimeout):
            kv.put("k", "4", timeout=0.3)
        assert (cluster.calls("Put"), cluster.calls("Batch")) == (1, 0)
        do(_set(held))
        assert all(write.result().revision for write in (first, *waiting))


async def _set(event: asyncio.Event) -> None:
    event.set()


async def test_overloaded_errors_lower_the_concurrency_limit_and_are_retried(cluster: FakeCluster) -> None:
    async with kvclient.connect(f"kv://{cluster.endpoints}?timeout=60") as kv:
        for node in cluster.nodes.values():
            node.faults.extend(Fault(before=OVERLOADED) for _ in range(3))
        assert len(await asyncio.gather(*(kv.put(f"k{number}", "x") for number in range(100)))) == 100
        assert kv._context.executor.limiter.size_max(STRONG_WRITE) < LIMIT_INITIAL


async def test_close_fails_all_operations_that_wait_for_admission(cluster: FakeCluster) -> None:
    kv = kvclient.connect(cluster.uri)
    await kv.open()
    writes = [asyncio.create_task(kv.put(f"k{number}", "x")) for number in range(2 * LIMIT_MAX)]
    await asyncio.sleep(0)
    await kv.close()
    ended = await asyncio.gather(*writes, return_exceptions=True)
    assert {type(write) for write in ended} <= {errors.ClientClosed, errors.OutcomeUnknown}

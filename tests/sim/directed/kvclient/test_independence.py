"""Tests that a call does not wait for unrelated calls of the same client. All times are virtual."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import pytest

from kvclient import AsyncClient, Get, Key, KvError, Put, parse_uri
from kvclient._concurrency_limit import LIMIT_INITIAL
from kvcommon.hashing import shard_of
from kvnode.codec.messages import DecideRequest, ResolveRequest
from kvnode.errors import InvalidRequest
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.steps import KEY, advance, future_session
from tests.sim.network import LinkQuality

CALLS: dict[str, Callable[[AsyncClient, str], Awaitable[Any]]] = {
    "eventual get": lambda kv, key: kv.get(key, consistency="eventual"),
    "session get": lambda kv, key: kv.session().get(key),
    "bounded get": lambda kv, key: kv.get(key, max_staleness=600),
    "fresh get": lambda kv, key: kv.get(key, max_staleness=0.01),
    "eventual get_many": lambda kv, key: kv.get_many([key, key + "2"], consistency="eventual"),
    "eventual put": lambda kv, key: kv.put(key, "v", consistency="eventual"),
    "replicated put": lambda kv, key: kv.put(key, "v", consistency="eventual", acks=2),
    "get": lambda kv, key: kv.get(key),
    "put": lambda kv, key: kv.put(key, "v"),
    "put_many": lambda kv, key: kv.put_many({key: "v", key + "2": "v"}),
    "txn": lambda kv, key: kv.txn().then(Put(key, "v")).commit(),
}
LOCAL_READS = ["eventual get", "session get", "bounded get", "eventual get_many"]
MANY = LIMIT_INITIAL + 20
PROMPT_S = 0.1
"""Every wait that these tests cause is much longer, and every healthy call is much shorter."""


def key_in(shard: int, shards: int) -> str:
    """Return a key with a hash tag, so that all keys with this prefix are in the shard."""
    keys = (f"{{{number}}}" for number in itertools.count())
    return next(key for key in keys if shard_of(key.encode(), shards) == shard)


def connect(cluster: SimulatedCluster, settings: str = "") -> AsyncClient:
    """Return a client without random settings, and remove the network's latency spikes."""
    cluster.network.set_quality(LinkQuality(spike_probability=0, reset_probability=1))
    uri = f"kv://{','.join(cluster.config.cluster.members.values())}{settings}"
    return AsyncClient(parse_uri(uri), rng=cluster.loop.random("independence"))


@asynccontextmanager
async def repeating(call: Callable[[], Awaitable[Any]], callers: int) -> AsyncIterator[None]:
    """Repeat a slow call in several tasks during the block."""

    async def repeat() -> None:
        while True:
            with suppress(KvError):
                await call()

    tasks = [asyncio.create_task(repeat()) for _ in range(callers)]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def assert_prompt(kv: AsyncClient, names: list[str], key: str, rounds: int = 10) -> None:
    """Make the named calls concurrently, five times per second, and assert that none of them is slow."""
    loop = asyncio.get_running_loop()

    async def check(name: str) -> None:
        began = loop.time()
        await CALLS[name](kv, key + name)
        assert loop.time() - began < PROMPT_S, name

    for _ in range(rounds):
        await asyncio.gather(*map(check, names))
        await asyncio.sleep(0.2)


@asynccontextmanager
async def locked(cluster: SimulatedCluster, kv: AsyncClient, *reads: Get) -> AsyncIterator[str]:
    """Yield a key of shard 0 that a transaction keeps locked during the block, like those of `reads`."""

    def send(original: Any, node: str, request: Any, deadline: float, span: Any, callback: Any) -> Any:
        if isinstance(request, (DecideRequest, ResolveRequest)):
            error = InvalidRequest("transaction", "the test drops this request")
            return cluster.loop.call_later(0.1, callback, error)
        return original(node, request, deadline, span, callback)

    await cluster.transfer(1, "n2")
    key = key_in(0, 2)
    with pytest.MonkeyPatch.context() as patch:
        for name in cluster.nodes:
            leaders = cluster.node(name).serving.two_phase.coordinators.leaders
            patch.setattr(leaders, "send", partial(send, leaders.send))
        await kv.txn().then(Put(key_in(1, 2), "0"), Put(key, "0"), *reads).commit()
        yield key
        assert cluster.node("n1").replicas[0].machine.transactions.locks.writer(key.encode())


@pytest.mark.parametrize("slow", ["put", "get", "fresh get", "replicated put", "put_many", "txn"])
@on_simulated_cluster()
async def test_local_calls_do_not_wait_for_calls_that_lack_a_majority(
    cluster: SimulatedCluster, other: AsyncClient, slow: str
) -> None:
    async with connect(cluster) as kv:
        for name in ("n2", "n3"):
            cluster.nodes[name].kill("the test removes the majority")
        await asyncio.sleep(0.1)
        async with repeating(partial(CALLS[slow], kv, "slow"), MANY):
            await assert_prompt(kv, [*LOCAL_READS, "eventual put"], "fast", rounds=30)


@pytest.mark.parametrize("slow", ["put", "get", "put_many", "txn"])
@on_simulated_cluster(nodes=5, shards=5)
async def test_shard_without_a_majority_does_not_delay_another_shard_of_its_leader(
    cluster: SimulatedCluster, other: AsyncClient, slow: str
) -> None:
    voters = {shard: set(replica.raft.voters) for shard, replica in cluster.node("n1").replicas.items()}
    lost, healthy = next((a, b) for a in voters for b in voters if voters[a] != voters[b])
    async with connect(cluster) as kv:
        for name in sorted(voters[lost] - {"n1"}):
            cluster.nodes[name].kill("the test removes the majority")
        async with repeating(partial(CALLS[slow], kv, key_in(lost, 5)), MANY):
            await assert_prompt(kv, ["put", "put_many", "get", "txn"], key_in(healthy, 5), rounds=20)


@pytest.mark.parametrize("slow", ["put", "eventual put", "put_many"])
@on_simulated_cluster()
async def test_reads_do_not_wait_for_writes_to_slow_disks(
    cluster: SimulatedCluster, other: AsyncClient, slow: str
) -> None:
    async with connect(cluster) as kv:
        for machine in cluster.nodes.values():
            machine.log_worker.slow_s_mean = 0.3
        async with repeating(partial(CALLS[slow], kv, "slow"), MANY):
            await assert_prompt(kv, LOCAL_READS, "fast", rounds=5)


@pytest.mark.parametrize("settings", ["", "?max_inflight=1"])
@pytest.mark.parametrize("slow", ["put", "get", "put_many"])
@on_simulated_cluster(shards=2)
async def test_calls_do_not_wait_for_the_lock_of_another_key(
    cluster: SimulatedCluster, other: AsyncClient, slow: str, settings: str
) -> None:
    async with (
        connect(cluster, settings) as kv,
        locked(cluster, other) as key,
        repeating(partial(CALLS[slow], kv, key), MANY),
    ):
        await assert_prompt(kv, list(CALLS), key)


@pytest.mark.parametrize("use", ["write", "compare", "read", "other shard", "commit", "pop"])
@on_simulated_cluster(shards=2)
async def test_transaction_does_not_wait_for_the_lock_of_another_key(
    cluster: SimulatedCluster, other: AsyncClient, use: str
) -> None:
    numbers = itertools.count()
    callers = 1 if use == "other shard" else 2  # `locked` keeps the locks of every cross-shard transaction.

    async def transact(key: str) -> None:
        own = Put(f"{key_in(int(use == 'other shard'), 2)}/{next(numbers)}", "v")
        if use == "compare":
            await kv.txn().if_(Key(key).exists()).then(own).commit()
        elif use == "read":
            await kv.txn().then(Get(key)).commit()
        elif use == "commit":
            async with kv.transaction() as transaction:
                await transaction.get(own.key)
                transaction.put(key, "v")
        elif use == "pop":
            await kv.pop(key)
        else:
            await kv.txn().then(own, Put(key, "v")).commit()

    async with connect(cluster) as kv, locked(cluster, other) as key, repeating(partial(transact, key), MANY):
        for number in range(5):
            await asyncio.sleep(0.2)
            async with asyncio.timeout(PROMPT_S):
                await asyncio.gather(*(transact(f"{key}{number}") for _ in range(callers)))


@on_simulated_cluster(shards=2)
async def test_eventual_writes_of_a_locked_key_do_not_wait(
    cluster: SimulatedCluster, other: AsyncClient
) -> None:
    async with connect(cluster) as kv, locked(cluster, other) as key:
        await asyncio.sleep(0.1)
        put = partial(kv.put, value="v", consistency="eventual")
        async with asyncio.timeout(0.04):
            await asyncio.gather(*(put(key) for _ in range(10)))


@pytest.mark.parametrize("entry", ["n1", "n3"])
@on_simulated_cluster(shards=2)
async def test_blocked_writes_leave_their_batch_and_take_effect_once(
    cluster: SimulatedCluster, other: AsyncClient, entry: str
) -> None:
    """The requests reach the leader directly, or through a follower as behind a load balancer."""
    async with connect(cluster) as kv:
        router = kv._context.router
        for name, address in cluster.config.cluster.members.items():
            if name != entry:
                router.health.on_probe_failed(address, cluster.loop.time() + 60)
        async with locked(cluster, other) as key:
            increments = asyncio.gather(*(kv.increment(key, timeout=30) for _ in range(10)))
            await assert_prompt(kv, ["put"], key, rounds=2)
        assert {result.value for result in await increments} == set(range(1, 11))


@on_simulated_cluster()
async def test_session_read_does_not_wait_for_a_session_that_is_ahead_of_the_replica(
    cluster: SimulatedCluster, other: AsyncClient
) -> None:
    async with connect(cluster) as kv:
        token = await future_session(cluster)
        reads = asyncio.gather(*(kv.session(token).get(KEY) for _ in range(MANY)))
        await assert_prompt(kv, LOCAL_READS, "fast", rounds=3)
        await advance(kv)
        assert {value and value.text for value in await reads} == {"new"}

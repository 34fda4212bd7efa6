"""Tests optimistic transactions and `run_in_transaction`."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import kvclient
from kvapi.v1 import kv_pb2
from kvclient import _requests, errors
from kvclient._backend import async_ as backend
from tests.support.fake_cluster import CONFLICT, OUTCOME_UNKNOWN, FakeCluster, Fault
from tests.support.fake_network import on_fake_network
from tests.support.values import bytes_of


async def text_of(kv: kvclient.AsyncClient, key: str) -> str | None:
    """Return the key's value as text, or None if the key does not exist."""
    value = await kv.get(key)
    return value.text if value is not None else None


async def test_transaction_commits_all_writes_on_exit_in_one_rpc(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    await kv.put("a", "1")
    await kv.put("c", "x")
    async with kv.transaction() as t:
        balance = bytes_of(await t.get("a"))
        assert balance == b"1"
        t.put("b", str(int(balance) + 1))
        t.delete("c")
        assert t.result is None
        assert await text_of(kv, "b") is None
    assert (await text_of(kv, "b"), await text_of(kv, "c")) == ("2", None)
    assert t.result is not None
    assert t.result.succeeded
    assert [type(result) for result in t.result.results] == [kvclient.PutResult, kvclient.DeleteResult]
    assert cluster.calls("Txn") == 1


async def test_transaction_sees_its_own_writes_and_caches_reads(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    async with kv.transaction() as t:
        t.put("w", "1")
        t.put("w", "2")
        assert bytes_of(await t.get("w")) == b"2"
        t.delete("w")
        assert await t.get(b"w") is None
        t.put("w", "3")
        before = cluster.calls("Get")
        assert await asyncio.gather(t.get("none"), t.get("none")) == [None, None]
        assert await t.get("none") is None
        assert cluster.calls("Get") == before + 2
    assert await text_of(kv, "w") == "3"


async def test_concurrent_reads_of_a_key_return_the_same_value(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """Both reads return the first response, although the slower RPC saw a newer value."""
    event = asyncio.Event()
    leader = cluster.leader_of("r")
    leader.faults.append(Fault(stall=event))

    async def run_with_conflict() -> None:
        async with kv.transaction() as t:
            slow = asyncio.ensure_future(t.get("r"))
            while not leader.calls["Get"]:
                await asyncio.sleep(0)
            assert await t.get("r") is None
            await kv.put("r", "1")
            event.set()
            assert await slow is None

    with pytest.raises(errors.Conflict):
        await run_with_conflict()


async def test_repeated_read_returns_the_first_value_and_the_commit_conflicts(
    kv: kvclient.AsyncClient,
) -> None:
    await kv.put("r", "1")

    async def run_with_conflict() -> None:
        async with kv.transaction() as t:
            assert bytes_of(await t.get("r")) == b"1"
            await kv.put("r", "2")
            assert bytes_of(await t.get("r")) == b"1"
            t.put("r", "1 + 1")

    with pytest.raises(errors.Conflict):
        await run_with_conflict()
    assert await text_of(kv, "r") == "2"


@pytest.mark.parametrize("change", ["write", "delete", "create"])
async def test_change_to_a_read_key_causes_a_conflict_and_nothing_is_written(
    cluster: FakeCluster, kv: kvclient.AsyncClient, change: str
) -> None:
    """Deleting or creating the key is also a change. The client does not retry the transaction."""
    if change != "create":
        await kv.put("r", "1")
    t = kv.transaction()

    async def run_with_conflict() -> None:
        async with t:
            await t.get("r")
            t.put("w", "1")
            await (kv.delete("r") if change == "delete" else kv.put("r", "1"))

    with pytest.raises(errors.Conflict) as caught:
        await run_with_conflict()
    assert caught.value.definite
    assert await text_of(kv, "w") is None
    assert cluster.calls("Txn") == 1
    assert t.result is not None
    assert not t.result.succeeded


async def test_read_only_transaction_validates_its_reads_without_writing(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """A transaction that neither reads nor writes sends nothing."""
    await kv.put("a", "1")
    async with kv.transaction() as t:
        await t.get("a")
        await t.get("b")
    assert cluster.request_ids[-1] is None
    assert (cluster.calls("Txn"), t.result is not None) == (1, True)

    async def run_with_conflict() -> None:
        async with kv.transaction() as t:
            await t.get("a")
            await kv.put("a", "2")

    with pytest.raises(errors.Conflict):
        await run_with_conflict()
    async with kv.transaction() as t:
        pass
    assert (cluster.calls("Txn"), t.result) == (2, None)


async def test_transaction_sends_nothing_if_its_body_raises_or_is_cancelled(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:

    async def fail(error: BaseException) -> None:
        async with kv.transaction() as t:
            t.put("w", "1")
            raise error

    for error in (ZeroDivisionError(), asyncio.CancelledError()):
        with pytest.raises(type(error)):
            await fail(error)
    assert cluster.calls("Txn") == 0
    assert await text_of(kv, "w") is None


async def test_exception_that_rests_on_inconsistent_reads_causes_a_retry(kv: kvclient.AsyncClient) -> None:
    """The job moves between the two reads of the first run, which finds it under neither key."""
    await kv.put("running", "job")
    moves = [kv.txn().then(kvclient.Delete("running"), kvclient.Put("queued", "job"))]

    async def find_job(t: kvclient.AsyncOptimisticTransaction) -> str:
        for state in ("queued", "running"):
            if await t.get(state) is not None:
                return state
            if moves:
                await moves.pop().commit()
        raise LookupError

    assert await kv.run_in_transaction(find_job) == "queued"


@pytest.mark.parametrize(("keys", "checks"), [("a", 0), ("ab", 1)])
async def test_exception_that_rests_on_consistent_reads_propagates(
    cluster: FakeCluster, kv: kvclient.AsyncClient, keys: str, checks: int
) -> None:
    t = kv.transaction()

    async def fail() -> None:
        async with t:
            for key in keys:
                await t.get(key)
            t.put("w", "1")
            raise LookupError

    with pytest.raises(LookupError):
        await fail()
    assert (cluster.calls("Txn"), t.result, await kv.get("w")) == (checks, None, None)


async def test_transaction_cannot_be_used_outside_its_with_block(kv: kvclient.AsyncClient) -> None:
    t = kv.transaction()
    with pytest.raises(errors.InvalidArgument, match="inside `async with`"):
        t.put("k", "1")
    async with t:
        late = asyncio.ensure_future(t.get("k"))
        await asyncio.sleep(0)
    with pytest.raises(errors.InvalidArgument):
        await late  # The commit did not validate this read, which was still in flight.
    for use in (lambda: t.put("k", "1"), lambda: t.delete("k")):
        with pytest.raises(errors.InvalidArgument, match="has ended"):
            use()
    with pytest.raises(errors.InvalidArgument):
        await t.get("k")
    with pytest.raises(errors.InvalidArgument):
        async with t:
            pass


async def test_transaction_validates_arguments_immediately(kv: kvclient.AsyncClient) -> None:
    async with kv.transaction() as t:
        for field, use in (
            ("key", lambda: t.put("", "v")),
            ("value", lambda: t.put("k", 7)),  # type: ignore[arg-type]
            ("key", lambda: t.delete("k" * 4097)),
        ):
            with pytest.raises(errors.InvalidArgument) as caught:
                use()
            assert caught.value.field == field
        with pytest.raises(errors.InvalidArgument):
            await t.get("")


async def test_commit_with_lost_response_is_applied_once(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The commit changed a key that it had read, so the retry would conflict without its request id."""
    await kv.put("a", "1")
    async with kv.transaction() as t:
        t.put("a", str(int(bytes_of(await t.get("a")) or 0) + 1))
        cluster.leader_of("a").faults.append(Fault(lose_response=True))
    assert await text_of(kv, "a") == "2"


async def test_session_reads_see_the_session_transaction(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    for node in cluster.nodes.values():
        node.lag = {shard.number: 0 for shard in cluster.shards if cluster.leaders[shard.number] != node.name}
    session = kv.session()
    async with session.transaction() as t:
        assert await t.get("k") is None
        t.put("k", "v")
    assert bytes_of(await session.run_in_transaction(lambda t: t.get("k"))) == b"v"
    assert await session.get("k") is not None


# run_in_transaction


async def increment(t: kvclient.AsyncOptimisticTransaction) -> int:
    """Add one to the key "n" and return the new value."""
    number = int(bytes_of(await t.get("n")) or 0) + 1
    t.put("n", str(number))
    return number


async def test_concurrent_run_in_transaction_loses_no_increment(kv: kvclient.AsyncClient) -> None:
    numbers = await asyncio.gather(*(kv.run_in_transaction(increment) for _ in range(6)))
    assert sorted(numbers) == [1, 2, 3, 4, 5, 6]
    assert await text_of(kv, "n") == "6"


async def test_run_in_transaction_retries_conflicts_with_exponential_backoff(
    cluster: FakeCluster, kv: kvclient.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each attempt gets a new transaction. The backoff doubles, with jitter over its upper half."""
    pauses: list[float] = []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr(backend, "sleep", sleep)
    cluster.leader_of("n").refusals.extend((lambda kind, key: kind == "txn", CONFLICT) for _ in range(4))
    seen: list[kvclient.AsyncOptimisticTransaction] = []

    async def body(t: kvclient.AsyncOptimisticTransaction) -> int:
        seen.append(t)
        return await increment(t)

    assert await kv.run_in_transaction(body) == 1
    assert len({id(t) for t in seen}) == 5
    assert len(pauses) == 4
    for number, pause in enumerate(pauses):
        assert 0.01 * 2**number <= pause <= 0.02 * 2**number


@on_fake_network
async def test_first_read_of_a_contended_key_joins_the_queue_without_a_backoff(
    cluster: FakeCluster, kv: kvclient.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A read that is merely repeated succeeds only when the queue is empty, so its transaction starves."""
    waits: list[bool] = []
    build = _requests.reserved_get_call

    def record(key: bytes, turn: kv_pb2.Turn) -> _requests.Call:
        waits.append(turn.wait)
        return build(key, turn)

    monkeypatch.setattr(_requests, "reserved_get_call", record)
    cluster.leader_of("n").refusals.append((lambda kind, key: kind == "get", CONFLICT))
    assert await kv.run_in_transaction(increment) == 1
    assert waits == [False, True]


@on_fake_network
async def test_run_in_transaction_raises_the_last_conflict_at_the_timeout(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The timeout applies to all attempts together."""
    cluster.leader_of("n").refusals.extend((lambda kind, key: kind == "txn", CONFLICT) for _ in range(1_000))
    started = asyncio.get_running_loop().time()
    with pytest.raises(errors.Conflict) as caught:
        # The attempts take about 0.6 s, and the next backoff would exceed the timeout.
        await kv.run_in_transaction(increment, timeout=1.0)
    assert asyncio.get_running_loop().time() - started < 1.02
    assert caught.value.reason == "CONFLICT"
    assert cluster.calls("Txn") > 1
    cluster.leader_of("n").refusals.clear()
    cluster.leader_of("n").refusals.append(
        (lambda kind, key: kind == "txn", replace(CONFLICT, retry_after_ms=60_000))
    )
    with pytest.raises(errors.Conflict):
        # This fails immediately, because the server's retry delay exceeds the timeout.
        await kv.run_in_transaction(increment)


@on_fake_network
async def test_run_in_transaction_prefers_an_earlier_conflict_to_a_timeout_error(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The conflict explains the failure better. Without a conflict, the error is DeadlineExceeded."""
    attempts = 0

    async def body(t: kvclient.AsyncOptimisticTransaction) -> None:
        nonlocal attempts
        attempts += 1
        if attempts == 2:
            for node in cluster.nodes.values():
                node.faults.extend(Fault(stall=event) for _ in range(4))
        await t.get(f"new in attempt {attempts}")
        await increment(t)

    event = asyncio.Event()
    cluster.leader_of("n").refusals.append((lambda kind, key: kind == "txn", CONFLICT))
    with pytest.raises(errors.Conflict):
        await kv.run_in_transaction(body, timeout=0.6)
    assert attempts == 2
    started = asyncio.get_running_loop().time()
    with pytest.raises(errors.DeadlineExceeded):
        await kv.run_in_transaction(increment, timeout=0.02)
    assert asyncio.get_running_loop().time() - started < 0.04
    event.set()


@on_fake_network
async def test_run_in_transaction_does_not_retry_other_errors_or_unknown_outcomes(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """Only a conflict guarantees that nothing was written and that another run may succeed."""
    runs = 0

    async def body(t: kvclient.AsyncOptimisticTransaction) -> None:
        nonlocal runs
        runs += 1
        t.put("n", "1")
        if runs == 1:
            raise ZeroDivisionError
        for node in cluster.nodes.values():
            node.faults.extend(Fault(before=OUTCOME_UNKNOWN) for _ in range(100))

    with pytest.raises(ZeroDivisionError):
        await kv.run_in_transaction(body)
    assert (runs, cluster.calls("Txn")) == (1, 0)
    with pytest.raises(errors.OutcomeUnknown):
        await kv.run_in_transaction(body, timeout=0.1)
    assert runs == 2


async def test_run_in_transaction_rejects_an_invalid_timeout(kv: kvclient.AsyncClient) -> None:
    with pytest.raises(errors.InvalidArgument) as caught:
        await kv.run_in_transaction(increment, timeout=0)
    assert caught.value.field == "timeout"

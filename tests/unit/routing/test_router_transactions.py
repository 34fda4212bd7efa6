"""Tests of single-key operations and ranges that run concurrently with transactions, and of retries."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvapi.v1.two_phase_commit_pb2 import PrepareRequest
from kvnode.errors import CompareFailed, DeadlineExpired, InvalidRequest, SessionExpired
from kvnode.routing import session
from tests.support.state_machine import delete, get, part, put, request, txn, txn_to_proto
from tests.support.two_phase_harness import TwoPhaseHarness, simulated, yield_to_loop

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
SESSION = kv_pb2.CONSISTENCY_SESSION
BOUNDED = kv_pb2.CONSISTENCY_BOUNDED
ONE = txn(1, 10)
TWO = txn(2, 20)
CLIENT = bytes(16)


def write(
    harness: TwoPhaseHarness, key: bytes, value: bytes = b"v", consistency: int = STRONG, **fields: Any
) -> asyncio.Task[Any]:
    """Start a put."""
    message = kv_pb2.PutRequest(key=key, value=value, consistency=consistency, **fields)  # type: ignore[arg-type]
    return asyncio.ensure_future(harness.serve(message, harness.context()))


def read(harness: TwoPhaseHarness, key: bytes, consistency: int = STRONG, **fields: Any) -> asyncio.Task[Any]:
    """Start a get."""
    message = kv_pb2.GetRequest(key=key, consistency=consistency, **fields)  # type: ignore[arg-type]
    return asyncio.ensure_future(harness.serve(message, harness.context()))


def scan(harness: TwoPhaseHarness, consistency: int = STRONG, **fields: Any) -> asyncio.Task[Any]:
    """Start a range read on shard 0."""
    message = kv_pb2.RangeRequest(shard=0, consistency=consistency, **fields)  # type: ignore[arg-type]
    return asyncio.ensure_future(harness.serve(message, harness.context()))


def token(revision: int) -> bytes:
    """Return a session token that has seen shard 0 up to `revision`."""
    session_token = kv_pb2.SessionToken(positions=[kv_pb2.SessionPosition(shard=0, revision=revision)])
    return session_token.SerializeToString()


# ---- reads ----


@pytest.mark.parametrize(("commit", "value"), [(True, b"new"), (False, b"old")])
@simulated
async def test_strong_read_of_a_locked_key_waits_for_the_transaction(
    harness: TwoPhaseHarness, commit: bool, value: bytes
) -> None:
    """The transaction may already be committed in another shard's log and acknowledged to its client."""
    key = harness.key(0)
    await write(harness, key, b"old")
    await harness.lock(ONE, put(key, b"new"))
    reading = read(harness, key)
    other = read(harness, harness.key(0, b"other"))
    await asyncio.sleep(1.0)
    assert (reading.done(), other.done()) == (False, True)
    await harness.decide(ONE, commit)
    assert (await reading).value == value


@simulated
async def test_strong_read_does_not_wait_for_shared_locks(harness: TwoPhaseHarness) -> None:
    key = harness.key(0)
    await write(harness, key, b"old")
    await harness.lock(ONE, get(key))
    assert (await asyncio.wait_for(read(harness, key), 0.01)).value == b"old"


@simulated
async def test_timed_out_strong_read_names_the_transaction(harness: TwoPhaseHarness) -> None:
    key = harness.key(0)
    await harness.lock(ONE, put(key))
    with pytest.raises(DeadlineExpired, match=str(ONE)):
        await harness.serve(kv_pb2.GetRequest(key=key, consistency=STRONG), harness.context(0.3))


@simulated
async def test_strong_range_over_a_locked_key_waits_for_the_transaction(harness: TwoPhaseHarness) -> None:
    """The key does not exist yet. A range that excludes the key does not wait."""
    key = harness.key(0, b"m")
    await harness.lock(ONE, put(key, b"new"))
    reading = scan(harness, prefix=key[:3])
    beside = scan(harness, start=key + b"\0")
    await asyncio.sleep(1.0)
    assert (reading.done(), beside.done()) == (False, True)
    await harness.decide(ONE)
    assert [(item.key, item.value) for item in (await reading).items] == [(key, b"new")]


@pytest.mark.parametrize("remove", [False, True])
@simulated
async def test_strong_page_is_a_consistent_snapshot_of_its_shard(
    harness: TwoPhaseHarness, remove: bool
) -> None:
    """A prepare follows the read index, and a put follows the prepare. The page must include both."""
    early = harness.key(0, b"a")
    late = harness.key(0, b"z")
    await write(harness, early, b"old")
    harness.answers_rounds = False
    reading = scan(harness)
    await yield_to_loop()
    locking = asyncio.ensure_future(harness.lock(ONE, delete(early) if remove else put(early, b"new")))
    await locking
    await write(harness, late, b"newer")
    harness.answers_rounds = True
    await asyncio.sleep(1.0)
    assert not reading.done()
    end = await harness.decide(ONE)
    assert end.outcome.committed
    page = await reading
    expected = [(late, b"newer")] if remove else [(early, b"new"), (late, b"newer")]
    assert [(item.key, item.value) for item in page.items] == expected
    assert (page.count, page.next_page_token) == (len(expected), b"")


@simulated
async def test_strong_range_is_not_starved_by_overlapping_transactions(harness: TwoPhaseHarness) -> None:
    """Some transaction is always prepared, so new ones have to wait for the page."""

    async def keep_writing(name: bytes, first: int) -> None:
        await asyncio.sleep(0.005 * first)
        for number in range(first, 2000, 2):
            transaction = txn(number, harness.local.locks.new_priority().start)
            part_of = part(put(harness.key(0, name), b"%d" % number))
            voting = PrepareRequest(
                transaction=txn_to_proto(transaction), shard=0, anchor=0, participants=[0, 1], part=part_of
            )
            await harness.participate(voting)
            await asyncio.sleep(0.01)
            await harness.decide(transaction)

    writing = [asyncio.ensure_future(keep_writing(name, first)) for first, name in enumerate((b"a", b"z"), 1)]
    await asyncio.sleep(0.1)
    begun = harness.loop.time()
    page = await scan(harness)
    assert (len(page.items), [served.node for served in page.served]) == (2, ["1"])
    assert harness.loop.time() - begun < 0.2
    for task in writing:
        task.cancel()


@simulated
async def test_token_of_a_strong_page_covers_everything_in_the_page(harness: TwoPhaseHarness) -> None:
    """Otherwise the session's next read, on another replica, could return older data."""
    early = harness.key(0, b"a")
    late = harness.key(0, b"z")
    await write(harness, early, b"old")
    harness.answers_rounds = False
    reading = scan(harness)
    await yield_to_loop()
    await harness.lock(ONE, put(early, b"new"))
    await write(harness, late, b"newer")
    harness.answers_rounds = True
    await asyncio.sleep(1.0)
    await harness.decide(ONE)
    ended_at = harness.replica.applied
    page = await reading
    assert [item.value for item in page.items] == [b"new", b"newer"]
    seen = session.position(session.decode(page.served[0].session), 0)
    assert seen is not None
    assert seen.revision >= ended_at


@simulated
async def test_session_read_waits_only_for_prepares_that_its_token_covers(harness: TwoPhaseHarness) -> None:
    key = harness.key(0)
    vote = await harness.lock(ONE, put(key, b"new"))
    older = [
        read(harness, key, SESSION, session=token(vote.index - 1)),
        scan(harness, SESSION, session=token(vote.index - 1)),
    ]
    older.append(read(harness, key, SESSION))
    covering = [
        read(harness, key, SESSION, session=token(vote.index)),
        scan(harness, SESSION, session=token(vote.index)),
    ]
    await asyncio.sleep(0.5)
    assert ([task.done() for task in older], [task.done() for task in covering]) == ([True] * 3, [False] * 2)
    await harness.decide(ONE)
    found, page = [await task for task in covering]
    assert (found.value, page.items[0].value) == (b"new", b"new")


@pytest.mark.parametrize(("consistency", "waits"), [(BOUNDED, True), (EVENTUAL, False)])
@simulated
async def test_bounded_read_waits_for_a_lock_and_eventual_read_does_not(
    harness: TwoPhaseHarness, consistency: int, waits: bool
) -> None:
    key = harness.key(0)
    await harness.lock(ONE, put(key, b"new"))
    bound = {"max_staleness_ms": 60_000} if consistency == BOUNDED else {}
    reading = read(harness, key, consistency, **bound)
    await asyncio.sleep(0.5)
    assert reading.done() is not waits
    await harness.decide(ONE)
    assert (await reading).found is waits


# ---- eventual writes blocked by locks ----


@pytest.mark.parametrize("commit", [False, True])
@simulated
async def test_eventual_write_blocked_by_a_transaction_is_pending(
    harness: TwoPhaseHarness, commit: bool
) -> None:
    """The write is in the log. It has seen the vote, so it is applied after either decision."""
    key = harness.key(0)
    await harness.lock(ONE, put(key, b"strong"))
    written = await write(harness, key, b"eventual", EVENTUAL)
    await yield_to_loop()
    assert (harness.replica.pending_writes.size, len(harness.replica.machine.eventual.blocked)) == (0, 1)
    asked = kv_pb2.OperationRequest(operation_id=written.operation_id)
    assert (await harness.router.operation(asked, harness.context())).state == kv_pb2.OPERATION_STATE_PENDING
    await harness.decide(ONE, commit)
    after = await harness.router.operation(asked, harness.context())
    assert after.state == kv_pb2.OPERATION_STATE_APPLIED
    assert (after.key, after.revision) == (key, harness.replica.applied)
    assert (await read(harness, key, EVENTUAL)).value == b"eventual"


@simulated
async def test_blocked_eventual_write_is_visible_as_tentative(harness: TwoPhaseHarness) -> None:
    """Session and eventual reads see the write, and their tokens name it until it is applied."""
    key = harness.key(0)
    await write(harness, key, b"old")
    await harness.lock(ONE, get(key))
    written = await write(harness, key, b"waiting", EVENTUAL)
    await yield_to_loop()
    for consistency in (EVENTUAL, SESSION):
        fields = {"session": written.served.session} if consistency == SESSION else {}
        found = await read(harness, key, consistency, **fields)
        assert (found.value, found.tentative) == (b"waiting", True)
        seen = session.position(session.decode(found.served.session), 0)
        assert seen is not None
        assert [origin.sequence for origin in seen.origins] == [1]
        page = await scan(harness, consistency, **fields)
        assert [(item.value, item.tentative) for item in page.items] == [(b"waiting", True)]
    strong = await read(harness, key)
    assert (strong.value, strong.tentative) == (b"old", False)
    await harness.decide(ONE)
    assert (await read(harness, key)).value == b"waiting"


# ---- deduplication by request id ----


@simulated
async def test_retried_put_or_delete_returns_the_first_result(harness: TwoPhaseHarness) -> None:
    key = harness.key(0)
    first = await write(harness, key, request=request(CLIENT, 1, started=1 << 16))
    removal = kv_pb2.DeleteRequest(key=key, consistency=STRONG, request=request(CLIENT, 2, started=1 << 16))
    removed = await harness.serve(removal, harness.context())
    await write(harness, key, b"since")
    assert (await write(harness, key, request=request(CLIENT, 1, started=1 << 16))).revision == first.revision
    again = await harness.serve(removal, harness.context())
    assert (again.revision, again.found) == (removed.revision, True)
    assert (await read(harness, key)).value == b"since"


@simulated
async def test_retried_put_repeats_its_compare_failure(harness: TwoPhaseHarness) -> None:
    """The comparison would succeed by now. An acknowledged request id is rejected as expired."""
    key = harness.key(0)
    with pytest.raises(CompareFailed):
        await write(harness, key, if_revision=2, request=request(CLIENT, 5, acknowledged=4, started=1 << 16))
    assert (await write(harness, key)).revision == 3
    with pytest.raises(CompareFailed) as failed:
        await write(harness, key, if_revision=3, request=request(CLIENT, 5, acknowledged=4, started=1 << 16))
    assert failed.value.metadata["revision"] == "0"
    with pytest.raises(SessionExpired) as expired:
        await write(harness, key, request=request(CLIENT, 4, started=1 << 16))
    assert int(expired.value.metadata["clock"]) > 1 << 16


@simulated
async def test_duplicate_writes_waiting_for_a_lock_execute_once(harness: TwoPhaseHarness) -> None:
    key = harness.key(0)
    await harness.lock(ONE, put(key))
    attempts = [write(harness, key, request=request(CLIENT, 1, started=1 << 16)) for _ in range(2)]
    await yield_to_loop()
    await harness.decide(ONE)
    first, second = [await attempt for attempt in attempts]
    assert first.revision == second.revision
    version = harness.replica.machine.rows.version(key)
    assert version is not None
    assert version.version == 2


@pytest.mark.parametrize("shards", [1, 2])
@simulated
async def test_transaction_reusing_the_request_id_of_a_put_is_rejected(
    harness: TwoPhaseHarness, shards: int
) -> None:
    """The request fails before its deadline and leaves no locks."""
    keys = [harness.key(shard) for shard in range(shards)]
    name = request(CLIENT, 1, started=1 << 16)
    await write(harness, keys[0], b"first", request=name)
    begun = harness.loop.time()
    with pytest.raises(InvalidRequest) as refused:
        await harness.serve(kv_pb2.TxnRequest(then=map(put, keys), request=name), harness.context())
    assert (refused.value.field, harness.loop.time() - begun < 1.0) == ("request", True)
    await asyncio.sleep(1.0)
    assert not any(replica.machine.transactions.locks for replica in harness.replicas.values())
    assert (await read(harness, keys[0])).value == b"first"


@pytest.mark.parametrize("shards", [1, 2])
@simulated
async def test_put_reusing_the_request_id_of_a_transaction_is_rejected(
    harness: TwoPhaseHarness, shards: int
) -> None:
    keys = [harness.key(shard) for shard in range(shards)]
    name = request(CLIENT, 1, started=1 << 16)
    await harness.serve(kv_pb2.TxnRequest(then=map(put, keys), request=name), harness.context())
    with pytest.raises(InvalidRequest) as refused:
        await write(harness, keys[0], b"second", request=name)
    assert refused.value.field == "request"
    assert (await read(harness, keys[0])).value == b"t"

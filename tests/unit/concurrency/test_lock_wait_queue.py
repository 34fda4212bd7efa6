"""Tests of the lock wait queue: deadlines, wound-wait, ordering and reads, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import kv_pb2, replication_pb2, two_phase_commit_pb2
from kvnode import limits
from kvnode.concurrency.lock_wait_queue import WOUND_AFTER
from kvnode.errors import DeadlineExpired, NoLeader, Overloaded, Unavailable
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.types import Txn
from tests.support.state_machine import Part, delete, get, part, put, ranged, txn, txn_to_proto
from tests.support.two_phase_harness import PUSH_AFTER, TwoPhaseHarness, simulated, yield_to_loop

OLD = txn(1, 10)
MIDDLE = txn(2, 20)
YOUNG = txn(3, 30)
WRITE = Locks(writes=(b"k",))
PREPARED = two_phase_commit_pb2.TRANSACTION_STATE_PREPARED


def vote(
    harness: TwoPhaseHarness, each: Txn, work: Part, shard: int = 0
) -> asyncio.Task[two_phase_commit_pb2.PrepareResponse]:
    """Start a prepare request with shard 0 as the anchor, as a coordinator would."""
    request = two_phase_commit_pb2.PrepareRequest(
        transaction=txn_to_proto(each), shard=shard, anchor=0, participants=[0, 1], part=work
    )
    return asyncio.ensure_future(harness.participate(request))


async def until_free(
    harness: TwoPhaseHarness, wanted: Locks, seconds: float = 5.0, me: Txn | None = None
) -> None:
    """Wait up to `seconds` for the `wanted` locks, as transaction `me` or as a newly arrived write."""
    locks = harness.local.locks
    await locks.until_free(harness.replica, wanted, harness.context(seconds), me or locks.new_priority(), me)


def write(harness: TwoPhaseHarness) -> asyncio.Task[kv_pb2.PutResponse]:
    """Start a strong put of `harness.key(0)`."""
    return asyncio.ensure_future(harness.serve(kv_pb2.PutRequest(key=harness.key(0))))


def proposals(harness: TwoPhaseHarness, kind: str = "prepare") -> list[bytes]:
    """Return the ids of the transactions that have an entry of `kind`, in log order."""
    log = harness.replica.raft.log
    commands = [replication_pb2.Command.FromString(log.entry(n).data) for n in range(1, log.last_index + 1)]
    return [getattr(each, kind).transaction.id for each in commands if each.WhichOneof("operation") == kind]


# ---- strong writes ----


@simulated
async def test_lock_waiters_fail_immediately_on_shutdown(harness: TwoPhaseHarness) -> None:
    """The writes have not been proposed, so the client can retry them on another node."""
    await harness.lock(OLD, get(b"k"))
    waiting = asyncio.ensure_future(until_free(harness, WRITE))
    await yield_to_loop()
    stopped_at = harness.loop.time()
    harness.local.stop_serving()
    for each in (waiting, until_free(harness, WRITE)):
        with pytest.raises(Unavailable, match="is stopping"):
            await each
    assert (harness.loop.time(), harness.local.locks.waiting(0)) == (stopped_at, 0)


@simulated
async def test_shared_lock_does_not_overtake_a_write_that_has_just_been_woken(
    harness: TwoPhaseHarness,
) -> None:
    locks = harness.local.locks
    await harness.lock(OLD, get(b"k"))
    writing = asyncio.ensure_future(until_free(harness, WRITE))
    await yield_to_loop()
    reader = Txn(locks.new_priority().start, YOUNG.id)
    reading = asyncio.ensure_future(until_free(harness, Locks(reads=(b"k",)), me=reader))
    await yield_to_loop()
    shard_queue = locks.claims.queue_of(harness.replica)
    shard_queue.on_release_proposed(OLD, None)
    shard_queue.wake()
    assert not locks.claims.has_claim(harness.replica, reader)
    await writing
    await reading
    assert locks.claims.has_claim(harness.replica, reader)


@simulated
async def test_strong_write_waits_until_the_lock_is_released(harness: TwoPhaseHarness) -> None:
    """The write is not proposed while it waits, and proceeds as soon as the lock is free."""
    await harness.lock(OLD, get(harness.key(0)))
    last = harness.replica.raft.log.last_index
    writing = write(harness)
    await asyncio.sleep(2.0)
    assert (writing.done(), harness.local.locks.waiting(0), harness.replica.raft.log.last_index) == (
        False,
        1,
        last,
    )
    ended_at = harness.loop.time()
    await harness.decide(OLD)
    await writing
    assert (harness.loop.time(), harness.local.locks.waiting(0)) == (ended_at, 0)


@simulated
async def test_timed_out_write_names_the_lock_holder(harness: TwoPhaseHarness) -> None:
    """The error also gives the holder's anchor shard and the number of other holders."""
    await harness.prepare(OLD, part(get(b"k")), anchor=1)
    await harness.lock(YOUNG, get(b"k"))
    begun = harness.loop.time()
    with pytest.raises(DeadlineExpired) as error:
        await until_free(harness, WRITE, 1.5)
    assert harness.loop.time() == pytest.approx(begun + 1.5)
    assert f"transaction {OLD} (its anchor is shard 1) and 1 more" in error.value.message
    assert error.value.message.endswith("nothing was stored")
    assert (error.value.definite, harness.local.locks.waiting(0)) == (True, 0)


@simulated
async def test_transaction_timed_out_behind_an_older_waiter_reports_that(harness: TwoPhaseHarness) -> None:
    """The key is not locked, but an older transaction is waiting for it and for a locked key."""
    harness.record_pushes()
    await harness.lock(txn(9, 1), put(b"b"))
    older = asyncio.ensure_future(until_free(harness, Locks(writes=(b"a", b"b")), 60.0, OLD))
    await yield_to_loop()
    with pytest.raises(DeadlineExpired, match="older transactions were waiting"):
        await until_free(harness, Locks(writes=(b"a",)), 0.5, YOUNG)
    older.cancel()


@simulated
async def test_strong_write_does_not_push_the_lock_holder(harness: TwoPhaseHarness) -> None:
    """Only transactions wound. Recovery pushes a holder that keeps its locks for too long."""
    harness.record_pushes()
    await harness.lock(YOUNG, put(b"k"))
    with pytest.raises(DeadlineExpired):
        await until_free(harness, WRITE, 1.0)
    assert harness.pushed == []


@simulated
async def test_lock_waiter_fails_immediately_when_leadership_is_lost(harness: TwoPhaseHarness) -> None:
    await harness.lock(OLD, put(b"k"))
    waiting = asyncio.ensure_future(until_free(harness, WRITE, 60.0))
    await yield_to_loop()
    begun = harness.loop.time()
    harness.follow("2")
    with pytest.raises(NoLeader):
        await waiting
    assert harness.loop.time() == begun


@simulated
async def test_cancelled_lock_waiter_is_removed(harness: TwoPhaseHarness) -> None:
    await harness.lock(OLD, put(b"k"))
    waiting = asyncio.ensure_future(until_free(harness, WRITE))
    await yield_to_loop()
    waiting.cancel()
    await yield_to_loop()
    assert (harness.local.locks.waiting(0), harness.replica.waiters._for_leader) == (0, {})


# ---- wound-wait ----


@simulated
async def test_younger_transaction_waits_for_an_older_one(harness: TwoPhaseHarness) -> None:
    harness.record_pushes()
    await harness.lock(OLD, put(b"k"))
    voting = vote(harness, YOUNG, part(put(b"k")))
    await asyncio.sleep(PUSH_AFTER * 0.8)
    assert (voting.done(), harness.pushed, proposals(harness)) == (False, [], [OLD.id])
    await harness.decide(OLD)
    assert (await voting).state == PREPARED


@simulated
async def test_older_transaction_wounds_a_younger_one_after_a_grace_period(harness: TwoPhaseHarness) -> None:
    """A holder that is older than the waiter is not pushed."""
    harness.record_pushes()
    await harness.lock(OLD, get(b"k"))
    await harness.lock(YOUNG, get(b"k"))
    voting = vote(harness, MIDDLE, part(put(b"k")))
    await asyncio.sleep(WOUND_AFTER * 0.9)
    assert harness.pushed == []
    await asyncio.sleep(WOUND_AFTER * 0.2)
    assert harness.pushed == [YOUNG]
    await harness.decide(YOUNG, commit=False)
    await harness.decide(OLD)
    assert (await voting).state == PREPARED


@simulated
async def test_younger_transaction_that_finishes_in_the_grace_period_is_not_wounded(
    harness: TwoPhaseHarness,
) -> None:
    harness.record_pushes()
    await harness.lock(YOUNG, put(b"k"))
    voting = vote(harness, OLD, part(put(b"k")))
    await asyncio.sleep(WOUND_AFTER / 2)
    await harness.decide(YOUNG)
    assert ((await voting).state, harness.pushed) == (PREPARED, [])


@simulated
async def test_wounded_transaction_is_aborted_by_its_anchor_and_releases_its_locks(
    harness: TwoPhaseHarness,
) -> None:
    """Shard 0 pushes, shard 1 has not voted and logs the abort, and shard 0 resolves the transaction."""
    await harness.prepare(YOUNG, part(put(b"k")), shard=0, anchor=1)
    voting = vote(harness, OLD, part(put(b"k")))
    assert (await voting).state == PREPARED
    assert [harness.state(YOUNG, shard) for shard in (0, 1)] == [State.ABORTED, State.ABORTED]
    assert harness.loop.time() < 2 * WOUND_AFTER


@simulated
async def test_wounded_transaction_that_was_committed_stays_committed(harness: TwoPhaseHarness) -> None:
    await harness.prepare(YOUNG, part(put(b"k", b"young")), shard=0, anchor=1)
    await harness.prepare(YOUNG, part(put(b"j")), shard=1, anchor=1)
    await harness.decide(YOUNG, shard=1)
    assert (await vote(harness, OLD, part(put(b"k"), get(b"k")))).then[1].get.value == b"young"
    assert harness.state(YOUNG) is State.COMMITTED


@simulated
async def test_transactions_with_conflicting_locks_all_make_progress(harness: TwoPhaseHarness) -> None:
    """The older waiter wounds a younger holder, and the younger waiter waits for an older holder."""
    await harness.prepare(OLD, part(put(b"a")), shard=0)
    await harness.prepare(YOUNG, part(put(b"b")), shard=0)
    older = vote(harness, OLD, part(put(b"a")))
    younger = vote(harness, txn(4, 40), part(put(b"a")))
    assert (await older).state == PREPARED
    third = vote(harness, MIDDLE, part(put(b"b")))
    assert (await third).state == PREPARED
    assert harness.state(YOUNG) is State.ABORTED
    await harness.decide(OLD)
    assert (await younger).state == PREPARED


@pytest.mark.parametrize("older_shard", [0, 1])
@simulated
async def test_cycle_of_two_transactions_is_broken_by_aborting_the_younger(
    harness: TwoPhaseHarness, older_shard: int
) -> None:
    """Each transaction holds a key in one shard and waits for the other transaction's key."""
    younger_shard = 1 - older_shard
    first = part(put(harness.key(older_shard)))
    second = part(put(harness.key(younger_shard)))
    await harness.prepare(OLD, first, shard=older_shard)
    await harness.prepare(YOUNG, second, shard=younger_shard)
    older = vote(harness, OLD, second, shard=younger_shard)
    younger = vote(harness, YOUNG, first, shard=older_shard)
    await asyncio.sleep(WOUND_AFTER * 0.9)
    assert (older.done(), younger.done()) == (False, False)

    assert (await older).state == PREPARED
    assert harness.loop.time() < 2 * WOUND_AFTER
    assert [harness.state(OLD, shard) for shard in (0, 1)] == [State.PREPARED, State.PREPARED]
    assert harness.state(YOUNG) is State.ABORTED
    younger.cancel()


# ---- order ----


@simulated
async def test_oldest_waiting_transaction_goes_first(harness: TwoPhaseHarness) -> None:
    harness.record_pushes()
    holder = txn(9, 1)
    await harness.lock(holder, put(b"k"))
    waiting = [vote(harness, each, part(put(b"k"))) for each in (YOUNG, OLD, MIDDLE)]
    await yield_to_loop()
    await harness.decide(holder)
    await yield_to_loop()
    assert [task.done() for task in waiting] == [False, True, False]
    assert proposals(harness)[:2] == [holder.id, OLD.id]
    for each in (OLD, MIDDLE):
        await harness.decide(each)
        await yield_to_loop()
    assert [(await task).state for task in waiting] == [PREPARED] * 3
    assert proposals(harness) == [each.id for each in (holder, OLD, MIDDLE, YOUNG)]


@simulated
async def test_waiting_strong_writes_proceed_in_arrival_order(
    harness: TwoPhaseHarness,
) -> None:
    await harness.lock(OLD, put(harness.key(0)))
    writes = [write(harness) for _ in range(3)]
    await yield_to_loop()
    await harness.decide(OLD)
    revisions = [(await each).revision for each in writes]
    assert revisions == sorted(revisions)


@simulated
async def test_strong_write_that_hits_a_new_lock_keeps_its_priority(harness: TwoPhaseHarness) -> None:
    """The write's entry follows a prepare in the log, so it waits again, ahead of later writes."""
    locking = asyncio.ensure_future(harness.lock(OLD, put(harness.key(0))))
    await asyncio.sleep(0)
    first = write(harness)
    await locking
    second = write(harness)
    await yield_to_loop()
    assert harness.local.locks.waiting(0) == 2
    await harness.decide(OLD)
    assert (await first).revision < (await second).revision


@simulated
async def test_waiters_over_the_limit_are_rejected(harness: TwoPhaseHarness) -> None:
    """A lock that is never released must not exhaust memory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "LOCK_WAITERS_PER_SHARD_MAX", 1)
        await harness.lock(OLD, put(b"k"))
        waiting = asyncio.ensure_future(until_free(harness, WRITE))
        await yield_to_loop()
        with pytest.raises(Overloaded):
            await until_free(harness, WRITE)
        await harness.decide(OLD)
        await waiting


# ---- claims ----


@simulated
async def test_prepare_in_flight_blocks_conflicting_prepares(harness: TwoPhaseHarness) -> None:
    """A claim acts as a lock, so the second transaction waits without proposing an entry."""
    first = vote(harness, OLD, part(put(b"k")))
    second = vote(harness, YOUNG, part(put(b"k"), put(b"j")))
    assert (await first).state == PREPARED
    await yield_to_loop()
    assert (second.done(), proposals(harness)) == (False, [OLD.id])
    await harness.decide(OLD)
    assert (await second).state == PREPARED


@simulated
async def test_released_claim_wakes_waiters(harness: TwoPhaseHarness) -> None:
    """A rejected prepare creates no lock whose release would wake them."""
    locks = harness.local.locks
    wanted = Locks(writes=(b"k",))
    await until_free(harness, wanted, me=OLD)
    waiting = asyncio.ensure_future(until_free(harness, wanted, 60.0, YOUNG))
    await yield_to_loop()
    other = asyncio.ensure_future(until_free(harness, Locks(reads=(b"other",)), me=MIDDLE))
    await yield_to_loop()
    assert (waiting.done(), other.done()) == (False, True)
    begun = harness.loop.time()
    locks.claims.release(harness.replica, OLD)
    await waiting
    assert harness.loop.time() == begun


@simulated
async def test_duplicate_claim_does_not_wait_and_is_released_with_the_first(harness: TwoPhaseHarness) -> None:
    """The log deduplicates a repeated request, so neither copy has to wait for the other."""
    locks = harness.local.locks
    for _ in range(2):
        await asyncio.wait_for(until_free(harness, WRITE, me=OLD), 0.01)
    assert not locks.claims.are_free(harness.replica, WRITE)
    for _ in range(2):
        locks.claims.release(harness.replica, OLD)
        assert locks.claims.are_free(harness.replica, WRITE)


@simulated
async def test_claim_of_a_waiter_cancelled_at_wakeup_is_released(harness: TwoPhaseHarness) -> None:
    """The waiter is cancelled after it is granted the claim but before it runs."""
    locks = harness.local.locks
    await until_free(harness, WRITE, me=OLD)
    leaving, waiting = (
        asyncio.ensure_future(until_free(harness, WRITE, 60.0, each)) for each in (MIDDLE, YOUNG)
    )
    await yield_to_loop()
    locks.claims.release(harness.replica, OLD)
    leaving.cancel()
    await asyncio.wait_for(waiting, 0.01)
    assert leaving.cancelled()


# ---- reads ----


@pytest.mark.parametrize(
    ("held", "what", "waits"),
    [
        (put(b"k"), b"k", True),
        (delete(b"k"), b"k", True),
        (put(b"k"), Interval(b"a", b"z"), True),
        (put(b"k"), Interval(b"a", b"k"), False),
        (put(b"k"), b"other", False),
        (get(b"k"), b"k", False),
        (ranged(b"k"), b"k", False),
    ],
)
@simulated
async def test_reader_waits_only_for_write_locks(
    harness: TwoPhaseHarness, held: object, what: bytes | Interval, waits: bool
) -> None:
    found = await harness.lock(OLD, held)  # type: ignore[arg-type]
    reading = asyncio.ensure_future(
        harness.local.locks.until_readable(harness.replica, what, found.index, harness.context())
    )
    await yield_to_loop()
    assert reading.done() is not waits
    await harness.decide(OLD)
    await reading


@simulated
async def test_reader_does_not_wait_for_a_prepare_after_its_read_index(harness: TwoPhaseHarness) -> None:
    """That transaction cannot have been acknowledged before the read started."""
    found = await harness.lock(OLD, put(b"k"))
    for what in (b"k", Interval(b"", None)):
        await asyncio.wait_for(
            harness.local.locks.until_readable(harness.replica, what, found.index - 1, harness.context()),
            0.01,
        )


@simulated
async def test_range_reader_waits_for_every_writer_in_the_range(harness: TwoPhaseHarness) -> None:
    """A writer that prepares after the read index does not extend the wait."""
    await harness.lock(OLD, put(b"a"), put(b"b"))
    found = await harness.lock(YOUNG, put(b"c"))
    reading = asyncio.ensure_future(
        harness.local.locks.until_readable(
            harness.replica, Interval(b"a", b"z"), found.index, harness.context()
        )
    )
    await harness.decide(OLD)
    await yield_to_loop()
    await harness.lock(MIDDLE, put(b"d"))
    assert not reading.done()
    await harness.decide(YOUNG)
    await asyncio.wait_for(reading, 0.01)


@simulated
async def test_timed_out_reader_names_only_the_blocking_transaction(harness: TwoPhaseHarness) -> None:
    await harness.lock(OLD, put(b"other"))
    found = await harness.lock(YOUNG, put(b"k"))
    with pytest.raises(DeadlineExpired) as error:
        await harness.local.locks.until_readable(harness.replica, b"k", found.index, harness.context(0.5))
    assert str(YOUNG) in error.value.message
    assert str(OLD) not in error.value.message


@simulated
async def test_reader_of_an_unlocked_key_ignores_an_expired_deadline(harness: TwoPhaseHarness) -> None:
    await harness.lock(OLD, put(b"other"))
    await harness.local.locks.until_readable(harness.replica, b"k", 99, harness.context(-1.0))


@simulated
async def test_lowest_prepare_index_is_that_of_the_first_conflicting_writer(
    harness: TwoPhaseHarness,
) -> None:
    wanted = Locks(reads=(b"a",), ranges=(Interval(b"k", b"l"),))
    assert harness.local.locks.lowest_prepare_index(harness.replica, wanted) is None
    await harness.lock(MIDDLE, get(b"a"))
    await harness.lock(txn(9, 9), put(b"x"))
    assert harness.local.locks.lowest_prepare_index(harness.replica, wanted) is None
    first = await harness.lock(YOUNG, put(b"k1"))
    await harness.lock(OLD, put(b"k2"))
    assert harness.local.locks.lowest_prepare_index(harness.replica, wanted) == first.index


# ---- work (invariant 48) ----


@simulated
async def test_release_wakes_many_large_waiters_over_several_iterations(harness: TwoPhaseHarness) -> None:
    await harness.lock(OLD, put(b"k"))
    await harness.lock(MIDDLE, put(b"other"))
    wanted = Locks(reads=(*(b"%d" % number for number in range(127)), b"k"))
    woken: list[int] = []

    async def wait(number: int) -> None:
        await until_free(harness, wanted, me=txn(100 + number, 100 + number))
        woken.append(number)

    waiting = asyncio.gather(*map(wait, range(200)))
    for _ in range(10):
        await yield_to_loop()
    assert harness.local.locks.waiting(0) == 200
    decided = asyncio.ensure_future(harness.decide(OLD))
    while not woken:
        await asyncio.sleep(0)
    assert len(woken) * wanted.count < 1.5 * limits.REQUESTS_WORK_MAX
    await asyncio.gather(decided, waiting)
    assert woken == list(range(200))


@simulated
async def test_read_proceeds_although_its_own_check_exceeds_the_work_of_an_iteration(
    harness: TwoPhaseHarness,
) -> None:
    await harness.lock(OLD, put(b"k"))
    keys = [harness.key(0, b"%d" % number) for number in range(64)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "REQUESTS_WORK_MAX", 32)
        response = await harness.serve(kv_pb2.TxnRequest(then=[get(key) for key in keys]))
    assert len(response.results) == len(keys)


def use_up_iterations(harness: TwoPhaseHarness, count: int = 5) -> None:
    """Leave no room for locks now, and delay deferred requests as another user's expensive reads would."""
    scheduler = harness.services.scheduler
    scheduler.charge_locks(limits.REQUESTS_WORK_MAX)
    for kind in range(count):
        scheduler.reserve("other", str(kind), limits.REQUESTS_WORK_MAX)


@simulated
async def test_waiter_that_is_deferred_when_it_wounds_keeps_its_place(harness: TwoPhaseHarness) -> None:
    holder = txn(9, 1)
    await until_free(harness, WRITE, me=holder)
    wound_at = harness.loop.time() + WOUND_AFTER
    older = asyncio.ensure_future(until_free(harness, WRITE, me=OLD))
    await asyncio.sleep(WOUND_AFTER / 2)
    younger = asyncio.ensure_future(until_free(harness, WRITE, me=YOUNG))
    await yield_to_loop()
    harness.services.scheduler.charge_locks(limits.REQUESTS_WORK_MAX)
    harness.loop.call_at(wound_at, harness.local.locks.claims.release, harness.replica, holder)
    await older
    assert not younger.done()
    younger.cancel()


@pytest.mark.parametrize("is_cancelled", [False, True])
@simulated
async def test_newcomer_waits_for_an_older_deferred_transaction(
    harness: TwoPhaseHarness, is_cancelled: bool
) -> None:
    older = asyncio.ensure_future(until_free(harness, WRITE, me=OLD))
    use_up_iterations(harness)
    await asyncio.sleep(0)
    younger = asyncio.ensure_future(until_free(harness, WRITE, me=YOUNG))
    await asyncio.sleep(0)
    assert not younger.done()
    if is_cancelled:
        older.cancel()
    else:
        await older
        assert not younger.done()
        harness.local.locks.claims.release(harness.replica, OLD)
    await asyncio.wait_for(younger, WOUND_AFTER / 2)


@simulated
async def test_transaction_that_found_no_room_keeps_its_place_until_it_is_released(
    harness: TwoPhaseHarness,
) -> None:
    claims = harness.local.locks.claims
    use_up_iterations(harness)
    assert not claims.try_claim(harness.replica, WRITE, OLD)
    await yield_to_loop()
    younger = asyncio.ensure_future(until_free(harness, WRITE, me=YOUNG))
    await yield_to_loop()
    assert not younger.done()
    claims.release(harness.replica, OLD)
    await asyncio.wait_for(younger, WOUND_AFTER / 2)


@simulated
async def test_hopeless_transactions_are_rejected_although_the_iteration_has_no_room(
    harness: TwoPhaseHarness,
) -> None:
    wanted = Locks(writes=(harness.key(0),))
    await until_free(harness, wanted, me=OLD)
    waiting = asyncio.gather(*(until_free(harness, wanted, me=txn(n, n)) for n in range(100, 200)))
    await yield_to_loop()
    harness.local.locks.on_decided(0.1)
    harness.services.scheduler.charge_locks(limits.REQUESTS_WORK_MAX)
    request = kv_pb2.TxnRequest(then=[put(harness.key(0)), put(harness.key(1))])
    with pytest.raises(Overloaded, match="100 transactions are waiting"):
        await harness.serve(request, harness.context(0.5))
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)

"""Who waits for whose locks, for how long, who goes first, and who is pushed; on the real driver, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import replication_pb2, two_phase_commit_pb2
from kvnode import limits
from kvnode.concurrency.lock_wait_queue import WOUND_AFTER
from kvnode.errors import DeadlineExpired, NoLeader, Overloaded, Unavailable
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.shard.evaluate import locks_of
from kvnode.types import Txn
from tests.support.state_machine import Part, delete, get, named, part, put, ranged, txn
from tests.support.two_phase_harness import PUSH_AFTER, TwoPhaseHarness, simulated, turns

OLD = txn(1, 10)
MIDDLE = txn(2, 20)
YOUNG = txn(3, 30)
WRITE = Locks(writes=(b"k",))
PREPARED = two_phase_commit_pb2.TRANSACTION_STATE_PREPARED


def vote(
    harness: TwoPhaseHarness, one: Txn, work: Part
) -> asyncio.Task[two_phase_commit_pb2.PrepareResponse]:
    """A coordinator asks this node for its vote."""
    request = two_phase_commit_pb2.PrepareRequest(
        transaction=named(one), shard=0, anchor=0, participants=[0, 1], part=work
    )
    return asyncio.ensure_future(harness.two_phase.participants.serve(request))


async def until_free(
    harness: TwoPhaseHarness, wanted: Locks, seconds: float = 5.0, me: Txn | None = None
) -> None:
    """Somebody who arrives now waits so long."""
    locks = harness.local.locks
    await locks.until_free(harness.replica, wanted, harness.context(seconds), me or locks.age(), me)


def proposals(harness: TwoPhaseHarness, kind: str = "prepare") -> list[bytes]:
    """The transactions whose votes were proposed, in the order of the log."""
    log = harness.replica.raft.log
    commands = [replication_pb2.Command.FromString(log.entry(n).data) for n in range(1, log.last_index + 1)]
    return [getattr(one, kind).transaction.id for one in commands if one.WhichOneof("operation") == kind]


# ---- strong writes --------------------------------------------------------------------------------------------------


@simulated
async def test_write_that_waits_for_a_lock_is_told_that_the_node_stops(harness: TwoPhaseHarness) -> None:
    """It is in no log, so it can go elsewhere at once; and so can one that comes then."""
    await harness.lock(OLD, get(b"k"))
    waiting = asyncio.ensure_future(until_free(harness, WRITE))
    await turns()
    stopped_at = harness.loop.time()
    harness.local.stop_serving()
    for one in (waiting, until_free(harness, WRITE)):
        with pytest.raises(Unavailable, match="is stopping"):
            await one
    assert (harness.loop.time(), harness.local.locks.waiting(0)) == (stopped_at, 0)


@simulated
async def test_strong_write_waits_until_the_lock_is_given_back(harness: TwoPhaseHarness) -> None:
    """And goes on at once; while it waits it is in no log."""
    await harness.lock(OLD, get(b"k"))
    last = harness.replica.raft.log.last_index
    command = replication_pb2.Command(put=replication_pb2.PutCommand(key=b"k"))
    writing = asyncio.ensure_future(harness.local.execute(harness.replica, command, WRITE, harness.context()))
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
async def test_strong_write_past_its_deadline_names_who_had_the_lock(harness: TwoPhaseHarness) -> None:
    """With the shard that can be asked what became of it, and how many more there are."""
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
async def test_transaction_past_its_deadline_behind_an_older_one_says_so(harness: TwoPhaseHarness) -> None:
    """Nobody holds what it wants: somebody older waits for that, and for more."""
    harness.note_pushes()
    await harness.lock(txn(9, 1), put(b"b"))
    older = asyncio.ensure_future(until_free(harness, Locks(writes=(b"a", b"b")), 60.0, OLD))
    await turns()
    with pytest.raises(DeadlineExpired, match="older transactions were waiting"):
        await until_free(harness, Locks(writes=(b"a",)), 0.5, YOUNG)
    older.cancel()


@simulated
async def test_strong_write_pushes_nobody(harness: TwoPhaseHarness) -> None:
    """It is not a transaction and has no age: it waits; recovery pushes whoever holds a lock for too long."""
    harness.note_pushes()
    await harness.lock(YOUNG, put(b"k"))
    with pytest.raises(DeadlineExpired):
        await until_free(harness, WRITE, 1.0)
    assert harness.pushed == []


@simulated
async def test_waiter_at_a_node_that_leads_no_more_is_sent_away(harness: TwoPhaseHarness) -> None:
    """At once: the new leader knows the locks."""
    await harness.lock(OLD, put(b"k"))
    waiting = asyncio.ensure_future(until_free(harness, WRITE, 60.0))
    await turns()
    begun = harness.loop.time()
    harness.follow("2")
    with pytest.raises(NoLeader):
        await waiting
    assert harness.loop.time() == begun


@simulated
async def test_waiter_that_goes_away_leaves_nothing_behind(harness: TwoPhaseHarness) -> None:
    """Cancelled callers do not pile up."""
    await harness.lock(OLD, put(b"k"))
    waiting = asyncio.ensure_future(until_free(harness, WRITE))
    await turns()
    waiting.cancel()
    await turns()
    assert (harness.local.locks.waiting(0), harness.replica.waits._for_leader) == (0, {})


# ---- wound-wait -----------------------------------------------------------------------------------------------------


@simulated
async def test_younger_transaction_waits_for_an_older_one(harness: TwoPhaseHarness) -> None:
    """As long as it may, and without a push; it votes when the older one has ended."""
    harness.note_pushes()
    await harness.lock(OLD, put(b"k"))
    voting = vote(harness, YOUNG, part(put(b"k")))
    await asyncio.sleep(PUSH_AFTER * 0.8)
    assert (voting.done(), harness.pushed, proposals(harness)) == (False, [], [OLD.id])
    await harness.decide(OLD)
    assert (await voting).state == PREPARED


@simulated
async def test_older_transaction_wounds_a_younger_one_after_a_while(harness: TwoPhaseHarness) -> None:
    """Which may be about to end; then it has it pushed, and an older one in the way besides is left alone."""
    harness.note_pushes()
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
async def test_younger_transaction_that_ends_in_time_is_not_wounded(harness: TwoPhaseHarness) -> None:
    """To abort it would only be work lost."""
    harness.note_pushes()
    await harness.lock(YOUNG, put(b"k"))
    voting = vote(harness, OLD, part(put(b"k")))
    await asyncio.sleep(WOUND_AFTER / 2)
    await harness.decide(YOUNG)
    assert ((await voting).state, harness.pushed) == (PREPARED, [])


@simulated
async def test_wounded_transaction_is_aborted_by_its_anchor_and_gives_way(harness: TwoPhaseHarness) -> None:
    """The whole way: pushed here, decided in shard 1's log, resolved here; what was decided already would have stood."""
    await harness.prepare(YOUNG, part(put(b"k")), shard=0, anchor=1)
    await harness.prepare(YOUNG, part(put(b"j")), shard=1, anchor=1)
    voting = vote(harness, OLD, part(put(b"k")))
    assert (await voting).state == PREPARED
    assert [harness.state(YOUNG, shard) for shard in (0, 1)] == [State.ABORTED, State.ABORTED]
    assert harness.loop.time() < 2 * WOUND_AFTER


@simulated
async def test_wounded_transaction_that_was_committed_stays_so(harness: TwoPhaseHarness) -> None:
    """A push asks what was decided: it takes nothing back."""
    await harness.prepare(YOUNG, part(put(b"k", b"young")), shard=0, anchor=1)
    await harness.prepare(YOUNG, part(put(b"j")), shard=1, anchor=1)
    await harness.decide(YOUNG, shard=1)
    assert (await vote(harness, OLD, part(put(b"k"), get(b"k")))).then[1].get.value == b"young"
    assert harness.state(YOUNG) is State.COMMITTED


@simulated
async def test_transactions_that_lock_crosswise_both_end(harness: TwoPhaseHarness) -> None:
    """Each has what the other wants: the younger is wounded, and there is no deadlock."""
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


# ---- order ----------------------------------------------------------------------------------------------------------


@simulated
async def test_oldest_waiting_transaction_goes_first(harness: TwoPhaseHarness) -> None:
    """However they came: when the lock is given back the log has the oldest's vote first."""
    harness.note_pushes()
    holder = txn(9, 1)
    await harness.lock(holder, put(b"k"))
    waiting = [vote(harness, one, part(put(b"k"))) for one in (YOUNG, OLD, MIDDLE)]
    await turns()
    await harness.decide(holder)
    await turns()
    assert [task.done() for task in waiting] == [False, True, False]
    assert proposals(harness)[:2] == [holder.id, OLD.id]
    for one in (OLD, MIDDLE):
        await harness.decide(one)
        await turns()
    assert [(await task).state for task in waiting] == [PREPARED] * 3
    assert proposals(harness) == [one.id for one in (holder, OLD, MIDDLE, YOUNG)]


@simulated
async def test_strong_writes_that_wait_go_on_in_the_order_in_which_they_came(
    harness: TwoPhaseHarness,
) -> None:
    """Each is as old as its arrival."""
    await harness.lock(OLD, put(b"k"))
    commands = [
        replication_pb2.Command(put=replication_pb2.PutCommand(key=b"k", value=b"%d" % n)) for n in range(3)
    ]
    writes = [
        asyncio.ensure_future(harness.local.execute(harness.replica, one, WRITE, harness.context()))
        for one in commands
    ]
    await turns()
    await harness.decide(OLD)
    revisions = [(await write).revision for write in writes]
    assert revisions == sorted(revisions)


@simulated
async def test_strong_write_that_found_a_new_lock_keeps_its_age(harness: TwoPhaseHarness) -> None:
    """Its entry met a vote that came first: it waits again, and still before those who came later."""
    commands = [
        replication_pb2.Command(put=replication_pb2.PutCommand(key=b"k", value=b"%d" % n)) for n in range(2)
    ]
    locking = asyncio.ensure_future(harness.lock(OLD, put(b"k")))
    await asyncio.sleep(0)
    first = asyncio.ensure_future(
        harness.local.execute(harness.replica, commands[0], WRITE, harness.context())
    )
    await locking
    second = asyncio.ensure_future(
        harness.local.execute(harness.replica, commands[1], WRITE, harness.context())
    )
    await turns()
    assert harness.local.locks.waiting(0) == 2
    await harness.decide(OLD)
    assert (await first).revision < (await second).revision


@simulated
async def test_waiters_over_their_bound_are_refused(harness: TwoPhaseHarness) -> None:
    """A lock that nobody gives back must not fill the memory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "LOCK_WAITERS_PER_SHARD_MAX", 1)
        await harness.lock(OLD, put(b"k"))
        waiting = asyncio.ensure_future(until_free(harness, WRITE))
        await turns()
        with pytest.raises(Overloaded):
            await until_free(harness, WRITE)
        await harness.decide(OLD)
        await waiting


# ---- claims ---------------------------------------------------------------------------------------------------------


@simulated
async def test_vote_on_its_way_through_the_log_keeps_others_from_trying(harness: TwoPhaseHarness) -> None:
    """What it claims is as good as locked: others wait for it, and for what becomes of it, without an entry of their own."""
    first = vote(harness, OLD, part(put(b"k")))
    second = vote(harness, YOUNG, part(put(b"k"), put(b"j")))
    assert (await first).state == PREPARED
    await turns()
    assert (second.done(), proposals(harness)) == (False, [OLD.id])
    await harness.decide(OLD)
    assert (await second).state == PREPARED


@simulated
async def test_claim_given_back_lets_the_others_go_on(harness: TwoPhaseHarness) -> None:
    """A vote that was refused leaves no lock whose end would wake anybody."""
    locks = harness.local.locks
    wanted = Locks(writes=(b"k",))
    await until_free(harness, wanted, me=OLD)
    waiting = asyncio.ensure_future(until_free(harness, wanted, 60.0, YOUNG))
    await turns()
    other = asyncio.ensure_future(until_free(harness, Locks(reads=(b"other",)), me=MIDDLE))
    await turns()
    assert (waiting.done(), other.done()) == (False, True)
    begun = harness.loop.time()
    locks.give_back(harness.replica, OLD)
    await waiting
    assert harness.loop.time() == begun


@simulated
async def test_claim_of_the_same_transaction_twice_ends_with_the_first(harness: TwoPhaseHarness) -> None:
    """A request that came twice: the log tells the two apart, and neither waits for the other."""
    locks = harness.local.locks
    for _ in range(2):
        await asyncio.wait_for(until_free(harness, WRITE, me=OLD), 0.01)
    assert not locks.are_free(harness.replica, WRITE)
    for _ in range(2):
        locks.give_back(harness.replica, OLD)
        assert locks.are_free(harness.replica, WRITE)


@simulated
async def test_claim_of_one_who_leaves_as_its_turn_comes_is_given_back(harness: TwoPhaseHarness) -> None:
    """Cancelled between being told to go on and going on: the next one goes on instead."""
    locks = harness.local.locks
    await until_free(harness, WRITE, me=OLD)
    leaving, waiting = (
        asyncio.ensure_future(until_free(harness, WRITE, 60.0, one)) for one in (MIDDLE, YOUNG)
    )
    await turns()
    locks.give_back(harness.replica, OLD)
    leaving.cancel()
    await asyncio.wait_for(waiting, 0.01)
    assert leaving.cancelled()


# ---- reads ----------------------------------------------------------------------------------------------------------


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
async def test_reader_waits_for_what_is_locked_for_writing(
    harness: TwoPhaseHarness, held: object, what: bytes | Interval, waits: bool
) -> None:
    """By a vote at its index; shared locks are in no reader's way."""
    found = await harness.lock(OLD, held)  # type: ignore[arg-type]
    reading = asyncio.ensure_future(
        harness.local.locks.until_readable(harness.replica, what, found.index, harness.context())
    )
    await turns()
    assert reading.done() is not waits
    await harness.decide(OLD)
    await reading


@simulated
async def test_reader_does_not_wait_for_a_vote_above_its_index(harness: TwoPhaseHarness) -> None:
    """It came later than the read: it cannot have been answered before."""
    found = await harness.lock(OLD, put(b"k"))
    for what in (b"k", Interval(b"", None)):
        await asyncio.wait_for(
            harness.local.locks.until_readable(harness.replica, what, found.index - 1, harness.context()),
            0.01,
        )


@simulated
async def test_reader_of_a_range_waits_for_every_writer_in_it(harness: TwoPhaseHarness) -> None:
    """One that comes while it waits has a vote above its index, and is no reason to wait on."""
    await harness.lock(OLD, put(b"a"), put(b"b"))
    found = await harness.lock(YOUNG, put(b"c"))
    reading = asyncio.ensure_future(
        harness.local.locks.until_readable(
            harness.replica, Interval(b"a", b"z"), found.index, harness.context()
        )
    )
    await harness.decide(OLD)
    await turns()
    await harness.lock(MIDDLE, put(b"d"))
    assert not reading.done()
    await harness.decide(YOUNG)
    await asyncio.wait_for(reading, 0.01)


@simulated
async def test_reader_past_its_deadline_names_whom_it_waited_for(harness: TwoPhaseHarness) -> None:
    """The one in its way; others are not named."""
    await harness.lock(OLD, put(b"other"))
    found = await harness.lock(YOUNG, put(b"k"))
    with pytest.raises(DeadlineExpired) as error:
        await harness.local.locks.until_readable(harness.replica, b"k", found.index, harness.context(0.5))
    assert str(YOUNG) in error.value.message
    assert str(OLD) not in error.value.message


@simulated
async def test_reader_without_a_deadline_that_passed_needs_none(harness: TwoPhaseHarness) -> None:
    """What is free is read, however late."""
    await harness.lock(OLD, put(b"other"))
    await harness.local.locks.until_readable(harness.replica, b"k", 99, harness.context(-1.0))


@simulated
async def test_lowest_vote_is_that_of_the_first_writer_in_the_way_of_a_read(harness: TwoPhaseHarness) -> None:
    """Readers are in nobody's way; nobody: none."""
    wanted = Locks(reads=(b"a",), ranges=(Interval(b"k", b"l"),))
    assert harness.local.locks.lowest_vote(harness.replica, wanted) is None
    await harness.lock(MIDDLE, get(b"a"))
    await harness.lock(txn(9, 9), put(b"x"))
    assert harness.local.locks.lowest_vote(harness.replica, wanted) is None
    first = await harness.lock(YOUNG, put(b"k1"))
    await harness.lock(OLD, put(b"k2"))
    assert harness.local.locks.lowest_vote(harness.replica, wanted) == first.index


@pytest.mark.parametrize(("rounds", "quiet"), [(0, False), (1, True)])
@simulated
async def test_collector_waits_only_so_many_times_for_writers(
    harness: TwoPhaseHarness, rounds: int, quiet: bool
) -> None:
    """Then it leaves the field to transactions that lock; readers are in nobody's way."""
    await harness.lock(OLD, put(b"k"))
    await harness.lock(YOUNG, get(b"j"))
    wanted = locks_of(part(get(b"k"), get(b"j")))
    waiting = asyncio.ensure_future(
        harness.local.locks.until_quiet(harness.replica, wanted, rounds, harness.context())
    )
    await turns()
    await harness.decide(OLD)
    assert await waiting is quiet


@simulated
async def test_collector_past_its_deadline_says_that_it_is_locked(harness: TwoPhaseHarness) -> None:
    """It does not wait for its other rounds."""
    await harness.lock(OLD, put(b"k"))
    begun = harness.loop.time()
    assert not await harness.local.locks.until_quiet(
        harness.replica, Locks(reads=(b"k",)), 3, harness.context(0.5)
    )
    assert harness.loop.time() == pytest.approx(begun + 0.5)

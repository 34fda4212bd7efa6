"""Transactions from the request to the answer, on one node that leads two shards; and what is left when nobody ends them."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import kv_pb2, replication_pb2, two_phase_commit_pb2
from kvnode import limits
from kvnode.errors import Conflict, InvalidRequest, KvnodeError, NotLeader, Overloaded, StaleShardMap
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.routing import session
from kvnode.routing.leader_client import LeaderClient
from kvnode.transactions.pushes import AT_ONCE_PER_ANCHOR_MAX, REQUEST_TIMEOUT
from kvnode.types import Txn
from tests.support.state_machine import Compare, get, named, part, put, ranged, request, txn
from tests.support.two_phase_harness import PUSH_AFTER, TwoPhaseHarness, simulated, turns

ONE = txn(1, 10)
TWO = txn(2, 20)
CLIENT = bytes(16)
PREPARED = two_phase_commit_pb2.TRANSACTION_STATE_PREPARED
COMMITTED = two_phase_commit_pb2.TRANSACTION_STATE_COMMITTED
ABORTED = two_phase_commit_pb2.TRANSACTION_STATE_ABORTED


def run_txn(
    harness: TwoPhaseHarness, *then: Any, seconds: float = 5.0, **fields: Any
) -> asyncio.Task[kv_pb2.TxnResponse]:
    """A transaction begins."""
    one = kv_pb2.TxnRequest(then=then, **fields)
    return asyncio.ensure_future(harness.two_phase.router.txn(one, harness.context(seconds)))


def value(harness: TwoPhaseHarness, key: bytes) -> bytes | None:
    """What the key's shard has applied."""
    version = harness.replicas[harness.map.shard_of(key)].machine.version(key)
    return version.value if version else None


def is_quiet(harness: TwoPhaseHarness) -> bool:
    """Whether nothing is locked, and no decision waits to be applied."""
    all_ = [replica.machine.transactions for replica in harness.replicas.values()]
    return not any(one.prepared or one.spreading for one in all_)


# ---- with two-phase commit ------------------------------------------------------------------------------------------


@simulated
async def test_transaction_over_two_shards_is_answered_at_its_decision_and_applied_by_both(
    harness: TwoPhaseHarness,
) -> None:
    """In the background it is resolved and forgotten; each key has its vote's index as revision."""
    a = harness.key(0)
    b = harness.key(1)
    response = await run_txn(harness, put(a, b"1"), get(b), put(b, b"2"))
    assert (response.succeeded, response.results[1].get.found) == (True, False)
    await asyncio.sleep(0.5)
    assert (value(harness, a), value(harness, b), is_quiet(harness)) == (b"1", b"2", True)
    revisions = [response.results[0].put.revision, response.results[2].put.revision]
    assert revisions == [harness.replicas[n].machine.version(key).revision for n, key in enumerate((a, b))]  # type: ignore[union-attr]
    start, _, name = response.transaction_id.partition(".")
    assert harness.state(Txn(int(start), bytes.fromhex(name))) is State.COMMITTED


@simulated
async def test_transaction_whose_comparison_fails_in_one_shard_takes_the_other_branch_in_both(
    harness: TwoPhaseHarness,
) -> None:
    """All comparisons of all shards must hold."""
    a = harness.key(0)
    b = harness.key(1)
    compare = [Compare(key=a, exists=False), Compare(key=b, exists=True)]
    response = await run_txn(
        harness, put(a, b"then"), compare=compare, otherwise=[put(a, b"else"), put(b, b"else")]
    )
    await asyncio.sleep(0.5)
    assert (response.succeeded, value(harness, a), value(harness, b)) == (False, b"else", b"else")


@simulated
async def test_token_of_a_transaction_covers_every_shard_and_the_callers_own(
    harness: TwoPhaseHarness,
) -> None:
    """The last one served covers all: what the session saw before, each vote, and the decision; each shard once."""
    a = harness.key(0)
    b = harness.key(1)
    before = kv_pb2.SessionToken(positions=[kv_pb2.SessionPosition(shard=1, revision=77)]).SerializeToString()
    response = await run_txn(harness, put(a), put(b), session=before)
    token = session.decode(response.served[-1].session)
    assert sorted(position.shard for position in token.positions) == [0, 1]
    own = session.position(token, 0)
    assert own is not None
    assert own.revision > response.results[0].put.revision
    assert session.position(token, 1).revision == 77  # type: ignore[union-attr]
    assert sorted(served.shard for served in response.served) == [0, 1]


@simulated
async def test_retry_of_a_transaction_is_answered_as_the_first(harness: TwoPhaseHarness) -> None:
    """Under another name at the anchor, whose entry remembers the client's request; it changes nothing."""
    a = harness.key(0)
    b = harness.key(1)
    name = request(CLIENT, 1, started=1 << 16)
    first = await run_txn(harness, put(a), get(b), put(b), request=name)
    await asyncio.sleep(0.5)
    await run_txn(harness, put(a, b"since"), put(b, b"since"))
    again = await run_txn(harness, put(a), get(b), put(b), request=name)
    assert (again.results, again.transaction_id) == (first.results, first.transaction_id)
    await asyncio.sleep(0.5)
    assert (value(harness, a), value(harness, b), is_quiet(harness)) == (b"since", b"since", True)


@simulated
async def test_transactions_of_the_same_keys_end_one_after_the_other(harness: TwoPhaseHarness) -> None:
    """Each reads what the one before it wrote: none is lost."""
    a = harness.key(0)
    b = harness.key(1)
    tasks = [
        run_txn(harness, get(a), get(b), put(a, b"%d" % n), put(b, b"%d" % n), seconds=30.0) for n in range(6)
    ]
    responses = [await task for task in tasks]
    reads = [(one.results[0].get.value, one.results[1].get.value) for one in responses]
    assert all(first == second for first, second in reads)
    assert sorted(first for first, _ in reads) == sorted(
        {b"", *(b"%d" % n for n in range(6))} - {value(harness, a)}
    )


@simulated
async def test_transaction_that_cannot_vote_in_time_leaves_no_locks(harness: TwoPhaseHarness) -> None:
    """An older one holds a key for ever: it is aborted, and tried again, until its client's time is over."""
    a = harness.key(0)
    b = harness.key(1)
    await harness.prepare(Txn(1, b"old"), part(put(b)), shard=1)
    with pytest.raises(Conflict) as lost:
        await run_txn(harness, put(a), put(b), seconds=2.5)
    assert "aborted" in lost.value.message
    await asyncio.sleep(1.0)
    assert (bool(harness.replica.machine.transactions.prepared), value(harness, a)) == (False, None)
    assert list(harness.replicas[1].machine.transactions.prepared) == [Txn(1, b"old")]


@simulated
async def test_transaction_whose_caller_goes_away_leaves_no_locks(harness: TwoPhaseHarness) -> None:
    """Cancelled while it waits for a vote."""
    a = harness.key(0)
    b = harness.key(1)
    await harness.prepare(Txn(1, b"old"), part(put(b)), shard=1)
    going = run_txn(harness, put(a), put(b))
    await asyncio.sleep(0.1)
    assert harness.replica.machine.transactions.prepared
    going.cancel()
    await asyncio.sleep(1.0)
    assert not harness.replica.machine.transactions.prepared


@simulated
async def test_transaction_that_reads_too_much_is_refused_for_good(harness: TwoPhaseHarness) -> None:
    """By the shard that would answer it, or by the coordinator for all together; no other attempt would mend it."""
    a = harness.key(0)
    b = harness.key(1)
    await run_txn(harness, put(a, bytes(400)), put(b, bytes(400)))
    await asyncio.sleep(0.5)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "TRANSACTION_RESULTS_SIZE_BYTES_MAX", 200)
        with pytest.raises(InvalidRequest):
            await run_txn(harness, get(a), put(b))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "TRANSACTION_RESPONSE_SIZE_BYTES_MAX", 700)
        with pytest.raises(InvalidRequest):
            await run_txn(harness, get(a), get(b), put(b, b"x"))
        with pytest.raises(InvalidRequest):
            await run_txn(harness, get(a), get(b))
    await asyncio.sleep(1.0)
    assert (value(harness, b), is_quiet(harness)) == (bytes(400), True)


@simulated
async def test_transaction_below_a_shards_horizon_starts_again_above_it(harness: TwoPhaseHarness) -> None:
    """Its coordinator's clock is behind: it learns where to start, once."""
    a = harness.key(0)
    b = harness.key(1)
    ahead = Txn(harness._clock() + (1 << 30), b"ahead")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "TRANSACTIONS_ENDED_PER_SHARD_MAX", 0)
        await harness.decide(ahead, commit=False, shard=1)
    response = await run_txn(harness, put(a), put(b))
    assert int(response.transaction_id.partition(".")[0]) > ahead.start
    await run_txn(harness, put(a), put(b))


# ---- read-only ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("shards", [1, 2])
@simulated
async def test_read_only_transaction_writes_no_log(harness: TwoPhaseHarness, shards: int) -> None:
    """In one shard or over several: no entry, no lock."""
    keys = [harness.key(shard) for shard in range(shards)]
    await run_txn(harness, *map(put, keys))
    await asyncio.sleep(0.5)
    last = [replica.raft.log.last_index for replica in harness.replicas.values()]
    response = await run_txn(harness, *map(get, keys), compare=[Compare(key=keys[-1], exists=True)])
    assert (response.succeeded, [one.get.value for one in response.results]) == (True, [b"t"] * shards)
    assert [replica.raft.log.last_index for replica in harness.replicas.values()] == last


@pytest.mark.parametrize("shards", [1, 2])
@simulated
async def test_read_only_transaction_waits_for_the_end_of_one_that_writes(
    harness: TwoPhaseHarness, shards: int
) -> None:
    """It may be committed in another shard already."""
    keys = [harness.key(shard) for shard in range(shards)]
    await harness.lock(ONE, put(keys[0], b"new"))
    reading = run_txn(harness, *map(get, keys))
    await asyncio.sleep(0.5)
    assert not reading.done()
    await harness.decide(ONE)
    assert (await reading).results[0].get.value == b"new"


@simulated
async def test_read_only_transaction_whose_leader_is_deposed_meanwhile_asks_the_next_one(
    harness: TwoPhaseHarness,
) -> None:
    """As a strong read does."""
    harness.answers_rounds = False
    reading = run_txn(harness, get(harness.key(0)))
    await asyncio.sleep(0)
    assert harness.replica.raft.reads
    harness.follow("2")
    assert (await reading).served[0].node == "1"


@simulated
async def test_read_only_transaction_of_one_shard_sees_one_state(harness: TwoPhaseHarness) -> None:
    """Its vote came after the read's index, and another write after that: both or neither."""
    a = harness.key(0, b"a")
    b = harness.key(0, b"b")
    harness.answers_rounds = False
    reading = run_txn(harness, get(a), get(b))
    await turns()
    await harness.lock(ONE, put(a, b"first"))
    await harness.propose(put=replication_pb2.PutCommand(key=b, value=b"second"))
    harness.answers_rounds = True
    await asyncio.sleep(0.5)
    assert not reading.done()
    await harness.decide(ONE)
    assert [one.get.value for one in (await reading).results] == [b"first", b"second"]


@simulated
async def test_read_only_transaction_of_keys_that_change_all_the_time_takes_locks(
    harness: TwoPhaseHarness,
) -> None:
    """After some collections that differ: it ends, with one state of both shards."""
    a = harness.key(0)
    b = harness.key(1)
    stopped = False

    async def write_on() -> None:
        number = 0
        while not stopped:
            number += 1
            await run_txn(harness, put(a, b"%d" % number), put(b, b"%d" % number))

    writing = asyncio.ensure_future(write_on())
    for _ in range(10):
        response = await run_txn(harness, get(a), get(b))
        assert response.results[0].get.value == response.results[1].get.value
    stopped = True
    await writing


# ---- participants ---------------------------------------------------------------------------------------------------


def prepare_request(one: Txn, work: Any, shard: int = 0) -> two_phase_commit_pb2.PrepareRequest:
    """A coordinator's request."""
    return two_phase_commit_pb2.PrepareRequest(
        transaction=named(one), shard=shard, anchor=0, participants=[0, 1], part=work
    )


@simulated
async def test_vote_that_stands_is_answered_again_by_a_full_shard(harness: TwoPhaseHarness) -> None:
    """Its first answer was lost: what stands is the answer; only new ones are refused."""
    participants = harness.two_phase.participants
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "TRANSACTIONS_PREPARED_PER_SHARD_MAX", 1)
        first = await participants.serve(prepare_request(ONE, part(put(b"a"))))
        with pytest.raises(Overloaded):
            await participants.serve(prepare_request(TWO, part(put(b"b"))))
        again = await participants.serve(prepare_request(ONE, part(put(b"a"))))
    assert (again.state, again.index) == (first.state, first.index) == (PREPARED, first.index)


@simulated
async def test_request_for_a_shard_that_is_not_led_here_names_who_leads(harness: TwoPhaseHarness) -> None:
    """Or that it is not held here at all."""
    harness.follow("2")
    participants = harness.two_phase.participants
    with pytest.raises(NotLeader) as error:
        await participants.serve(prepare_request(ONE, part(put(b"a"))))
    assert error.value.metadata["leader_name"] == "2"
    with pytest.raises(StaleShardMap):
        await participants.serve(prepare_request(ONE, part(put(b"a")), shard=9))


@simulated
async def test_status_asked_for_says_what_the_anchor_knows_and_decides_only_with_a_push(
    harness: TwoPhaseHarness,
) -> None:
    """A push where nothing is known leaves a tombstone; one where it is decided changes nothing."""
    participants = harness.two_phase.participants

    async def status(one: Txn, push: bool = False) -> State:
        asked = two_phase_commit_pb2.TransactionStatusRequest(transaction=named(one), anchor=0, push=push)
        name = two_phase_commit_pb2.TransactionState.Name((await participants.serve(asked)).state)
        return State(name.removeprefix("TRANSACTION_STATE_"))

    assert await status(ONE) is State.INIT
    await harness.lock(ONE, put(b"a"))
    assert (await status(ONE), await status(ONE, push=True)) == (State.PREPARED, State.ABORTED)
    await harness.lock(TWO, put(b"a"))
    await harness.decide(TWO)
    assert (await status(TWO, push=True), await status(txn(3), push=True)) == (State.COMMITTED, State.ABORTED)
    assert harness.state(txn(3)) is State.ABORTED


@simulated
async def test_collection_of_keys_that_are_always_locked_is_a_conflict(harness: TwoPhaseHarness) -> None:
    """The transaction then takes locks itself."""
    await harness.lock(ONE, put(b"k"))
    collect = two_phase_commit_pb2.CollectRequest(shard=0, part=part(get(b"k"), ranged(b"k")))
    with pytest.raises(Conflict):
        await harness.two_phase.participants.collect(collect)
    assert harness.loop.time() <= PUSH_AFTER + 0.1


# ---- recovery -------------------------------------------------------------------------------------------------------


@simulated
async def test_transaction_whose_coordinator_died_before_the_decision_is_aborted(
    harness: TwoPhaseHarness,
) -> None:
    """After the push time-out, from whichever shard: the locks go everywhere."""
    a = harness.key(0)
    b = harness.key(1)
    await harness.prepare(ONE, part(put(a)), shard=0)
    await harness.prepare(ONE, part(put(b)), shard=1)
    harness.recovers = True
    await asyncio.sleep(PUSH_AFTER * 0.9)
    assert not is_quiet(harness)
    await asyncio.sleep(PUSH_AFTER)
    assert (is_quiet(harness), harness.state(ONE, 0), harness.state(ONE, 1)) == (
        True,
        State.ABORTED,
        State.ABORTED,
    )


@simulated
async def test_transaction_whose_coordinator_died_after_the_decision_is_committed(
    harness: TwoPhaseHarness,
) -> None:
    """Its anchor spreads the decision, and forgets it when all have applied it."""
    a = harness.key(0)
    b = harness.key(1)
    await harness.prepare(ONE, part(put(a)), shard=0)
    await harness.prepare(ONE, part(put(b)), shard=1)
    await harness.decide(ONE)
    harness.recovers = True
    await asyncio.sleep(PUSH_AFTER * 2)
    assert (is_quiet(harness), value(harness, a), value(harness, b)) == (True, b"t", b"t")


@simulated
async def test_strong_write_blocked_by_a_dead_coordinators_lock_goes_on(harness: TwoPhaseHarness) -> None:
    """It waits little longer than the push time-out."""
    key = harness.key(1)
    await harness.prepare(ONE, part(put(key)), shard=1)
    harness.recovers = True
    begun = harness.loop.time()
    write = kv_pb2.PutRequest(key=key, value=b"v", consistency=kv_pb2.CONSISTENCY_STRONG)
    await harness.router.put(write, harness.context())
    assert PUSH_AFTER * 0.9 <= harness.loop.time() - begun <= PUSH_AFTER * 1.5


@simulated
async def test_transaction_ended_by_an_operator_ends_wherever_it_is_under_way(
    harness: TwoPhaseHarness,
) -> None:
    """And says how."""
    for shard in (0, 1):
        await harness.prepare(ONE, part(put(harness.key(shard))), shard=shard)
        await harness.prepare(TWO, part(put(harness.key(shard, b"2"))), shard=shard)
    await harness.decide(TWO)
    assert [await harness.two_phase.pushes.end(one, 0) for one in (ONE, TWO)] == [False, True]
    assert [harness.state(one, 1) for one in (ONE, TWO)] == [State.ABORTED, State.COMMITTED]


async def abandon_many(harness: TwoPhaseHarness) -> list[Txn]:
    """Prepare more transactions in shard 1 than a node pushes at once, and push them all."""
    abandoned = [txn(number, 10 + number) for number in range(1, AT_ONCE_PER_ANCHOR_MAX + 4)]
    for number, one in enumerate(abandoned):
        await harness.prepare(one, part(put(harness.key(1, b"%d" % number))), shard=1)
    for one in abandoned:
        harness.two_phase.pushes.push(1, one)
    return abandoned


@simulated
async def test_pushes_beyond_the_limit_follow_when_others_end(harness: TwoPhaseHarness) -> None:
    """They wait in a backlog and need no further step."""
    abandoned = await abandon_many(harness)
    assert len(harness.two_phase.pushes._tasks) == AT_ONCE_PER_ANCHOR_MAX
    await asyncio.sleep(0.5)
    assert {harness.state(one, 1) for one in abandoned} == {State.ABORTED}


@simulated
async def test_backlog_of_a_shard_that_has_moved_away_is_dropped(harness: TwoPhaseHarness) -> None:
    """The pushes in flight end after the node has given the shard up."""
    await abandon_many(harness)
    harness.driver.forget(1)
    del harness.replicas[1]
    await asyncio.sleep(2 * REQUEST_TIMEOUT)
    assert not harness.loop.unhandled  # type: ignore[attr-defined]
    assert not any(harness.two_phase.pushes._backlog.values())


@pytest.mark.interpreted
@pytest.mark.parametrize("role", ["coordinator", "push"])
@simulated
async def test_defect_in_a_background_task_stops_the_node(
    harness: TwoPhaseHarness, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    """No caller awaits these tasks, so an unexpected exception would otherwise go unnoticed."""
    await harness.prepare(ONE, part(put(harness.key(1, b"abandoned"))), shard=1)
    fatal: list[BaseException] = []
    defect = ZeroDivisionError()

    async def ask(*arguments: object) -> None:
        raise defect

    monkeypatch.setattr(harness.driver, "fatal", fatal.append)
    monkeypatch.setattr(LeaderClient, "ask", ask)
    if role == "push":
        harness.two_phase.pushes.push(1, ONE)
    else:
        with pytest.raises(KvnodeError):
            await run_txn(harness, put(harness.key(0)), put(harness.key(1)), seconds=0.1)
    await turns()
    assert set(fatal) == {defect}


@simulated
async def test_transaction_beyond_the_coordinators_limit_is_refused(
    harness: TwoPhaseHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The refusal is definite, and the node accepts transactions again when the earlier one has ended."""
    monkeypatch.setattr(limits, "TRANSACTIONS_COORDINATED_MAX", 1)
    a = harness.key(0)
    b = harness.key(1)
    first, second = (run_txn(harness, put(a, data), put(b, data)) for data in (b"1", b"2"))
    with pytest.raises(Overloaded, match="transactions are in progress"):
        await second
    await first
    await asyncio.sleep(0.5)
    assert (value(harness, a), value(harness, b)) == (b"1", b"1")
    assert (await run_txn(harness, put(a), put(b))).succeeded

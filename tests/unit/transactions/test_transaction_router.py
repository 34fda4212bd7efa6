"""End-to-end tests of transactions and their recovery, on one node that leads two shards."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import kv_pb2, replication_pb2, two_phase_commit_pb2
from kvnode import limits, rules
from kvnode.errors import DeadlineExpired, InvalidRequest, NotLeader, Overloaded, StaleShardMap
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.routing import session
from kvnode.routing.leader_client import ATTEMPT_TIMEOUT
from kvnode.transactions.pushes import IN_FLIGHT_PER_ANCHOR_MAX, REQUEST_TIMEOUT
from kvnode.types import Txn
from tests.support.state_machine import Compare, get, part, put, ranged, request, txn, txn_to_proto
from tests.support.two_phase_harness import PUSH_AFTER, TwoPhaseHarness, simulated, yield_to_loop

ONE = txn(1, 10)
TWO = txn(2, 20)
CLIENT = bytes(16)
PREPARED = two_phase_commit_pb2.TRANSACTION_STATE_PREPARED
COMMITTED = two_phase_commit_pb2.TRANSACTION_STATE_COMMITTED
ABORTED = two_phase_commit_pb2.TRANSACTION_STATE_ABORTED


def run_txn(
    harness: TwoPhaseHarness, *then: Any, seconds: float = 5.0, **fields: Any
) -> asyncio.Task[kv_pb2.TxnResponse]:
    """Start a transaction."""
    message = kv_pb2.TxnRequest(then=then, **fields)
    return asyncio.ensure_future(harness.serve(message, harness.context(seconds)))


def value(harness: TwoPhaseHarness, key: bytes) -> bytes | None:
    """Return the applied value of `key`, or None if it does not exist."""
    version = harness.replicas[harness.map.shard_of(key)].machine.rows.version(key)
    return version.value if version else None


def all_resolved(harness: TwoPhaseHarness) -> bool:
    """Return True if no shard has a prepared transaction or a decision left to distribute."""
    tables = [replica.machine.transactions for replica in harness.replicas.values()]
    return not any(each.prepared or each.unresolved_commits for each in tables)


# ---- two-phase commit ----


@simulated
async def test_cross_shard_transaction_returns_after_its_votes_and_is_applied_by_both_shards(
    harness: TwoPhaseHarness,
) -> None:
    """Each key's revision is the index of the prepare entry in its shard."""
    a = harness.key(0)
    b = harness.key(1)
    response = await run_txn(harness, put(a, b"1"), get(b), put(b, b"2"))
    assert (response.succeeded, response.results[1].get.found) == (True, False)
    assert (value(harness, a), value(harness, b)) == (None, None)
    await asyncio.sleep(0.5)
    assert (value(harness, a), value(harness, b), all_resolved(harness)) == (b"1", b"2", True)
    revisions = [response.results[0].put.revision, response.results[2].put.revision]
    assert revisions == [
        harness.replicas[n].machine.rows.version(key).revision for n, key in enumerate((a, b))
    ]  # type: ignore[union-attr]
    start, _, name = response.transaction_id.partition(".")
    assert harness.state(Txn(int(start), bytes.fromhex(name))) is State.COMMITTED


@simulated
async def test_comparison_that_fails_in_one_shard_selects_the_else_branch_in_both(
    harness: TwoPhaseHarness,
) -> None:
    a = harness.key(0)
    b = harness.key(1)
    compare = [Compare(key=a, exists=False), Compare(key=b, exists=True)]
    response = await run_txn(
        harness, put(a, b"then"), compare=compare, otherwise=[put(a, b"else"), put(b, b"else")]
    )
    await asyncio.sleep(0.5)
    assert (response.succeeded, value(harness, a), value(harness, b)) == (False, b"else", b"else")


@simulated
async def test_transaction_token_covers_every_shard_and_the_callers_token(
    harness: TwoPhaseHarness,
) -> None:
    """The last token in the response covers the earlier session and each vote."""
    a = harness.key(0)
    b = harness.key(1)
    before = kv_pb2.SessionToken(positions=[kv_pb2.SessionPosition(shard=1, revision=77)]).SerializeToString()
    response = await run_txn(harness, put(a), put(b), session=before)
    token = session.decode(response.served[-1].session)
    assert sorted(position.shard for position in token.positions) == [0, 1]
    own = session.position(token, 0)
    assert own is not None
    assert own.revision == response.results[0].put.revision
    assert session.position(token, 1).revision == 77  # type: ignore[union-attr]
    assert sorted(served.shard for served in response.served) == [0, 1]


@simulated
async def test_retried_transaction_returns_the_first_result(harness: TwoPhaseHarness) -> None:
    """The retry has a new transaction id, but the anchor recognizes its request id."""
    a = harness.key(0)
    b = harness.key(1)
    name = request(CLIENT, 1, started=1 << 16)
    first = await run_txn(harness, put(a), get(b), put(b), request=name)
    await asyncio.sleep(0.5)
    await run_txn(harness, put(a, b"since"), put(b, b"since"))
    again = await run_txn(harness, put(a), get(b), put(b), request=name)
    assert (again.results, again.transaction_id) == (first.results, first.transaction_id)
    await asyncio.sleep(0.5)
    assert (value(harness, a), value(harness, b), all_resolved(harness)) == (b"since", b"since", True)


@simulated
async def test_conflicting_transactions_are_serialized(harness: TwoPhaseHarness) -> None:
    """Each transaction reads what the previous one wrote."""
    a = harness.key(0)
    b = harness.key(1)
    tasks = [
        run_txn(harness, get(a), get(b), put(a, b"%d" % n), put(b, b"%d" % n), seconds=30.0) for n in range(6)
    ]
    responses = [await task for task in tasks]
    await asyncio.sleep(0.5)
    reads = [(each.results[0].get.value, each.results[1].get.value) for each in responses]
    assert all(first == second for first, second in reads)
    assert sorted(first for first, _ in reads) == sorted(
        {b"", *(b"%d" % n for n in range(6))} - {value(harness, a)}
    )


@pytest.mark.parametrize("count", [2, 6])
@simulated
async def test_transactions_that_wait_for_the_anchor_commit_oldest_first_without_aborts(
    harness: TwoPhaseHarness, count: int
) -> None:
    """The anchor's prepare must keep the coordinator's claim. Otherwise the next waiter would take it."""
    a = harness.key(0)
    b = harness.key(1)
    await harness.lock(ONE, put(a))
    tasks = []
    for _ in range(count):
        tasks.append(run_txn(harness, put(a), put(b), seconds=30.0))
        await asyncio.sleep(0.002)
    await harness.decide(ONE, commit=False)
    revisions = [(await task).results[0].put.revision for task in tasks]
    assert revisions == sorted(revisions)
    await asyncio.sleep(0.5)
    transactions = harness.replicas[1].machine.transactions
    assert len(transactions.ended) + len(transactions.early_commits) == count


@simulated
async def test_prepare_that_finds_a_lock_despite_its_claim_waits_for_it(harness: TwoPhaseHarness) -> None:
    """The other prepare has no claim, like one that an earlier leader has proposed."""
    a = harness.key(0)
    other = asyncio.ensure_future(harness.lock(ONE, put(a)))
    task = run_txn(harness, put(a), put(harness.key(1)))
    await other
    await asyncio.sleep(0.02)
    assert harness.local.locks.waiting(0) == 1
    await harness.decide(ONE, commit=False)
    assert (await task).succeeded


@simulated
async def test_transaction_that_cannot_prepare_in_time_leaves_no_locks(harness: TwoPhaseHarness) -> None:
    """An older transaction never releases its lock, so every attempt is aborted until the deadline."""
    a = harness.key(0)
    b = harness.key(1)
    await harness.prepare(Txn(1, b"old"), part(put(b)), shard=1)
    with pytest.raises(DeadlineExpired) as lost:
        await run_txn(harness, put(a), put(b), seconds=2.5)
    assert "aborted" in lost.value.message
    await asyncio.sleep(1.0)
    assert (bool(harness.replica.machine.transactions.prepared), value(harness, a)) == (False, None)
    assert list(harness.replicas[1].machine.transactions.prepared) == [Txn(1, b"old")]


@simulated
async def test_cancelled_transaction_leaves_no_locks(harness: TwoPhaseHarness) -> None:
    a = harness.key(0)
    b = harness.key(1)
    await harness.prepare(Txn(1, b"old"), part(put(b)), shard=1)
    running = run_txn(harness, put(a), put(b))
    await asyncio.sleep(0.1)
    assert harness.replica.machine.transactions.prepared
    running.cancel()
    await asyncio.sleep(1.0)
    assert not harness.replica.machine.transactions.prepared


@simulated
async def test_transaction_with_oversized_results_is_rejected_without_retry(harness: TwoPhaseHarness) -> None:
    """A participant enforces the limit per shard, and the coordinator enforces the total."""
    a = harness.key(0)
    b = harness.key(1)
    await run_txn(harness, put(a, bytes(400)), put(b, bytes(400)))
    await asyncio.sleep(0.5)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rules, "TRANSACTION_RESULTS_SIZE_BYTES_MAX", 200)
        with pytest.raises(InvalidRequest):
            await run_txn(harness, get(a), put(b))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "TRANSACTION_RESPONSE_SIZE_BYTES_MAX", 700)
        with pytest.raises(InvalidRequest):
            await run_txn(harness, get(a), get(b), put(b, b"x"))
        with pytest.raises(InvalidRequest):
            await run_txn(harness, get(a), get(b))
    await asyncio.sleep(1.0)
    assert (value(harness, b), all_resolved(harness)) == (bytes(400), True)


@simulated
async def test_transaction_below_a_shards_gc_threshold_restarts_above_it(harness: TwoPhaseHarness) -> None:
    """The coordinator's clock lags, so it takes its new start time from the shard."""
    a = harness.key(0)
    b = harness.key(1)
    ahead = Txn(harness._clock() + (1 << 30), b"ahead")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rules, "TRANSACTION_OUTCOMES_PER_SHARD_MAX", 0)
        await harness.decide(ahead, commit=False, shard=1)
    response = await run_txn(harness, put(a), put(b))
    assert int(response.transaction_id.partition(".")[0]) > ahead.start
    await run_txn(harness, put(a), put(b))


@pytest.mark.parametrize("shards", [1, 2])
@simulated
async def test_response_gets_text_fields_for_reads_of_the_executed_branch(
    harness: TwoPhaseHarness, shards: int
) -> None:
    key = harness.key(0, b"g")
    other = harness.key(shards - 1, b"p")
    await run_txn(harness, put(key, b"v"), put(other, b"\xff"))
    response = await run_txn(
        harness,
        put(key),
        compare=[Compare(key=key, exists=False)],
        otherwise=[get(key), ranged(other), put(key)],
        text=True,
    )
    found, page, written = response.results
    assert (found.get.key_text, found.get.value_text) == (key.decode(), "v")
    assert [(item.key_text, item.value_text) for item in page.range.items] == [(other.decode(), "\ufffd")]
    assert written.put.revision


# ---- read-only ----


@pytest.mark.parametrize("shards", [1, 2])
@simulated
async def test_read_only_transaction_writes_no_log_entry(harness: TwoPhaseHarness, shards: int) -> None:
    keys = [harness.key(shard) for shard in range(shards)]
    await run_txn(harness, *map(put, keys))
    await asyncio.sleep(0.5)
    last = [replica.raft.log.last_index for replica in harness.replicas.values()]
    response = await run_txn(harness, *map(get, keys), compare=[Compare(key=keys[-1], exists=True)])
    assert (response.succeeded, [each.get.value for each in response.results]) == (True, [b"t"] * shards)
    assert [replica.raft.log.last_index for replica in harness.replicas.values()] == last


@pytest.mark.parametrize("shards", [1, 2])
@simulated
async def test_read_only_transaction_waits_for_a_prepared_writer(
    harness: TwoPhaseHarness, shards: int
) -> None:
    """The writer may already be committed in another shard."""
    keys = [harness.key(shard) for shard in range(shards)]
    await harness.lock(ONE, put(keys[0], b"new"))
    reading = run_txn(harness, *map(get, keys))
    await asyncio.sleep(0.5)
    assert not reading.done()
    await harness.decide(ONE)
    assert (await reading).results[0].get.value == b"new"


@simulated
async def test_read_only_transaction_retries_with_the_new_leader_after_a_leader_change(
    harness: TwoPhaseHarness,
) -> None:
    harness.answers_rounds = False
    reading = run_txn(harness, get(harness.key(0)))
    await asyncio.sleep(0)
    assert harness.replica.raft.reads
    harness.follow("2")
    assert (await reading).served[0].node == "1"


@simulated
async def test_read_only_transaction_of_one_shard_sees_a_consistent_snapshot(
    harness: TwoPhaseHarness,
) -> None:
    """A prepare follows the read index, and a put follows the prepare. The read must see both or neither."""
    a = harness.key(0, b"a")
    b = harness.key(0, b"b")
    harness.answers_rounds = False
    reading = run_txn(harness, get(a), get(b))
    await yield_to_loop()
    await harness.lock(ONE, put(a, b"first"))
    await harness.propose(put=replication_pb2.PutCommand(key=b, value=b"second"))
    harness.answers_rounds = True
    await asyncio.sleep(0.5)
    assert not reading.done()
    await harness.decide(ONE)
    assert [each.get.value for each in (await reading).results] == [b"first", b"second"]


@simulated
async def test_read_only_transaction_stays_consistent_under_continuous_writes(
    harness: TwoPhaseHarness,
) -> None:
    """Two keys in different shards are always written together, so every read must find them equal."""
    a = harness.key(0)
    b = harness.key(1)
    stopped = False

    async def keep_writing() -> None:
        number = 0
        while not stopped:
            number += 1
            await run_txn(harness, put(a, b"%d" % number), put(b, b"%d" % number))

    writing = asyncio.ensure_future(keep_writing())
    for _ in range(10):
        response = await run_txn(harness, get(a), get(b))
        assert response.results[0].get.value == response.results[1].get.value
    stopped = True
    await writing


# ---- participants ----


def prepare_request(each: Txn, work: Any, shard: int = 0) -> two_phase_commit_pb2.PrepareRequest:
    return two_phase_commit_pb2.PrepareRequest(
        transaction=txn_to_proto(each), shard=shard, anchor=0, participants=[0, 1], part=work
    )


@simulated
async def test_full_shard_repeats_an_existing_vote(harness: TwoPhaseHarness) -> None:
    """The limit applies only to new transactions, because the first response may have been lost."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rules, "TRANSACTIONS_PREPARED_PER_SHARD_MAX", 1)
        first = await harness.participate(prepare_request(ONE, part(put(b"a"))))
        with pytest.raises(DeadlineExpired, match="too many other transactions"):
            await harness.participate(prepare_request(TWO, part(put(b"b"))))
        again = await harness.participate(prepare_request(ONE, part(put(b"a"))))
    assert (again.state, again.index) == (first.state, first.index) == (PREPARED, first.index)


@simulated
async def test_prepare_on_a_non_leader_names_the_leader(harness: TwoPhaseHarness) -> None:
    """A node that does not host the shard raises `StaleShardMap` instead."""
    harness.follow("2")
    with pytest.raises(NotLeader) as error:
        await harness.participate(prepare_request(ONE, part(put(b"a"))))
    assert error.value.metadata["leader_name"] == "2"
    with pytest.raises(StaleShardMap):
        await harness.participate(prepare_request(ONE, part(put(b"a")), shard=9))


@simulated
async def test_status_request_aborts_only_with_push_and_only_without_a_vote(
    harness: TwoPhaseHarness,
) -> None:
    """A push aborts an unknown transaction, and changes neither a vote nor a decision."""

    async def status(each: Txn, push: bool = False) -> State:
        asked = two_phase_commit_pb2.TransactionStatusRequest(
            transaction=txn_to_proto(each), shard=0, push=push
        )
        name = two_phase_commit_pb2.TransactionState.Name((await harness.participate(asked)).state)
        return State(name.removeprefix("TRANSACTION_STATE_"))

    assert await status(ONE) is State.INIT
    await harness.lock(ONE, put(b"a"))
    assert (await status(ONE), await status(ONE, push=True)) == (State.PREPARED, State.PREPARED)
    await harness.lock(TWO, put(b"b"))
    await harness.decide(TWO)
    assert (await status(TWO, push=True), await status(txn(3), push=True)) == (State.COMMITTED, State.ABORTED)
    assert harness.state(txn(3)) is State.ABORTED


@simulated
async def test_lock_free_read_of_a_key_that_stays_locked_names_the_holder(harness: TwoPhaseHarness) -> None:
    await harness.lock(ONE, put(b"k"))
    collect = two_phase_commit_pb2.CollectRequest(shard=0, part=part(get(b"k"), ranged(b"k")))
    with pytest.raises(DeadlineExpired, match=f"{ONE}"):
        await harness.participate(collect)
    assert harness.loop.time() < ATTEMPT_TIMEOUT


@simulated
async def test_follower_refers_a_lock_free_read_to_the_leader(harness: TwoPhaseHarness) -> None:
    """A node without a replica would otherwise keep asking random followers, including degraded ones."""
    harness.follow("2", 0)
    with pytest.raises(NotLeader):
        await harness.participate(two_phase_commit_pb2.CollectRequest(shard=0, part=part(get(b"k"))))


# ---- recovery ----


@pytest.mark.parametrize(
    ("voters", "outcome"), [((0,), State.ABORTED), ((1,), State.ABORTED), ((0, 1), State.COMMITTED)]
)
@simulated
async def test_transaction_whose_coordinator_died_commits_exactly_if_it_has_all_votes(
    harness: TwoPhaseHarness, voters: tuple[int, ...], outcome: State
) -> None:
    """Every shard releases its locks after the push timeout."""
    for shard in voters:
        await harness.prepare(ONE, part(put(harness.key(shard))), shard=shard)
    harness.recovers = True
    await asyncio.sleep(PUSH_AFTER * 0.9)
    assert not all_resolved(harness)
    await asyncio.sleep(PUSH_AFTER)
    assert {harness.state(ONE, shard) for shard in (0, *voters)} == {outcome}
    await asyncio.sleep(PUSH_AFTER)
    assert all_resolved(harness)


@simulated
async def test_transaction_whose_coordinator_died_after_the_decision_is_committed(
    harness: TwoPhaseHarness,
) -> None:
    """The anchor distributes the decision until all participants have applied it."""
    a = harness.key(0)
    b = harness.key(1)
    await harness.prepare(ONE, part(put(a)), shard=0)
    await harness.prepare(ONE, part(put(b)), shard=1)
    await harness.decide(ONE)
    harness.recovers = True
    await asyncio.sleep(PUSH_AFTER * 2)
    assert (all_resolved(harness), value(harness, a), value(harness, b)) == (True, b"t", b"t")


@simulated
async def test_strong_write_blocked_by_a_dead_coordinator_proceeds_after_the_push_timeout(
    harness: TwoPhaseHarness,
) -> None:
    key = harness.key(1)
    await harness.prepare(ONE, part(put(key)), shard=1)
    harness.recovers = True
    begun = harness.loop.time()
    write = kv_pb2.PutRequest(key=key, value=b"v", consistency=kv_pb2.CONSISTENCY_STRONG)
    await harness.serve(write, harness.context())
    assert PUSH_AFTER * 0.9 <= harness.loop.time() - begun <= PUSH_AFTER * 1.5


@simulated
async def test_manual_resolve_ends_the_transaction_in_every_shard(
    harness: TwoPhaseHarness,
) -> None:
    await harness.prepare(ONE, part(put(harness.key(1))), shard=1)
    for shard in (0, 1):
        await harness.prepare(TWO, part(put(harness.key(shard, b"2"))), shard=shard)
    await harness.decide(TWO)
    assert [await harness.two_phase.pushes.resolve(each, 0) for each in (ONE, TWO)] == [False, True]
    assert [harness.state(each, 1) for each in (ONE, TWO)] == [State.ABORTED, State.COMMITTED]


async def abandon_many(harness: TwoPhaseHarness) -> list[Txn]:
    """Prepare more transactions in shard 1 than a node pushes at once, and push them all."""
    abandoned = [txn(number, 10 + number) for number in range(1, IN_FLIGHT_PER_ANCHOR_MAX + 4)]
    for number, each in enumerate(abandoned):
        await harness.prepare(each, part(put(harness.key(1, b"%d" % number))), shard=1)
    for each in abandoned:
        harness.two_phase.pushes.push(1, each)
    return abandoned


@simulated
async def test_pushes_beyond_the_limit_run_when_others_end(harness: TwoPhaseHarness) -> None:
    """The extra pushes wait in a backlog and need no further call to `step`."""
    abandoned = await abandon_many(harness)
    assert len(harness.two_phase.pushes._tasks) == IN_FLIGHT_PER_ANCHOR_MAX
    await asyncio.sleep(0.5)
    assert {harness.state(each, 1) for each in abandoned} == {State.ABORTED}


@simulated
async def test_backlog_of_a_shard_that_has_moved_away_is_dropped(harness: TwoPhaseHarness) -> None:
    """The pushes in flight end after the node has removed its replica."""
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
    """No caller awaits this work, so an unexpected exception would otherwise go unnoticed."""
    await harness.prepare(ONE, part(put(harness.key(1, b"abandoned"))), shard=1)
    fatal: list[BaseException] = []
    defect = ZeroDivisionError()

    def send(node: str, request: Any, deadline: float, span: object, callback: Any) -> asyncio.Handle:
        return harness.loop.call_soon(callback, defect)

    monkeypatch.setattr(harness.driver, "fatal", fatal.append)
    monkeypatch.setattr(harness.two_phase.coordinators.leaders, "send", send)
    if role == "push":
        harness.two_phase.pushes.push(1, ONE)
    else:
        running = run_txn(harness, put(harness.key(0)), put(harness.key(1)))
        harness.loop.call_later(0.2, running.cancel)  # A real node has halted by then.
    await asyncio.sleep(0.1)
    assert set(fatal) == {defect}
    await asyncio.sleep(0.2)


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

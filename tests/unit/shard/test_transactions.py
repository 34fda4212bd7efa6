"""Tests of two-phase commit in one shard's state machine: prepare, decide, resolve and outcome records."""

from __future__ import annotations

from typing import Any

import pytest

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode import rules
from kvnode.errors import InvalidRequest, Overloaded
from kvnode.invariant import InvariantViolated
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.shard.apply_result import Decision
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.transaction_table import AlreadyResolved, Locked, TxnOutcome, Vote
from tests.support.state_machine import NOW, Compare, Machine, delete, get, part, put, ranged, txn

ONE = txn(1)
TWO = txn(2)
THREE = txn(3)
ABSENT = Compare(key=b"k", exists=False)


def states(machine: Machine, *txns: Any) -> list[State]:
    """Return the state of each transaction, and check that a reloaded replica agrees."""
    found = [machine.transactions.state_of(txn_id) for txn_id in txns or (ONE, TWO, THREE)]
    other = machine.reloaded()
    assert [other.transactions.state_of(txn_id) for txn_id in txns or (ONE, TWO, THREE)] == found
    return found


# ---- prepare ---------------------------------------------------------------------------------------------


def test_prepare_locks_both_branches_and_writes_nothing() -> None:
    machine = Machine()
    txn_part = part(put(b"a"), get(b"r"), compare=[ABSENT], otherwise=[delete(b"b")])
    vote = machine.prepare(ONE, txn_part)
    assert isinstance(vote, Vote)
    assert machine.transactions.locks.held(ONE) == Locks((b"a", b"b"), (b"k", b"r"))
    assert (machine.rows.keys, machine.rows.tombstones, states(machine, ONE)) == (0, 0, [State.PREPARED])


def test_vote_contains_results_of_both_branches() -> None:
    """Results reflect the state before the writes and use the prepare's index as the revision.

    If a local compare fails, the then branch cannot be taken and its results are empty.
    """
    machine = Machine()
    machine.put(b"r", b"read")
    vote = machine.prepare(ONE, part(put(b"a"), get(b"r"), compare=[ABSENT], otherwise=[delete(b"r")]))
    assert isinstance(vote, Vote)
    assert (vote.index, vote.matched, len(vote.then), len(vote.otherwise)) == (2, True, 2, 1)
    assert (vote.then[0].put.revision, vote.then[1].get.value) == (2, b"read")
    assert (vote.otherwise[0].delete.found, vote.otherwise[0].delete.revision) == (True, 2)
    failing = machine.prepare(
        TWO, part(put(b"x"), compare=[Compare(key=b"y", exists=True)], otherwise=[get(b"y")])
    )
    assert isinstance(failing, Vote)
    assert (failing.matched, failing.then, len(failing.otherwise)) == (False, [], 1)


@pytest.mark.parametrize("reload", [False, True])
def test_repeated_prepare_returns_same_vote(reload: bool) -> None:
    """The locks protect everything that the vote read, so other writes do not affect it."""
    machine = Machine()
    machine.put(b"r")
    txn_part = part(put(b"a"), get(b"r"), ranged(b"p"), compare=[ABSENT], otherwise=[get(b"k")])
    first = machine.prepare(ONE, txn_part)
    machine.put(b"other")
    machine.prepare(TWO, part(get(b"r")))
    machine = machine.reloaded() if reload else machine
    assert machine.prepare(ONE, txn_part) == first
    assert machine.transactions.locks.held(ONE) == Locks(
        (b"a",), (b"k", b"r"), machine.transactions.locks.held(ONE).ranges
    )


def test_prepare_with_lock_conflict_takes_no_locks() -> None:
    """The result names all conflicting lock holders."""
    machine = Machine()
    machine.prepare(ONE, part(put(b"a")))
    machine.prepare(TWO, part(get(b"b")))
    result = machine.prepare(THREE, part(get(b"free"), put(b"b"), get(b"a")))
    assert isinstance(result, Locked)
    assert sorted(result.holders) == [ONE, TWO]
    assert states(machine) == [State.PREPARED, State.PREPARED, State.INIT]
    assert not machine.transactions.locks.held(THREE).reads


@pytest.mark.parametrize("write", ["put", "delete", "transact"])
def test_strong_write_to_locked_key_is_blocked(write: str) -> None:
    """The write's compare is not evaluated either, because the transaction may change the key."""
    machine = Machine()
    machine.prepare(ONE, part(get(b"k")))
    attempts = {
        "put": lambda: machine.put(if_revision=77),
        "delete": lambda: machine.delete(if_revision=77),
        "transact": lambda: machine.transact(part(put())),
    }
    assert attempts[write]() == Locked((ONE,))
    machine.decide(ONE)
    assert attempts[write]() != Locked((ONE,))


def test_prepare_over_result_size_limit_is_rejected_and_takes_no_locks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The limit applies to each branch that may be taken. A branch that cannot be taken is not read."""
    machine = Machine()
    machine.put(b"large", bytes(100))
    machine.put()
    monkeypatch.setattr(rules, "TRANSACTION_RESULTS_SIZE_BYTES_MAX", 50)
    assert isinstance(machine.prepare(ONE, part(get(b"large"))), InvalidRequest)
    assert isinstance(machine.prepare(ONE, part(otherwise=[get(b"large")])), InvalidRequest)
    assert (states(machine, ONE), bool(machine.transactions.locks)) == ([State.INIT], False)
    assert isinstance(machine.prepare(ONE, part(get(b"large"), compare=[ABSENT])), Vote)


def test_prepare_is_rejected_at_prepared_count_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeated prepare still succeeds, and resolving a transaction frees a slot."""
    monkeypatch.setattr(rules, "TRANSACTIONS_PREPARED_PER_SHARD_MAX", 2)
    machine = Machine()
    machine.prepare(ONE, part(put(b"a")))
    machine.prepare(TWO, part(put(b"b")))
    assert isinstance(machine.prepare(THREE, part(put(b"c"))), Overloaded)
    assert isinstance(machine.prepare(TWO, part(put(b"b"))), Vote)
    assert states(machine)[2] is State.INIT
    machine.resolve(ONE, commit=False)
    assert isinstance(machine.prepare(THREE, part(put(b"c"))), Vote)


def test_prepare_is_rejected_at_prepared_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Staged writes are kept in memory. Their size is restored on reload and released on resolution."""
    monkeypatch.setattr(rules, "TRANSACTIONS_PREPARED_SIZE_BYTES_MAX", 1_000)
    machine = Machine()
    machine.prepare(ONE, part(put(b"a", bytes(500))))
    machine.prepare(TWO, part(put(b"b", bytes(500))))
    assert machine.transactions.size_bytes > 1_000
    machine = machine.reloaded()
    assert isinstance(machine.prepare(THREE, part(put(b"c"))), Overloaded)
    machine.decide(ONE)
    machine.resolve(TWO, commit=False)
    assert machine.transactions.size_bytes == 0
    assert isinstance(machine.prepare(THREE, part(put(b"c"))), Vote)


def test_prepare_is_rejected_at_range_lock_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit exists because every write to the shard checks all range locks."""
    monkeypatch.setattr(rules, "TRANSACTION_RANGES_PER_SHARD_MAX", 2)
    machine = Machine()
    machine.prepare(ONE, part(ranged(b"a"), ranged(b"b")))
    assert isinstance(machine.prepare(TWO, part(put())), Overloaded)
    machine.decide(ONE)
    assert isinstance(machine.prepare(TWO, part(put())), Vote)


# ---- decide and resolve ----------------------------------------------------------------------------------


@pytest.mark.parametrize("anchor", [True, False])
@pytest.mark.parametrize(("succeeded", "key"), [(True, b"then"), (False, b"else")])
def test_commit_writes_chosen_branch_and_releases_locks(anchor: bool, succeeded: bool, key: bytes) -> None:
    """The revision is the prepare's index, and the strong index is the commit's index.

    A client that read between the two has not seen the write.
    """
    machine = Machine()
    machine.prepare(ONE, part(put(b"then"), otherwise=[put(b"else")]), anchor=0 if anchor else 1)
    machine.put(b"between")
    end = machine.decide if anchor else machine.resolve
    result = end(ONE, succeeded=succeeded)
    assert isinstance(result, Decision)
    assert (result.outcome.committed, result.outcome.succeeded) == (True, succeeded)
    version = machine.rows.version(key)
    assert version is not None
    assert (version.revision, version.create_revision, version.strong_index, version.effective_index) == (
        1,
        1,
        3,
        3,
    )
    assert (machine.rows.keys, bool(machine.transactions.locks), states(machine, ONE)) == (
        2,
        False,
        [State.COMMITTED],
    )


@pytest.mark.parametrize("anchor", [True, False])
def test_abort_writes_nothing_and_releases_locks(anchor: bool) -> None:
    machine = Machine()
    machine.prepare(ONE, part(put()))
    (machine.decide if anchor else machine.resolve)(ONE, commit=False)
    assert (machine.value(), bool(machine.transactions.locks), states(machine, ONE)) == (
        None,
        False,
        [State.ABORTED],
    )


def test_committed_writes_use_decision_timestamp() -> None:
    """All shards use the same timestamp, raised where needed to exceed the replaced version's."""
    machine = Machine()
    machine.put(b"newer", hlc=NOW + 100)
    machine.prepare(ONE, part(put(b"k"), put(b"newer")))
    machine.resolve(ONE, committed_at=NOW + 7, hlc=NOW + 50)
    machine.prepare(TWO, part(put(b"anchored")))
    machine.decide(TWO, hlc=NOW + 60)
    assert [machine.rows.version(key).hlc for key in (b"k", b"newer", b"anchored")] == [
        NOW + 7,
        NOW + 101,
        NOW + 60,
    ]  # type: ignore[union-attr]


@pytest.mark.parametrize("before", ["missing", "small", "large", "collected tombstone"])
def test_commit_writes_the_same_rows_on_a_replica_that_restarted_after_the_vote(before: str) -> None:
    """Only the replica that kept running still has the versions that the vote has read."""
    machine = Machine()
    machine.put(
        b"other" if before == "missing" else b"k", bytes(10_000 if before == "large" else 1), hlc=2 * NOW
    )
    if before == "collected tombstone":
        machine.delete()
    machine.prepare(ONE, part(put(), compare=[ABSENT]))
    machine.collect(2)
    restarted = machine.reloaded()
    for replica in (machine, restarted):
        replica.resolve(ONE)
    assert machine.value() == b"t"
    assert machine.stored_rows() == restarted.stored_rows()


def test_prepared_transaction_does_not_keep_large_values_in_memory() -> None:
    machine = Machine()
    machine.put(value=bytes(10_000))
    machine.prepare(ONE, part(put(), compare=[ABSENT]))
    assert not machine.transactions.prepared[ONE].versions


def test_row_of_a_resolved_transaction_is_deleted_only_if_it_was_stored() -> None:
    machine = Machine()
    machine.prepare(ONE, part(put(b"a")))
    machine.before_freeze()
    machine.prepare(TWO, part(put(b"b")))
    machine.resolve(ONE)
    machine.resolve(TWO)
    assert list(machine.transactions.prepared_rows_due()) == [(ONE, None)]


def test_transaction_tombstone_is_collected_by_commit_index() -> None:
    """A replica may have applied the prepare and hold an eventual write whose base precedes the commit."""
    machine = Machine()
    machine.put()
    machine.prepare(ONE, part(delete()))
    machine.put(b"between")
    machine.decide(ONE)
    version = machine.rows.version(b"k")
    assert version is not None
    assert (version.revision, version.effective_index) == (2, 4)
    machine.collect(3)
    assert (machine.rows.version(b"k"), machine.rows.tombstones) == (version, 1)
    assert machine.rows.oldest_tombstones(9, 9) == 4
    machine.collect(4)
    assert (machine.rows.version(b"k"), machine.rows.tombstones) == (None, 0)


@pytest.mark.parametrize(
    ("first", "then", "committed"),
    [
        ("commit", "abort", True),
        ("abort", "commit", False),
        ("commit", "commit", True),
        ("abort", "abort", False),
    ],
)
@pytest.mark.parametrize("reload", [False, True])
def test_first_decision_in_the_anchors_log_wins(first: str, then: str, committed: bool, reload: bool) -> None:
    """A later decide returns the first decision, including its branch and timestamp, and writes nothing."""
    machine = Machine()
    machine.prepare(ONE, part(put(b"k", b"then"), otherwise=[put(b"k", b"else")]), participants=(0, 4))
    decided = machine.decide(ONE, commit=first == "commit", hlc=NOW + 1)
    version = machine.rows.version(b"k")
    machine = machine.reloaded() if reload else machine
    later = machine.decide(ONE, commit=then == "commit", succeeded=False, hlc=NOW + 9)
    assert isinstance(decided, Decision)
    assert later == decided
    assert decided.outcome.committed is committed
    assert decided.outcome == (
        TxnOutcome(True, True, NOW + 1, (4,), 1) if committed else TxnOutcome(False, number=1)
    )
    assert machine.rows.version(b"k") == version


def test_anchor_aborts_commit_of_unprepared_transaction() -> None:
    """The prepare never arrived, or a push aborted it. A late prepare then finds the abort record."""
    machine = Machine()
    decision = machine.decide(ONE)
    assert isinstance(decision, Decision)
    assert not decision.outcome.committed
    assert isinstance(machine.prepare(ONE, part(put())), AlreadyResolved)
    assert (machine.value(), states(machine, ONE)) == (None, [State.ABORTED])


@pytest.mark.parametrize("end", ["decide", "resolve"])
def test_prepare_after_abort_is_rejected(end: str) -> None:
    """The coordinator aborted while the prepare was in flight."""
    machine = Machine()
    getattr(machine, end)(ONE, commit=False)
    result = machine.reloaded().prepare(ONE, part(put()))
    assert isinstance(result, AlreadyResolved)
    assert (result.outcome.committed, result.horizon) == (False, 0)
    assert machine.prepare(ONE, part(put())) == result
    assert not machine.transactions.locks


def test_prepare_after_commit_returns_outcome() -> None:
    """The prepare must not take the locks again, because nothing would release them."""
    machine = Machine()
    machine.prepare(ONE, part(put()))
    machine.resolve(ONE)
    result = machine.prepare(ONE, part(put()))
    assert isinstance(result, AlreadyResolved)
    assert (result.outcome.committed, bool(machine.transactions.locks)) == (True, False)


def test_repeated_resolve_changes_nothing() -> None:
    machine = Machine()
    machine.prepare(ONE, part(put(value=b"t")))
    first = machine.resolve(ONE)
    machine.put(value=b"since")
    before = machine.transactions.ends
    assert machine.resolve(ONE) == first
    assert (machine.value(), machine.transactions.ends) == (b"since", before)


def test_commit_of_unprepared_transaction_halts_participant() -> None:
    """The participant has no staged writes, so continuing would silently lose data."""
    with pytest.raises(InvariantViolated, match=str(ONE)):
        Machine().resolve(ONE)


@pytest.mark.parametrize("first", [True, False])
def test_conflicting_resolve_returns_first_outcome(first: bool) -> None:
    """The sender can detect the conflict. Halting instead would stop every replica permanently."""
    machine = Machine()
    machine.prepare(ONE, part(put()))
    outcome = machine.resolve(ONE, commit=first)
    before = machine.rows.version(b"k")
    assert machine.resolve(ONE, commit=not first) == outcome
    assert (machine.rows.version(b"k"), machine.transactions.ends) == (before, 1)


# ---- retention of outcomes -------------------------------------------------------------------------------


@pytest.fixture
def few_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the shard retain only two transaction outcomes."""
    monkeypatch.setattr(rules, "TRANSACTION_OUTCOMES_PER_SHARD_MAX", 2)


def abort_many(machine: Machine, *starts: int) -> None:
    """Abort one transaction for each start timestamp."""
    for start in starts:
        machine.resolve(txn(900 + start, start), commit=False)


@pytest.mark.usefixtures("few_ends")
def test_evicting_outcomes_advances_horizon() -> None:
    """The horizon is the highest start timestamp of any evicted outcome. Evicted rows are deleted."""
    machine = Machine()
    abort_many(machine, 50, 10, 30, 60)
    assert (machine.transactions.horizon, [txn_id.start for txn_id in machine.transactions.ended]) == (
        50,
        [30, 60],
    )
    abort_many(machine, 70)
    assert (machine.transactions.horizon, [txn_id.start for txn_id in machine.transactions.ended]) == (
        50,
        [60, 70],
    )
    other = machine.reloaded()
    assert (other.transactions.horizon, other.transactions.ended) == (50, machine.transactions.ended)
    assert sum(key[:1] == b"e" for key, _ in machine.stored_rows()) == 2


@pytest.mark.usefixtures("few_ends")
@pytest.mark.parametrize("start", [49, 50])
def test_prepare_at_or_below_horizon_is_rejected(start: int) -> None:
    """The outcome may have been evicted. The result carries the horizon, so a retry can start above it."""
    machine = Machine()
    abort_many(machine, 50, 60, 70)
    late = txn(5, start)
    for replica in (machine, machine.reloaded()):
        assert replica.prepare(late, part(put())) == AlreadyResolved(TxnOutcome(False), 50)
        assert isinstance(replica.prepare(txn(5, 51), part(put())), Vote)
    assert states(machine, late, txn(5, 51)) == [State.ABORTED, State.PREPARED]


@pytest.mark.usefixtures("few_ends")
def test_transaction_prepared_below_the_horizon_may_still_commit() -> None:
    """The shard still has the prepare record, so the horizon does not apply."""
    machine = Machine()
    machine.prepare(txn(5, 49), part(put(b"a")), anchor=1)
    machine.prepare(txn(6, 48), part(put(b"b")))
    abort_many(machine, 50, 60, 70)
    machine = machine.reloaded()
    machine.resolve(txn(5, 49))
    machine.decide(txn(6, 48))
    assert (machine.value(b"a"), machine.value(b"b")) == (b"t", b"t")


@pytest.mark.usefixtures("few_ends")
@pytest.mark.parametrize("commit", [True, False])
def test_resolve_of_evicted_transaction_changes_nothing(commit: bool) -> None:
    """The participant no longer knows the outcome, so it echoes the anchor's decision."""
    machine = Machine()
    machine.prepare(ONE, part(put()))
    machine.resolve(ONE)
    machine.put(value=b"since")
    abort_many(machine, 50, 60)
    ends = machine.transactions.ends
    result = machine.resolve(ONE, commit=commit)
    assert isinstance(result, Decision)
    assert (result.outcome.committed, machine.value(), machine.transactions.ends) == (commit, b"since", ends)


@pytest.mark.usefixtures("few_ends")
def test_commit_decision_is_kept_until_all_participants_resolve() -> None:
    """A participant may still ask for the decision. After that, it is evicted like any other outcome."""
    machine = Machine()
    machine.prepare(ONE, part(put()), participants=(0, 3, 4))
    machine.decide(ONE)
    abort_many(machine, 50, 60, 70, 80)
    machine = machine.reloaded()
    assert (list(machine.transactions.unresolved_commits), states(machine, ONE)) == ([ONE], [State.COMMITTED])
    assert machine.transactions.unresolved_commits[ONE].unresolved == (3, 4)
    machine.forget(ONE, TWO)
    assert (machine.transactions.unresolved_commits, list(machine.transactions.ended)) == (
        {},
        [txn(980, 80), ONE],
    )
    assert states(machine, ONE, TWO) == [State.COMMITTED, State.ABORTED]
    abort_many(machine, 90, 100)
    assert states(machine, ONE) == [State.ABORTED]


@pytest.mark.usefixtures("few_ends")
@pytest.mark.parametrize("commit", [True, False])
def test_decide_for_evicted_transaction_reports_forgotten(commit: bool) -> None:
    """The transaction committed on all participants, so reporting an abort would be wrong."""
    machine = Machine()
    machine.prepare(ONE, part(put()))
    machine.decide(ONE)
    machine.forget(ONE)
    abort_many(machine, 50, 60)
    before = [row for row in machine.stored_rows() if row[0][:1] in b"edp"]
    decision = machine.decide(ONE, commit=commit)
    assert isinstance(decision, Decision)
    assert (decision.forgotten, [row for row in machine.stored_rows() if row[0][:1] in b"edp"]) == (
        True,
        before,
    )
    machine.prepare(TWO, part(put()))
    assert not machine.decide(txn(3, 99), commit=False).forgotten  # type: ignore[attr-defined]


def test_forget_is_idempotent() -> None:
    machine = Machine()
    machine.prepare(ONE, part(put()))
    machine.decide(ONE)
    machine.forget(ONE)
    rows = [row for row in machine.reloaded().stored_rows() if row[0][:1] == b"e"]
    machine.forget(ONE)
    assert [row for row in machine.stored_rows() if row[0][:1] == b"e"] == rows
    assert len(rows) == 1


def test_commit_with_anchor_as_only_participant_is_fully_resolved() -> None:
    """The decision can be evicted without a forget command."""
    machine = Machine()
    machine.prepare(ONE, part(put()), participants=(0,))
    machine.decide(ONE)
    assert (machine.transactions.unresolved_commits, list(machine.transactions.ended)) == ({}, [ONE])


def test_decide_records_client_response_verbatim() -> None:
    response = kv_pb2.TxnResponse(succeeded=True, transaction_id=str(ONE)).SerializeToString()
    machine = Machine()
    request_id = kv_pb2.RequestId(session=bytes(16), sequence=1, started=NOW)
    machine.prepare(ONE, part(put()), request=request_id)
    machine.decide(ONE, response=response)
    assert machine.reloaded().transact(part(), request=request_id) == TxnResult(response)


# ---- deleting a prefix -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("operation", "is_locked"),
    [(put(b"p/new"), True), (get(b"p/old"), True), (get(b"p/new"), False), (put(b"q"), False)],
)
def test_prefix_deletion_waits_for_readers_of_its_keys_and_for_writers_of_its_range(
    operation: Any, is_locked: bool
) -> None:
    """A prepared transaction may already be acknowledged, so a key that it creates must be deleted too."""
    machine = Machine()
    machine.put(b"p/old")
    machine.prepare(ONE, part(operation))
    result = machine.do(replication_pb2.Command(delete_prefix={"prefix": b"p/", "limit": 10}))
    assert (isinstance(result, Locked), machine.rows.keys) == (is_locked, is_locked)

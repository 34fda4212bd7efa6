"""Tests of request deduplication by client sessions, one example per rule.

`test_client_sessions_random.py` combines the same rules at random.
"""

from __future__ import annotations

import pytest

from kvapi.v1 import kv_pb2
from kvnode import rules
from kvnode.errors import CompareFailed, InvalidRequest, Overloaded, SessionExpired
from kvnode.shard.client_sessions import IDLE, SKEW, TxnResult, WriteResult
from kvnode.shard.row_layout import RESPONSE, after_prefix
from kvnode.shard.transaction_table import Locked, Vote
from tests.support.state_machine import (
    NOW,
    Command,
    Machine,
    RequestId,
    delete,
    get,
    part,
    put,
    replication_pb2,
    request,
    txn,
)

A, B, C = (bytes([number]) * 16 for number in range(3))


def write(
    machine: Machine,
    request_id: RequestId,
    value: bytes = b"v",
    if_revision: int | None = None,
    hlc: int = NOW,
    key: bytes = b"k",
) -> object:
    """Apply a strong put with a request id."""
    command = replication_pb2.PutCommand(key=key, value=value, if_revision=if_revision)
    return machine.do(Command(put=command), hlc, request_id)


def test_retried_write_returns_first_result() -> None:
    """The result does not depend on later writes to the key."""
    machine = Machine()
    assert write(machine, request(A, 1)) == WriteResult(1, False)
    machine.put(value=b"other")
    assert write(machine, request(A, 1)) == WriteResult(1, False)
    assert machine.value() == b"other"


def test_retried_delete_reports_that_first_attempt_found_key() -> None:
    machine = Machine()
    machine.put()
    command = Command(delete=replication_pb2.DeleteCommand(key=b"k"))
    assert machine.do(command, request=request(A, 1)) == WriteResult(2, True)
    machine = machine.reloaded()
    assert machine.do(command, request=request(A, 1)) == WriteResult(2, True)


def test_retried_failed_compare_fails_again() -> None:
    """A failed compare is a recorded result, so the retry must not execute even if it would now succeed."""
    machine = Machine()
    first = write(machine, request(A, 1), if_revision=2)
    machine.put()
    machine.put()
    assert machine.rows.version(b"k").revision == 3  # type: ignore[union-attr]
    for replica in (machine, machine.reloaded()):
        again = write(replica, request(A, 1), if_revision=3)
        assert isinstance(first, CompareFailed)
        assert isinstance(again, CompareFailed)
        assert (again.message, again.metadata) == (first.message, first.metadata)


def test_each_retry_of_failed_compare_gets_new_exception() -> None:
    """An exception accumulates a traceback, so the same object must not be raised twice."""
    machine = Machine()
    write(machine, request(A, 1), if_revision=2)
    assert write(machine, request(A, 1)) is not write(machine, request(A, 1))


def test_retried_transaction_returns_first_response() -> None:
    """This includes the empty response of a transaction whose compare failed and that has no else branch."""
    machine = Machine()
    exists = kv_pb2.Compare(key=b"k", exists=True)
    txn_part = part(put(), get())
    nothing = part(compare=[exists])
    first = machine.transact(txn_part, request=request(A, 1))
    empty = machine.transact(part(compare=[kv_pb2.Compare(key=b"x", exists=True)]), request=request(A, 2))
    assert not kv_pb2.TxnResponse.FromString(empty.response).succeeded
    machine.delete()
    machine = machine.reloaded()
    assert machine.transact(txn_part, request=request(A, 1)) == first
    machine.put(b"x")
    assert machine.transact(nothing, request=request(A, 2)) == empty
    assert machine.value() is None


def test_write_blocked_by_lock_executes_on_retry() -> None:
    """A blocked write did not execute, so no result is recorded for its request id."""
    machine = Machine()
    machine.prepare(txn(1), part(put()))
    assert write(machine, request(A, 1)) == Locked((txn(1),))
    machine.decide(txn(1), commit=False)
    assert write(machine, request(A, 1)) == WriteResult(4, False)


def test_transaction_rejected_for_result_size_executes_on_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The rejected attempt changes nothing and does not use up its request id."""
    monkeypatch.setattr(rules, "TRANSACTION_RESULTS_SIZE_BYTES_MAX", 60)
    machine = Machine()
    machine.put(b"large", bytes(90))
    txn_part = part(put(), get(b"large"))
    assert isinstance(machine.transact(txn_part, request=request(A, 1)), Exception)
    assert machine.value() is None
    machine.delete(b"large")
    assert isinstance(machine.transact(txn_part, request=request(A, 1)), TxnResult)
    assert machine.value() == b"t"


# ---- rejected requests -----------------------------------------------------------------------------------


def test_retry_of_acknowledged_request_is_rejected() -> None:
    """The shard drops a result once the client acknowledges it, and keeps the later results."""
    machine = Machine()
    for sequence in (1, 2, 3):
        write(machine, request(A, sequence, acknowledged=max(0, sequence - 2)))
    again = write(machine, request(A, 1), b"twice")
    assert isinstance(again, SessionExpired)
    assert machine.value() == b"v"
    assert write(machine, request(A, 2)) == WriteResult(2, True)


def test_request_evicted_from_full_dedup_window_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A full window evicts its oldest eighth, and at least one result."""
    monkeypatch.setattr(rules, "CLIENT_RESULTS_PER_SESSION_MAX", 16)
    machine = Machine()
    for sequence in range(1, 18):
        write(machine, request(A, sequence))
    outcomes = [write(machine, request(A, sequence)) for sequence in range(1, 18)]
    assert [isinstance(outcome, SessionExpired) for outcome in outcomes] == [True] * 3 + [False] * 14


@pytest.mark.parametrize(("ahead", "refused"), [(SKEW, False), (SKEW + 1, True)])
def test_request_from_clock_too_far_ahead_is_rejected(ahead: int, refused: bool) -> None:
    """Accepting the request would move the session's expiry and the eviction horizon into the future."""
    machine = Machine()
    outcome = write(machine, request(A, 1, started=NOW + ahead))
    assert isinstance(outcome, SessionExpired) is refused
    assert machine.value() == (None if refused else b"v")


def test_session_limit_evicts_longest_idle_session_and_rejects_its_retries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The evicted client can continue with a new request that uses the clock from the error."""
    monkeypatch.setattr(rules, "CLIENT_SESSIONS_PER_SHARD_MAX", 2)
    machine = Machine()
    write(machine, request(A, 1, started=NOW), hlc=NOW)
    write(machine, request(B, 1, started=NOW + 1), hlc=NOW + 1)
    write(machine, request(A, 2, started=NOW + 2), hlc=NOW + 2)
    write(machine, request(C, 1, started=NOW + 3), hlc=NOW + 3)
    assert len(machine.clients) == 2
    refused = write(machine, request(B, 1, started=NOW + 1), hlc=NOW + 4)
    assert isinstance(refused, SessionExpired)
    clock = int(refused.metadata["clock"])
    assert write(machine, request(B, 2, started=clock), hlc=NOW + 5) == WriteResult(6, True)


def test_recreated_session_rejects_requests_from_before_eviction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A newer request recreates the session. Retries of older requests must still not execute again."""
    monkeypatch.setattr(rules, "CLIENT_SESSIONS_PER_SHARD_MAX", 1)
    machine = Machine()
    write(machine, request(A, 1, started=NOW), hlc=NOW)
    write(machine, request(B, 1, started=NOW + 1), hlc=NOW + 1)
    write(machine, request(A, 2, started=NOW + 2), b"new", hlc=NOW + 2)
    for replica in (machine, machine.reloaded()):
        assert isinstance(write(replica, request(A, 1, started=NOW), b"twice", hlc=NOW + 3), SessionExpired)
        assert replica.value() == b"new"


def test_idle_session_expires_by_entry_timestamps() -> None:
    """Expiry uses no local clock. At exactly the idle limit, the session still exists."""
    machine = Machine()
    write(machine, request(A, 1))
    assert write(machine, request(A, 1), hlc=NOW + IDLE) == WriteResult(1, False)
    assert isinstance(write(machine, request(A, 1), hlc=NOW + IDLE + 1), SessionExpired)
    assert (len(machine.clients), machine.clients.horizon) == (0, NOW)
    assert isinstance(write(machine.reloaded(), request(A, 1), hlc=NOW + IDLE + 1), SessionExpired)


def test_expired_session_with_fast_clock_rejects_retry() -> None:
    """A session's last activity uses the client's clock if that is later than the shard's.

    Otherwise the retry would be above the eviction horizon and would execute again.
    """
    machine = Machine()
    write(machine, request(A, 1, started=NOW + SKEW))
    later = NOW + SKEW + IDLE + 1
    assert isinstance(write(machine, request(A, 1, started=NOW + SKEW), b"twice", hlc=later), SessionExpired)
    assert machine.value() == b"v"


def test_expired_session_stays_expired_when_leader_clock_goes_back() -> None:
    """A new leader's clock may lag, but the shard's time never decreases."""
    machine = Machine()
    write(machine, request(A, 1))
    write(machine, request(B, 1, started=NOW + IDLE + 1), hlc=NOW + IDLE + 1)
    assert isinstance(write(machine, request(A, 1)), SessionExpired)


def test_total_result_size_limit_evicts_longest_idle_session(monkeypatch: pytest.MonkeyPatch) -> None:
    """The most recently active client keeps its results."""
    monkeypatch.setattr(rules, "CLIENT_RESULTS_SIZE_BYTES_MAX", 1_000)
    machine = Machine()
    machine.put(b"large", bytes(400))
    read = part(put(), get(b"large"))
    for request_id in (request(A, 1), request(B, 1)):
        machine.transact(read, NOW, request_id)
    assert isinstance(machine.transact(read, NOW, request(A, 1)), SessionExpired)
    machine = machine.reloaded()
    machine.transact(read, NOW, request(B, 2, started=NOW + 1))
    assert isinstance(machine.transact(read, NOW, request(B, 1)), TxnResult)
    assert len(machine.clients) == 1


def test_per_session_size_limit_evicts_oldest_result_of_that_session(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other sessions keep their results."""
    monkeypatch.setattr(rules, "CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX", 1_200)
    machine = Machine()
    machine.put(b"large", bytes(400))
    read = part(put(), get(b"large"))
    machine.transact(read, NOW, request(A, 1))
    for sequence in (1, 2):
        machine.transact(read, NOW, request(B, sequence))
    machine = machine.reloaded()
    machine.transact(read, NOW, request(B, 3))
    assert isinstance(machine.transact(read, NOW, request(B, 1)), SessionExpired)
    assert [
        isinstance(machine.transact(read, NOW, item), TxnResult)
        for item in (request(A, 1), request(B, 2), request(B, 3))
    ] == [True] * 3


def test_session_expired_error_carries_usable_clock() -> None:
    """A new request that uses this clock is neither too old nor too far ahead."""
    machine = Machine()
    write(machine, request(A, 1))
    refused = write(machine, request(A, 1), hlc=NOW + 2 * IDLE)
    assert isinstance(refused, SessionExpired)
    assert int(refused.metadata["clock"]) == NOW + 2 * IDLE
    assert refused.definite


# ---- cross-shard transactions ----------------------------------------------------------------------------


def test_prepare_of_executed_request_returns_first_response_and_locks_nothing() -> None:
    """The client's retry runs as a second transaction, which must not get the anchor's vote."""
    machine = Machine()
    machine.prepare(txn(1), part(put(value=b"first")), request=request(A, 1))
    machine.decide(txn(1), response=b"r")
    assert machine.prepare(txn(2), part(put(value=b"second")), request=request(A, 1)) == TxnResult(b"r")
    assert (machine.value(), bool(machine.transactions.locks)) == (b"first", False)


def test_prepare_of_expired_request_fails_with_session_expired() -> None:
    """The shard cannot know if the request executed before, so it does not vote."""
    machine = Machine()
    result = machine.prepare(txn(1), part(delete()), request=request(A, 1, started=NOW + SKEW + 1))
    assert isinstance(result, SessionExpired)
    assert not machine.transactions.locks


@pytest.mark.parametrize("if_revision", [None, 7])
def test_prepare_with_request_id_of_simple_write_is_rejected(if_revision: int | None) -> None:
    """The recorded result is not a transaction response, so retrying could never succeed."""
    machine = Machine()
    write(machine, request(A, 1), if_revision=if_revision, key=b"other")
    assert isinstance(machine.prepare(txn(1), part(put()), request=request(A, 1)), InvalidRequest)
    assert not machine.transactions.locks


def test_request_of_aborted_transaction_can_be_retried() -> None:
    """Only a commit records a result for the request id."""
    machine = Machine()
    machine.prepare(txn(1), part(put()), request=request(A, 1))
    machine.decide(txn(1), commit=False)
    assert isinstance(machine.prepare(txn(2), part(put()), request=request(A, 1)), Vote)
    machine.decide(txn(2), response=b"r")
    assert machine.transact(part(), request=request(A, 1)) == TxnResult(b"r")


def test_two_attempts_of_a_request_are_not_prepared_together_even_without_a_common_lock() -> None:
    """Each could be acknowledged after its votes. The rule also holds after a restart."""
    machine = Machine()
    machine.prepare(txn(1), part(put(b"first")), request=request(A, 1))
    machine = machine.reloaded()
    assert isinstance(machine.prepare(txn(2), part(put(b"second")), request=request(A, 1)), Overloaded)
    assert isinstance(machine.prepare(txn(3), part(put(b"second")), request=request(A, 2)), Vote)


def test_commit_is_recorded_although_the_session_has_expired_since_the_vote() -> None:
    """The commit may have been acknowledged, so the decision must not check the request id again."""
    machine = Machine()
    write(machine, request(A, 1), key=b"other")
    machine.prepare(txn(1), part(put(value=b"v")), request=request(A, 2))
    later = NOW + 2 * IDLE
    machine.transact(part(put(b"other")), later, request(B, 1, started=later))
    machine.decide(txn(1), hlc=later, response=b"r")
    assert machine.value() == b"v"
    assert machine.transact(part(), later, request(A, 2)) == TxnResult(b"r")


def test_repeated_decide_records_result_once() -> None:
    machine = Machine()
    machine.prepare(txn(1), part(put()), request=request(A, 1))
    machine.decide(txn(1), response=b"r")
    before = machine.reloaded().stored_rows()
    decision = machine.decide(txn(1), response=b"other")
    assert decision.outcome.committed  # type: ignore[attr-defined]
    assert [row for row in machine.stored_rows() if row[0][:1] == b"c"] == [
        row for row in before if row[0][:1] == b"c"
    ]


def large_rows(machine: Machine) -> int:
    return len(list(machine.table.scan(RESPONSE, after_prefix(RESPONSE))))


def test_large_response_takes_no_memory_and_survives_a_restart() -> None:
    machine = Machine()
    machine.put(b"large", bytes(500_000))
    pop = part(get(b"large"), delete(b"large"))
    first = machine.transact(pop, request=request(A, 1))
    for replica in (machine, machine.reloaded()):
        assert replica.clients.memory_bytes < 2_000 < replica.clients.response_bytes
        assert replica.transact(pop, request=request(A, 1)) == first


@pytest.mark.parametrize("end", ["acknowledged", "idle", "discarded", "evicted"])
def test_row_of_a_large_response_ends_with_its_result(end: str) -> None:
    machine = Machine()
    machine.put(b"large", bytes(5_000))
    machine.transact(part(get(b"large"), put()), request=request(A, 1))
    machine = machine.reloaded()
    assert large_rows(machine) == 1
    if end == "acknowledged":
        write(machine, request(A, 2, acknowledged=1))
    elif end == "idle":
        write(machine, request(B, 1, started=NOW + 2 * IDLE), hlc=NOW + 2 * IDLE)
    else:
        machine.do(Command(collect={"responses": True} if end == "discarded" else {"sessions_bytes_max": 0}))
    assert large_rows(machine) == 0


def test_lack_of_memory_evicts_the_largest_user_and_repeats_no_request() -> None:
    machine = Machine()
    modest = request(A, 1)
    modest.owner = 1
    first = write(machine, modest)
    for session in (B, C):
        write(machine, request(session, 1))
    machine.do(Command(collect={"sessions_bytes_max": machine.clients.memory_bytes - 1}))
    assert write(machine, modest) == first
    assert isinstance(write(machine, request(B, 1)), SessionExpired)

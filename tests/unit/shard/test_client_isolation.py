"""Tests that request ids and their results belong to one user, and that eviction never hides an execution."""

from __future__ import annotations

from typing import Any

import pytest

from kvapi.v1 import replication_pb2
from kvnode import rules
from kvnode.codec import messages
from kvnode.errors import InvalidRequest, SessionExpired
from kvnode.protocol.two_phase_commit.messages import COMMITTED, id_of
from kvnode.shard import transaction_requests
from kvnode.shard.apply_result import Decision
from kvnode.shard.client_sessions import SKEW, WriteResult
from kvnode.shard.transaction_table import Vote
from kvnode.types import Entry
from tests.support.state_machine import NOW, Command, Machine, RequestId, get, part, put, txn

VICTIM = 1
ATTACKER = 2


def request_id(owner: int, session: int = 0, sequence: int = 1, started: int = NOW, **more: int) -> RequestId:
    return RequestId(session=b"%016d" % session, sequence=sequence, started=started, owner=owner, **more)


def write(m: Machine, request: RequestId, value: bytes = b"v", hlc: int = NOW) -> object:
    return m.do(Command(put=replication_pb2.PutCommand(key=b"k", value=value)), hlc, request)


def run_steps(m: Machine, steps: Any) -> Any:
    """Apply the commands of a leader's handler, and return its response."""
    result = None
    while True:
        try:
            command = steps.send(result)
        except StopIteration as end:
            return end.value
        result = m.apply(Entry(m.applied + 1, 1, 1, command.encode()))


def abort(m: Machine, number: int, request: RequestId) -> Any:
    decide = messages.DecideRequest(
        transaction=id_of(txn(number)), request=messages.RequestId.decode(request.SerializeToString())
    )
    return run_steps(m, transaction_requests.decide(decide, m.core))


def test_equal_ids_of_two_users_are_unrelated() -> None:
    m = Machine()
    first = write(m, request_id(ATTACKER), b"attacker")
    second = write(m, request_id(VICTIM), b"victim")
    m = m.reloaded()
    assert m.value() == b"victim"
    assert (write(m, request_id(ATTACKER)), write(m, request_id(VICTIM))) == (first, second)
    assert isinstance(m.prepare(txn(1), part(put(b"a")), request=request_id(ATTACKER, sequence=2)), Vote)
    assert isinstance(m.prepare(txn(2), part(put(b"b")), request=request_id(VICTIM, sequence=2)), Vote)


def test_result_is_not_returned_for_other_keys() -> None:
    """The user may have lost its permission for the keys of the first request."""
    m = Machine()
    first = m.transact(part(get(b"secret"), put()), request=request_id(VICTIM, keys_digest=1))
    m = m.reloaded()
    assert isinstance(m.transact(part(put()), request=request_id(VICTIM, keys_digest=2)), InvalidRequest)
    assert m.transact(part(put()), request=request_id(VICTIM, keys_digest=1)) == first


@pytest.mark.parametrize(
    ("limit", "value"), [("CLIENT_SESSIONS_PER_SHARD_MAX", 6), ("CLIENT_RESULTS_SIZE_BYTES_MAX", 1_000)]
)
def test_flood_evicts_and_rejects_only_its_own_user(
    limit: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, limit, value)
    m = Machine()
    first = write(m, request_id(VICTIM))
    for session in range(20):
        write(m, request_id(ATTACKER, session, started=NOW + SKEW - 20 + session))
    m = m.reloaded()
    assert write(m, request_id(VICTIM)) == first
    assert isinstance(write(m, request_id(VICTIM, session=1)), WriteResult)
    assert isinstance(write(m, request_id(ATTACKER, 0, started=NOW + SKEW - 20)), SessionExpired)


def test_evicted_request_is_not_new_after_its_client_has_written_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rules, "CLIENT_SESSIONS_PER_SHARD_MAX", 1)
    m = Machine()
    executed = request_id(VICTIM)
    write(m, executed)
    write(m, request_id(VICTIM, session=1))
    write(m, request_id(VICTIM, sequence=2, started=NOW + 1))
    assert isinstance(
        m.clients.look_up(messages.RequestId.decode(executed.SerializeToString())), SessionExpired
    )
    assert abort(m, 1, executed).expired_clock > NOW
    assert abort(m, 2, request_id(VICTIM, sequence=3, started=NOW + 1)).expired_clock == 0


def test_abort_of_a_retry_reports_that_an_earlier_attempt_is_still_prepared() -> None:
    m = Machine()
    m.prepare(txn(1), part(put()), request=request_id(VICTIM))
    assert abort(m, 2, request_id(VICTIM)).executed == b""
    assert abort(m, 1, request_id(VICTIM)).executed is None


def test_late_abort_does_not_halt_a_leader_that_has_yet_to_apply_the_commit() -> None:
    """A push asks for that abort if the anchor has forgotten the commit."""
    m = Machine()
    m.prepare(txn(1), part(put()), anchor=1)
    steps = transaction_requests.resolve(messages.ResolveRequest(transaction=id_of(txn(1))), m.core)
    command: Any = next(steps)
    m.resolve(txn(1))
    decision = m.apply(Entry(m.applied + 1, 1, 1, command.encode()))
    assert isinstance(decision, Decision)
    with pytest.raises(StopIteration):
        steps.send(decision)
    status = messages.TransactionStatusRequest(transaction=id_of(txn(1)))
    assert run_steps(m, transaction_requests.status(status, m.core)).state == COMMITTED

"""Property test of request deduplication under random retries, acknowledgements, evictions and reloads."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode import rules
from kvnode.errors import CompareFailed, SessionExpired
from kvnode.shard import client_sessions
from tests.support.state_machine import Command, Machine, RequestId, get, part, put, replication_pb2, request

BEGIN = 1_000
IDLE = 15
SKEW = 5
SESSIONS_MAX = 2
RESULTS_MAX = 3
SIZE_MAX = 5 * rules.RESULT_OVERHEAD_BYTES
RESULT_SIZE_BYTES = rules.RESULT_OVERHEAD_BYTES + 40
"""Upper bound on the size of one result."""
SESSIONS = tuple(bytes([number]) * 16 for number in range(3))


class Step(NamedTuple):
    """One attempt of a request, sent after the leader's clock has advanced by `passed`."""

    session: bytes
    sequence: int
    acknowledged: int
    started: int
    passed: int
    kind: str
    reload: bool


STEPS = st.lists(
    st.builds(
        Step,
        session=st.sampled_from(SESSIONS),
        sequence=st.integers(1, 6),
        acknowledged=st.integers(0, 3),
        started=st.integers(-20, SKEW + 2),
        passed=st.sampled_from([0, 0, 1, 3, IDLE, -2]),
        kind=st.sampled_from(["put", "compare", "transact"]),
        reload=st.booleans(),
    ),
    max_size=40,
)


@dataclass
class SessionModel:
    """The model of one incarnation of a session, from its first request until its eviction."""

    stored: object
    """The shard's own record of the session."""
    after: int
    active_at: int = 0
    acknowledged: int = 0
    executed: list[int] = field(default_factory=list)


class Clients:
    """A model of clients that repeat the same request on every attempt, with the results they expect."""

    def __init__(self) -> None:
        self.now = BEGIN
        self.time = self.horizon = 0
        self.first: dict[tuple[bytes, int], tuple[int, str]] = {}
        self.results: dict[tuple[bytes, int], object] = {}
        self.models: dict[bytes, SessionModel] = {}

    def request(self, step: Step) -> tuple[RequestId, str]:
        """Return the request id and the kind of command. A retry repeats the first start time and kind."""
        self.now += step.passed
        self.time = max(self.time, self.now)
        started, kind = self.first.setdefault(
            (step.session, step.sequence), (self.now + step.started, step.kind)
        )
        return request(step.session, step.sequence, min(step.acknowledged, step.sequence - 1), started), kind

    def check(self, machine: Machine, request_id: RequestId, outcome: object, changed: bool) -> None:
        """Check the outcome of one attempt. `changed` is true if the attempt modified the key."""
        key = (request_id.session, request_id.sequence)
        refused = isinstance(outcome, SessionExpired)
        executes = key not in self.results and not refused
        assert changed == (executes and not isinstance(outcome, CompareFailed)), (
            "the outcome does not match whether the key changed"
        )
        if key in self.results:
            assert refused or client_view(outcome) == client_view(self.results[key])
        horizon = self.horizon
        self._check_evictions(machine, request_id.session if executes else None)
        model = self.models.get(request_id.session) or self._begin(machine, request_id.session, horizon)
        if executes:
            self.results[key] = outcome
            model.active_at = max(model.active_at, self.time, request_id.started)
            model.acknowledged = max(model.acknowledged, request_id.acknowledged)
            model.executed.append(request_id.sequence)
            self.models[request_id.session] = model
        elif refused and key not in self.results:
            too_old = request_id.started <= model.after or request_id.sequence <= getattr(
                model.stored, "forgotten", 0
            )
            assert too_old or request_id.started > self.time + SKEW, "a valid new request was rejected"

    def _begin(self, machine: Machine, session: bytes, horizon: int) -> SessionModel:
        """Model a new session.

        A session records the eviction horizon at its creation, which is after idle sessions expire and before
        it evicts another session.
        """
        stored = machine.clients._sessions.get(session)
        after = self.horizon if stored is None else stored.after
        assert horizon <= after <= self.horizon
        return SessionModel(stored, after)

    def _check_evictions(self, machine: Machine, executing: bytes | None) -> None:
        """Check that sessions were evicted only for being idle or for exceeding the count or size limit."""
        results = sum(len(model.executed) for model in self.models.values()) + (executing is not None)
        sessions = len(self.models) + (executing is not None and executing not in self.models)
        over = sessions > SESSIONS_MAX or results * RESULT_SIZE_BYTES > SIZE_MAX
        for session, model in list(self.models.items()):
            if machine.clients._sessions.get(session) is not model.stored:
                assert over or model.active_at + IDLE < self.time, "a session was evicted needlessly"
                self.horizon = max(self.horizon, model.active_at)
                del self.models[session]

    def check_sessions(self, machine: Machine) -> None:
        """Check that the shard's sessions match the model and are within the limits."""
        clients = machine.clients
        assert sorted(clients._sessions) == sorted(self.models)
        assert clients._horizon_of(0) == self.horizon
        assert len(clients) <= SESSIONS_MAX
        for session, model in self.models.items():
            stored = clients._sessions[session]
            assert (stored.after, stored.active_at) == (model.after, model.active_at)
            assert model.acknowledged <= stored.forgotten <= max([model.acknowledged, *model.executed])
            assert set(stored.results) == {
                sequence for sequence in model.executed if sequence > stored.forgotten
            }
            assert len(stored.results) <= RESULTS_MAX


def client_view(result: object) -> object:
    """Return the part of a result that the client sees."""
    return (result.message, result.metadata) if isinstance(result, CompareFailed) else result


def command(kind: str) -> Command:
    """Return a write to key "k". The kind "compare" always fails its compare."""
    if kind == "transact":
        return Command(transact=replication_pb2.TransactCommand(part=part(put(), get())))
    expected = 999 if kind == "compare" else None
    return Command(put=replication_pb2.PutCommand(key=b"k", value=b"v", if_revision=expected))


@given(STEPS)
def test_retried_requests_execute_at_most_once(steps: list[Step]) -> None:
    """New requests are rejected only in the documented cases, and reloading a replica does not change it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client_sessions, "IDLE", IDLE)
        patch.setattr(client_sessions, "SKEW", SKEW)
        patch.setattr(rules, "CLIENT_SESSIONS_PER_SHARD_MAX", SESSIONS_MAX)
        patch.setattr(rules, "CLIENT_RESULTS_PER_SESSION_MAX", RESULTS_MAX)
        patch.setattr(rules, "CLIENT_RESULTS_SIZE_BYTES_MAX", SIZE_MAX)
        patch.setattr(rules, "CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX", SIZE_MAX // 2)
        live = Machine()
        other = Machine()
        clients = Clients()
        for machine in (live, other):
            machine.put(hlc=BEGIN)
        for step in steps:
            request_id, kind = clients.request(step)
            before = live.rows.version(b"k")
            outcome = live.do(command(kind), clients.now, request_id)
            assert client_view(other.do(command(kind), clients.now, request_id)) == client_view(
                outcome
            ) or isinstance(outcome, SessionExpired)
            clients.check(live, request_id, outcome, live.rows.version(b"k") != before)
            clients.check_sessions(live)
            if step.reload:
                other = other.reloaded()
        assert live.state_hash == other.state_hash
        assert live.stored_rows() == other.stored_rows()

"""Property tests of transactions: replica determinism across reloads, and serializability."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import kv_pb2
from kvnode import rules
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.shard.client_sessions import TxnResult, WriteResult
from kvnode.shard.transaction_table import Locked, Vote
from kvnode.types import Txn
from tests.support.messages import to_library
from tests.support.state_machine import (
    NOW,
    Compare,
    Machine,
    Part,
    delete,
    eventual,
    get,
    part,
    put,
    ranged,
    request,
    txn,
)

KEYS = st.sampled_from([b"a", b"ab", b"b"])
OPERATIONS = st.one_of(
    st.builds(put, KEYS, st.binary(max_size=2)),
    st.builds(delete, KEYS),
    st.builds(get, KEYS),
    st.builds(ranged, st.sampled_from([b"a", b"b"])),
)


def written(operation: kv_pb2.BatchOperation) -> bytes:
    """Return the key that the operation writes, or b"" for a read."""
    return operation.put.key or operation.delete.key


BRANCHES = st.lists(
    OPERATIONS, max_size=2, unique_by=lambda operation: written(operation) or operation.SerializeToString()
)
COMPARES = st.lists(st.builds(Compare, key=KEYS, exists=st.booleans()), max_size=1)
PARTS = st.builds(
    lambda then, compare, otherwise: part(*then, compare=compare, otherwise=otherwise),
    BRANCHES,
    COMPARES,
    BRANCHES,
)
NUMBERS = st.integers(1, 5)
COMMANDS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), KEYS, st.none() | st.integers(0, 9), st.booleans()),
        st.tuples(st.just("delete"), KEYS),
        st.tuples(st.just("transact"), PARTS, st.booleans()),
        st.tuples(st.just("prepare"), NUMBERS, PARTS, st.integers(0, 3)),
        st.tuples(st.just("prepare"), NUMBERS, PARTS, st.integers(0, 3)),
        st.tuples(st.just("end"), NUMBERS, st.booleans(), st.booleans()),
        st.tuples(st.just("end"), NUMBERS, st.booleans(), st.booleans()),
        st.tuples(st.just("forget"), NUMBERS),
        st.tuples(st.just("eventual"), KEYS, st.none() | st.binary(max_size=2), st.integers(0, 30)),
        st.tuples(st.just("eventual"), KEYS, st.none() | st.binary(max_size=2), st.integers(0, 30)),
        st.tuples(st.just("collect"), st.integers(0, 30)),
        st.tuples(st.just("reload")),
    ),
    max_size=40,
)


def transaction(number: int) -> Txn:
    """Return transaction `number`. Odd numbers are anchored on this shard. Start times are not in order."""
    return txn(number, (number * 3) % 7)


class CommandBuilder:
    """Builds commands that a correct cluster could log: every resolve follows the anchor's first decision."""

    def __init__(self) -> None:
        self.sequence = self.requests = 0
        self.decided: dict[int, tuple[bool, bool]] = {}

    def command(self, state: Callable[[int], State], what: str, *rest: Any) -> Callable[[Machine], object]:
        """Return a function that applies one command. `state` looks up a transaction's state on the shard."""
        if what in ("put", "transact"):
            *rest, by_client = rest
            self.requests += by_client
            request_id = request(bytes(16), self.requests, started=NOW) if by_client else None
            if what == "transact":
                return lambda machine: machine.transact(rest[0], NOW, request_id)
            return lambda machine: machine.put(rest[0], b"v", rest[1])
        if what == "prepare":
            number, txn_part, sequence = rest
            # The few request ids collide with each other, and with those of single-shard transactions.
            client = request(bytes(16), sequence, started=NOW) if sequence and number % 2 else None
            return lambda machine: machine.prepare(
                transaction(number), txn_part, anchor=0 if number % 2 else 1, request=client
            )
        if what == "end":
            return self._end(state, *rest)
        if what == "forget":
            return lambda machine: machine.forget(transaction(rest[0]))
        if what == "eventual":
            self.sequence += 1
            key, value, base = rest
            write = eventual(self.sequence, key, value, base=base, node="b")
            return lambda machine: machine.sequence(write)
        return lambda machine: getattr(machine, what)(*rest)

    def _end(
        self, state: Callable[[int], State], number: int, commit: bool, succeeded: bool
    ) -> Callable[[Machine], object]:
        """Return a decide if this shard is the anchor, and a resolve otherwise.

        A resolve repeats the first decision, which is a commit only if the transaction is prepared here.
        """
        txn_id = transaction(number)
        if number % 2:
            return lambda machine: machine.decide(txn_id, commit, succeeded, response=b"answer")
        commit = commit and state(number) is State.PREPARED
        commit, succeeded = self.decided.setdefault(number, (commit, succeeded))
        return lambda machine: machine.resolve(txn_id, commit, succeeded)


@given(COMMANDS)
def test_replicas_stay_identical_across_reloads(
    commands: list[tuple[Any, ...]],
) -> None:
    """This is invariant 13 with transactions. Small limits force evictions and rejected prepares."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rules, "TRANSACTION_OUTCOMES_PER_SHARD_MAX", 2)
        patch.setattr(rules, "TRANSACTIONS_PREPARED_PER_SHARD_MAX", 3)
        live = Machine()
        other = Machine()
        builder = CommandBuilder()
        for what, *rest in commands:
            if what == "reload":
                other = other.reloaded()
                continue
            command = builder.command(
                lambda number: live.transactions.state_of(transaction(number)), what, *rest
            )
            first = command(live)
            second = command(other)
            assert type(first) is type(second)
            if isinstance(first, Locked):
                assert isinstance(second, Locked)
                assert sorted(first.holders) == sorted(second.holders)
            elif not isinstance(first, Exception):
                assert first == second
            assert live.state_hash == other.state_hash
        assert live.stored_rows() == other.stored_rows()
        check(live)
        check(other)


def check(machine: Machine) -> None:
    """Check the invariants of the transaction table, the locks and the key count."""
    transactions = machine.transactions
    locks = machine.transactions.locks
    for txn_id, prepared in transactions.prepared.items():
        assert txn_id not in transactions.ended
        assert txn_id not in transactions.unresolved_commits
        assert [locks.writer(key) for key in locks.held(txn_id).writes] == [txn_id] * len(
            locks.held(txn_id).writes
        )
        assert prepared.index <= machine.applied
    assert transactions.size_bytes == sum(txn_id.size_bytes for txn_id in transactions.prepared.values())
    assert bool(locks) == bool(transactions.prepared)
    assert all(locks.is_locked(key) for key in list(machine.eventual.blocked.keys()))
    assert machine.rows.keys == sum(version.value is not None for _, version in machine.rows.scan(b"", None))
    assert len(transactions.ended) <= rules.TRANSACTION_OUTCOMES_PER_SHARD_MAX


# ---- serializability, checked against a dict -------------------------------------------------------------


def run_branch(state: dict[bytes, bytes], operations: Any) -> list[object]:
    """Evaluate the operations on the dict model, then apply their writes. Return the results."""
    answers: list[object] = []
    for operation in operations:
        if operation.HasField("get"):
            answers.append(state.get(operation.get.key))
        elif operation.HasField("range"):
            answers.append(
                sorted(item for item in state.items() if item[0].startswith(operation.range.prefix))
            )
        elif operation.HasField("delete"):
            answers.append(operation.delete.key in state)
        else:
            answers.append(None)
    for operation in operations:
        if operation.HasField("put"):
            state[operation.put.key] = operation.put.value
        elif operation.HasField("delete"):
            state.pop(operation.delete.key, None)
    return answers


def model_results(results: Any) -> list[object]:
    """Convert the shard's results to the format of `run_branch`."""
    answers: list[object] = []
    for result in map(to_library, results):
        if result.HasField("get"):
            answers.append(result.get.value if result.get.found else None)
        elif result.HasField("range"):
            answers.append([(item.key, item.value) for item in result.range.items])
        else:
            answers.append(result.delete.found if result.HasField("delete") else None)
    return answers


def holds(state: dict[bytes, bytes], txn_part: Part) -> bool:
    """Return True if the part's compares hold in the dict model."""
    return all((compare.key in state) == compare.exists for compare in txn_part.compare)


STRONG = st.lists(
    st.one_of(
        st.tuples(st.just("put"), KEYS, st.binary(max_size=2)),
        st.tuples(st.just("transact"), PARTS),
        st.tuples(st.just("prepare"), NUMBERS, PARTS),
        st.tuples(st.just("end"), NUMBERS, st.booleans()),
        st.tuples(st.just("end"), NUMBERS, st.just(True)),
    ),
    max_size=30,
)


@given(STRONG)
def test_overlapping_transactions_are_serializable(
    steps: list[tuple[Any, ...]],
) -> None:
    """The results in a vote and the final state match a dict that runs each transaction at its commit."""
    machine = Machine()
    state = dict[bytes, bytes]()
    votes: dict[int, tuple[Vote, Part]] = {}
    for what, *rest in steps:
        if what == "put":
            if isinstance(machine.put(*rest), WriteResult):
                state[rest[0]] = rest[1]
        elif what == "transact":
            result = machine.transact(rest[0])
            if isinstance(result, TxnResult):
                response = kv_pb2.TxnResponse.FromString(result.response)
                assert response.succeeded == holds(state, rest[0])
                branch = rest[0].then if response.succeeded else rest[0].otherwise
                assert model_results(response.results) == run_branch(state, branch)
        elif what == "prepare":
            vote = machine.prepare(txn(rest[0]), rest[1])
            if isinstance(vote, Vote) and rest[0] not in votes:
                votes[rest[0]] = vote, rest[1]
        else:
            number, commit = rest
            open_ = machine.transactions.state_of(txn(number)) is State.PREPARED
            vote_and_part = votes.get(number) if open_ else None
            succeeded = vote_and_part is not None and vote_and_part[0].matched
            machine.decide(txn(number), commit, succeeded)
            if vote_and_part is not None and commit:
                vote, txn_part = vote_and_part
                assert succeeded == holds(state, txn_part)
                assert model_results(vote.then if succeeded else vote.otherwise) == run_branch(
                    state, txn_part.then if succeeded else txn_part.otherwise
                )
        found = {
            key: version.value for key, version in machine.rows.scan(b"", None) if version.value is not None
        }
        assert found == state

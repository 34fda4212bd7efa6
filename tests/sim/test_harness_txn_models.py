"""Tests the data models of the transactional workload: each accepts only valid states."""

from __future__ import annotations

import random

import pytest

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shard_of
from tests.sim.history import AppliedWrite, EventualState, EventualWrite, Outcome, check_eventual_contract
from tests.sim.recorded import GREATER, LESS, NOT_EQUAL, holds
from tests.sim.serializability import Seen, Transaction
from tests.sim.workloads.txn import (
    Bank,
    Counters,
    Invariant,
    OnCall,
    Ring,
    Rows,
    State,
    Transfer,
    Versions,
    spread,
)


def state_of(invariant: Invariant, numbers: list[int]) -> dict[bytes, Seen]:
    """Return a state in which the model's keys hold these numbers."""
    return {
        key: Seen(b"%d#t1.%d" % (number, place), place + 1)
        for place, (key, number) in enumerate(zip(invariant.keys, numbers, strict=True))
    }


def with_keys(kind: type[Invariant], count: int) -> Invariant:
    """Return a data model with `count` keys."""
    invariant = kind(random.Random(1), 2)
    invariant.keys = spread(kind.prefix, count, 2)
    return invariant


def record_of(outcome: Outcome, succeeded: bool | None = None) -> Transaction:
    """Return a transaction record with this outcome."""
    return Transaction(0, "c1", {}, {}, {}, outcome=outcome, succeeded=succeeded)


@pytest.mark.parametrize(
    ("kind", "numbers", "is_valid"),
    [
        (Ring, [1, 2, 3, 4, 0], True),
        (Ring, [2, 4, 1, 0, 3], True),
        (Ring, [1, 0, 3, 4, 2], False),
        (Ring, [1, 2, 1, 4, 0], False),
        (Ring, [0, 1, 2, 3, 4], False),
        (Ring, [1, 2, 3, 4, -1], False),
        (Bank, [100, 100, 100, 100], True),
        (Bank, [0, 399, 1, 0], True),
        (Bank, [100, 100, 100, 99], False),
        (Bank, [-1, 201, 100, 100], False),
        (OnCall, [1, 0, 0, 1], True),
        (OnCall, [1, 1, 1, 1], True),
        (OnCall, [1, 1, 0, 0], False),
        (Counters, [7, 7], True),
        (Counters, [7, 8], False),
        (Rows, [3, 3, 3], True),
        (Rows, [3, 3, 2], False),
        (Rows, [2, 3, 3], False),
    ],
)
def test_model_accepts_only_valid_states(kind: type[Invariant], numbers: list[int], is_valid: bool) -> None:
    invariant = with_keys(kind, len(numbers))
    assert (invariant.broken(state_of(invariant, numbers)) == "") == is_valid


@pytest.mark.parametrize(("kind", "shards"), [(Ring, 1), (Ring, 4), (Bank, 2), (OnCall, 2), (Counters, 4)])
def test_initial_state_is_valid_and_spread_over_shards(kind: type[Invariant], shards: int) -> None:
    invariant = kind(random.Random(2), shards)
    assert invariant.broken(state_of(invariant, invariant.numbers())) == ""
    assert [shard_of(key, shards) for key in invariant.keys] == [
        place % shards for place in range(len(invariant.keys))
    ]


def bank_after(records: list[Transaction]) -> tuple[Bank, dict[bytes, Seen]]:
    """Return a bank whose balances and markers show each record moving 10 from account one to account two."""
    bank = with_keys(Bank, 2)
    assert isinstance(bank, Bank)
    for number, record in enumerate(records):
        bank.transfers.append(Transfer(b"transfer%d" % number, bank.keys[0], bank.keys[1], 10, record))
    moved = 10 * len(records)
    state = state_of(bank, [100 - moved, 100 + moved])
    state.update({transfer.marker: Seen(b"10#", 9, 1) for transfer in bank.transfers})
    return bank, state


def test_bank_transfers_acknowledged_and_unknown_pass() -> None:
    """Markers and balances agree, and a transfer with an unknown outcome may or may not have committed."""
    bank, state = bank_after([record_of(Outcome.OK, True), record_of(Outcome.UNKNOWN)])
    assert list(bank.check(state)) == []
    bank.transfers.append(Transfer(b"transfer9", *bank.keys, 10, record_of(Outcome.UNKNOWN)))
    assert list(bank.check({**state, b"transfer9": Seen(None, 0)})) == []


@pytest.mark.parametrize(
    ("record", "marker", "message"),
    [
        (record_of(Outcome.OK, True), Seen(None, 0), "is lost"),
        (record_of(Outcome.FAILED), Seen(b"10#", 9, 1), "definitely failed"),
        (record_of(Outcome.OK, False), Seen(b"10#", 9, 1), "definitely failed"),
        (record_of(Outcome.UNKNOWN), Seen(b"10#", 9, 2), "executed 2 times"),
        (record_of(Outcome.UNKNOWN), Seen(None, 0), "the transfers give"),
    ],
)
def test_bank_transfer_that_contradicts_its_marker_is_detected(
    record: Transaction, marker: Seen, message: str
) -> None:
    """Lost, failed but applied, duplicated and partial transfers each get their own message."""
    bank, state = bank_after([record])
    assert any(message in broken for broken in bank.check({**state, bank.transfers[0].marker: marker}))


@pytest.mark.parametrize(("counted", "passes"), [(1, False), (2, True), (3, True), (4, False)])
def test_lost_or_duplicated_increments_are_detected(counted: int, passes: bool) -> None:
    """Two increments succeeded, one is unknown and two failed, so the count must be two or three."""
    counters = with_keys(Counters, 2)
    assert isinstance(counters, Counters)
    counters.increments = [
        record_of(Outcome.OK, True),
        record_of(Outcome.OK, True),
        record_of(Outcome.OK, False),
        record_of(Outcome.UNKNOWN),
        record_of(Outcome.FAILED),
    ]
    assert (not list(counters.check(state_of(counters, [counted, counted])))) == passes


@pytest.mark.parametrize(("version", "passes"), [(0, False), (1, True), (2, True), (3, False)])
def test_wrong_version_count_is_detected(version: int, passes: bool) -> None:
    """A key's version must lie between the number of acknowledged writes and of possible writes."""
    versions = with_keys(Versions, 1)
    assert isinstance(versions, Versions)
    key = versions.keys[0]
    versions.writes = {
        key: [record_of(Outcome.OK, True), record_of(Outcome.UNKNOWN), record_of(Outcome.FAILED)]
    }
    state: State = {key: Seen(b"1#", 5, version)}
    assert (not list(versions.check(state))) == passes


@pytest.mark.parametrize(
    ("compare", "seen", "expected"),
    [
        (kv_pb2.Compare(value=b"1"), Seen(b"1", 5), True),
        (kv_pb2.Compare(value=b""), Seen(None, 0), False),
        (kv_pb2.Compare(value=b"1", operator=NOT_EQUAL), Seen(None, 0), True),
        (kv_pb2.Compare(value=b"1", operator=LESS), Seen(None, 0), False),
        (kv_pb2.Compare(value=b"1", operator=GREATER), Seen(b"10", 5), True),
        (kv_pb2.Compare(revision=0), Seen(None, 0), True),
        (kv_pb2.Compare(revision=6, operator=LESS), Seen(b"1", 5), True),
        (kv_pb2.Compare(exists=False), Seen(None, 0), True),
        (kv_pb2.Compare(exists=True, operator=NOT_EQUAL), Seen(b"1", 5), False),
    ],
)
def test_comparisons_follow_the_proto_specification(
    compare: kv_pb2.Compare, seen: Seen, expected: bool
) -> None:
    """The server's comparisons are checked against this independent reading of kv.proto."""
    assert holds(compare, seen) == expected


def transaction_write(revision: int, index: int, hlc: int) -> AppliedWrite:
    """Return a transaction's write that was prepared at `revision` and committed at `index`."""
    return AppliedWrite(b"k", revision, hlc, True, place=index)


def eventual_write(name: str, revision: int, hlc: int, base: int) -> AppliedWrite:
    """Return an eventual write that took effect."""
    return AppliedWrite(b"k", revision, hlc, False, base, origin="n1", operation_id=name)


def test_eventual_writes_that_waited_for_a_transaction_pass() -> None:
    """Two blocked writes take effect at the transaction's commit, and a third is superseded there."""
    applied = [
        transaction_write(5, 9, 10),
        eventual_write("0.n1.1.1", 9, 11, 9),
        eventual_write("0.n1.1.2", 9, 12, 9),
    ]
    outcomes = [
        EventualWrite("0.n1.1.1", b"k", True, EventualState.APPLIED, 9),
        EventualWrite("0.n2.1.1", b"k", True, EventualState.SUPERSEDED, 9, 9),
    ]
    assert check_eventual_contract(outcomes, applied) == []


def test_eventual_write_that_has_not_seen_the_vote_of_a_transaction_must_lose() -> None:
    applied = [transaction_write(5, 9, 10), eventual_write("0.n1.1.1", 9, 11, 4)]
    rules = [violation.rule for violation in check_eventual_contract([], applied)]
    assert rules == ["an eventual write never undoes a strong write that it had not seen"]

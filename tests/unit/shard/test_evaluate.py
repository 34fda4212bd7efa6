"""Tests of evaluating one shard's part of a transaction: compares, results, locks and fingerprints."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import kv_pb2
from kvnode import rules
from kvnode.errors import InvalidRequest
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.shard.evaluate import ReadSet, locks_of, prefix_interval
from tests.support.messages import to_generated, to_library
from tests.support.state_machine import Compare, Machine, Part, delete, eventual, get, part, put, ranged, txn

EQUAL = kv_pb2.COMPARE_OPERATOR_EQUAL
UNEQUAL = kv_pb2.COMPARE_OPERATOR_NOT_EQUAL
GREATER = kv_pb2.COMPARE_OPERATOR_GREATER
LESS = kv_pb2.COMPARE_OPERATOR_LESS
UNSET = kv_pb2.COMPARE_OPERATOR_UNSPECIFIED
OPERATORS = (UNSET, EQUAL, UNEQUAL, GREATER, LESS)


def matches(machine: Machine, compares: list[Compare]) -> bool:
    """Return True if all compares hold."""
    return ReadSet(machine.rows).matches([to_generated(compare) for compare in compares], [])


def results_of(
    machine: Machine, operations: list[kv_pb2.BatchOperation], revision: int
) -> list[kv_pb2.BatchResult]:
    """Return the results of the operations as library messages."""
    results = ReadSet(machine.rows).results([to_generated(operation) for operation in operations], revision)
    return [to_library(result) for result in results]


def read(machine: Machine, txn_part: Part) -> ReadSet:
    """Evaluate the compares and both branches of a part, and return the read set."""
    read_set = ReadSet(machine.rows)
    parsed = to_generated(txn_part)
    read_set.matches(parsed.compare, [])
    for branch in (parsed.then, parsed.otherwise):
        read_set.results(branch, 0)
    return read_set


def fingerprint(machine: Machine, txn_part: Part) -> int:
    """Return the fingerprint of everything that the part reads."""
    return read(machine, txn_part).fingerprint


@pytest.fixture
def machine() -> Machine:
    """Return a state machine in which "k" is "m" at revision 2 and "deleted" has a tombstone."""
    machine = Machine()
    machine.put(b"deleted")
    machine.put(b"k", b"m")
    machine.delete(b"deleted")
    return machine


@pytest.mark.parametrize(
    ("operand", "holding"),
    [
        ({"value": b"m"}, (UNSET, EQUAL)),
        ({"value": b"a"}, (UNEQUAL, GREATER)),
        ({"value": b"z"}, (UNEQUAL, LESS)),
        ({"value": b""}, (UNEQUAL, GREATER)),
        ({"value": b"m\0"}, (UNEQUAL, LESS)),
        ({"revision": 2}, (UNSET, EQUAL)),
        ({"revision": 1}, (UNEQUAL, GREATER)),
        ({"revision": 3}, (UNEQUAL, LESS)),
        ({"revision": 0}, (UNEQUAL, GREATER)),
        ({"exists": True}, (UNSET, EQUAL)),
        ({"exists": False}, (UNEQUAL,)),
    ],
)
def test_compare_operators_on_existing_key(
    machine: Machine, operand: dict[str, object], holding: tuple[int, ...]
) -> None:
    """Values compare bytewise and revisions numerically. The default operator is equality."""
    operators = OPERATORS if "exists" not in operand else (UNSET, EQUAL, UNEQUAL)
    found = [op for op in operators if matches(machine, [Compare(key=b"k", operator=op, **operand)])]
    assert tuple(found) == holding


@pytest.mark.parametrize("key", [b"deleted", b"absent"])
@pytest.mark.parametrize(
    ("operand", "holding"),
    [
        ({"value": b""}, (UNEQUAL,)),
        ({"value": b"m"}, (UNEQUAL,)),
        ({"revision": 0}, (UNSET, EQUAL)),
        ({"revision": 3}, (UNEQUAL, LESS)),
        ({"exists": True}, (UNEQUAL,)),
        ({"exists": False}, (UNSET, EQUAL)),
    ],
)
def test_compare_operators_on_missing_key(
    machine: Machine, key: bytes, operand: dict[str, object], holding: tuple[int, ...]
) -> None:
    """A missing or deleted key has revision 0 and no value, so it does not even equal the empty value."""
    operators = OPERATORS if "exists" not in operand else (UNSET, EQUAL, UNEQUAL)
    assert (
        tuple(op for op in operators if matches(machine, [Compare(key=key, operator=op, **operand)]))
        == holding
    )


def test_all_compares_must_hold(machine: Machine) -> None:
    """An empty list of compares holds."""
    holds = Compare(key=b"k", revision=2)
    fails = Compare(key=b"k", exists=False)
    assert [matches(machine, compares) for compares in ([], [holds], [holds, fails], [fails])] == [
        True,
        True,
        False,
        False,
    ]


# ---- results -------------------------------------------------------------------------------------------


def test_results_follow_operation_order(machine: Machine) -> None:
    """A write returns its future revision, and a delete also reports whether the key existed."""
    operations = [put(b"k"), get(b"k"), delete(b"k"), delete(b"deleted"), get(b"deleted"), ranged(b"k")]
    results = results_of(machine, operations, 9)
    assert [item.WhichOneof("result") for item in results] == [
        "put",
        "get",
        "delete",
        "delete",
        "get",
        "range",
    ]
    assert (results[0].put.revision, results[2].delete.revision) == (9, 9)
    found = results[1].get
    assert (found.found, found.value, found.revision, found.create_revision, found.version) == (
        True,
        b"m",
        2,
        2,
        1,
    )
    assert [results[2].delete.found, results[3].delete.found, results[4].get.found] == [True, False, False]
    assert [(item.key, item.value) for item in results[5].range.items] == [(b"k", b"m")]


def test_range_in_transaction_returns_one_page(machine: Machine) -> None:
    """The page has live keys in order. A truncated page's token is the last key scanned."""
    for number in range(5):
        machine.put(b"r%d" % number)
    machine.delete(b"r0")
    (result,) = results_of(machine, [ranged(b"r", limit=3, keys_only=True)], 0)
    page = result.range
    assert [item.key for item in page.items] == [b"r1", b"r2", b"r3"]
    assert ([item.value for item in page.items], page.count, page.next_page_token) == ([b""] * 3, 3, b"r3")
    (whole,) = results_of(machine, [ranged(b"r", limit=4)], 0)
    assert (whole.range.count, whole.range.next_page_token) == (4, b"")


def test_range_stops_at_scan_limit_among_tombstones(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "STEP_WORK_MAX", 2)
    for number in range(4):
        (machine.put if number == 3 else machine.delete)(b"r%d" % number)
    (result,) = results_of(machine, [ranged(b"r")], 0)
    assert (result.range.count, result.range.next_page_token) == (0, b"r1")


def test_results_over_size_limit_are_rejected(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit applies to the sum over all operations."""
    machine.put(b"large", bytes(300))
    monkeypatch.setattr(rules, "TRANSACTION_RESULTS_SIZE_BYTES_MAX", 700)
    assert len(results_of(machine, [get(b"large")] * 2, 0)) == 2
    with pytest.raises(InvalidRequest) as refused:
        results_of(machine, [get(b"large")] * 3, 0)
    assert refused.value.field == "then"


# ---- locks ---------------------------------------------------------------------------------------------


def test_part_locks_keys_of_both_branches() -> None:
    """Written keys are locked exclusively even if also read. Compares, gets and ranges take shared locks."""
    exists = [Compare(key=key, exists=True) for key in (b"c", b"w")]
    txn_part = part(
        put(b"w"),
        get(b"g"),
        ranged(b"p"),
        compare=exists,
        otherwise=[delete(b"d"), get(b"w"), ranged(b"q\xff")],
    )
    assert locks_of(to_generated(txn_part)) == Locks(
        (b"w", b"d"), (b"c", b"g"), (Interval(b"p", b"q"), Interval(b"q\xff", b"r"))
    )


@given(st.binary(max_size=3), st.binary(max_size=4))
def test_prefix_interval_contains_exactly_keys_with_prefix(prefix: bytes, key: bytes) -> None:
    """This includes prefixes that end in 0xff or consist only of 0xff."""
    assert prefix_interval(prefix).holds(key) == key.startswith(prefix)
    assert prefix_interval(prefix).holds(prefix + key)


# ---- fingerprints --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "changes"),
    [(b"g", True), (b"c", True), (b"d", True), (b"p1", True), (b"p2", True), (b"w", False), (b"x", False)],
)
@pytest.mark.parametrize("kind", ["put", "delete", "eventual"])
def test_fingerprint_changes_only_when_read_key_is_written(key: bytes, changes: bool, kind: str) -> None:
    """Any kind of write counts, even one that keeps the value or adds a new key to a range."""
    machine = Machine()
    for old in (b"g", b"c", b"d", b"w", b"p1"):
        machine.put(old)
    txn_part = part(
        get(b"g"), ranged(b"p"), compare=[Compare(key=b"c", exists=True)], otherwise=[delete(b"d"), put(b"w")]
    )
    before = fingerprint(machine, txn_part)
    if kind == "eventual":
        machine.sequence(eventual(1, key, b"v"))
    else:
        getattr(machine, kind)(key)
    assert (fingerprint(machine, txn_part) != before) is changes


def test_fingerprint_changes_at_commit_not_at_prepare() -> None:
    """A reloaded replica computes the same fingerprint."""
    machine = Machine()
    txn_part = part(get(b"g"))
    machine.put(b"g")
    before = fingerprint(machine, txn_part)
    machine.prepare(txn(1), part(put(b"g")))
    assert fingerprint(machine, txn_part) == fingerprint(machine.reloaded(), txn_part) == before
    machine.decide(txn(1))
    assert fingerprint(machine, txn_part) == fingerprint(machine.reloaded(), txn_part) != before


@pytest.mark.parametrize(
    "txn_part", [part(get(b"g")), part(ranged(b"g")), part(compare=[Compare(key=b"g", exists=False)])]
)
def test_fingerprint_of_missing_key_changes_after_tombstone_gc(txn_part: Part) -> None:
    """If the key was written and deleted between two reads, the GC threshold is the only evidence."""
    machine = Machine()
    before = fingerprint(machine, txn_part)
    machine.put(b"g")
    machine.delete(b"g")
    machine.collect(machine.applied)
    assert machine.rows.version(b"g") is None
    assert fingerprint(machine, txn_part) != before


def test_read_set_newest_is_highest_index_read() -> None:
    """A transaction's write counts at its commit index, and a missing key at the GC threshold."""
    machine = Machine()
    machine.delete(b"gone")
    machine.prepare(txn(1), part(put(b"g")))
    machine.put(b"h")
    machine.decide(txn(1))
    machine.put(b"unseen")
    machine.collect(1)
    for txn_part, newest in (
        (part(), 0),
        (part(get(b"gone")), 1),
        (part(get(b"h")), 3),
        (part(get(b"h"), get(b"g")), 4),
        (part(ranged(b"g")), 4),
        (part(ranged(b"x")), 1),
        (part(compare=[Compare(key=b"h", exists=True), Compare(key=b"g", exists=True)]), 4),
    ):
        assert read(machine, txn_part).newest == newest


def test_ranges_of_a_part_share_one_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """A range that is more work than one step is truncated. A part that exceeds its budget is rejected."""
    machine = Machine()
    for number in range(4):
        machine.put(b"r%d" % number)
    monkeypatch.setattr(rules, "STEP_WORK_MAX", 3)
    monkeypatch.setattr(rules, "ENTRY_WORK_MAX", 6)
    (result,) = results_of(machine, [ranged(b"r")], 0)
    assert (result.range.count, result.range.next_page_token) == (3, b"r2")
    with pytest.raises(InvalidRequest, match="too much work"):
        results_of(machine, [ranged(b"r"), ranged(b"r")], 0)
    assert len(results_of(machine, [ranged(b"r"), ranged(b"nothing")], 0)) == 2

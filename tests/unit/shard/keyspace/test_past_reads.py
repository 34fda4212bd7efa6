"""Tests the results and the work of reads at a past revision, which use the index of the history."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from kvnode import rules
from kvnode.shard.keyspace import change_index, evaluate
from kvnode.shard.keyspace.change_index import limit_memory
from tests.support.keyspaces import ALL, KeyspaceMachine, delete_op, put_op, range_op, request_of, response_of

PODS = [b"pods/%03d" % number for number in range(200)]
CHANGES = 4_000


def write(m: KeyspaceMachine, operations: Iterable[Any]) -> None:
    """Apply the operations in transactions of 100."""
    listed = list(operations)
    for first in range(0, len(listed), 100):
        m.change(txn={"success": listed[first : first + 100]})


def list_pods(m: KeyspaceMachine, revision: int) -> int:
    """List the keys in pages, check them, and return the work."""
    m.keyspace.counts.clear()
    before = m.core.meter.total
    for first in range(0, len(PODS), 20):
        start = PODS[first - 1] + b"\0" if first else b"pods/"
        page = m.read(key=start, range_end=b"pods0", limit=20, revision=revision)
        assert [(kv.key, kv.value) for kv in page.kvs] == [(key, b"first") for key in PODS[first:][:20]]
        assert page.count == len(PODS) - first
    return m.core.meter.total - before


def change_other_keys(m: KeyspaceMachine) -> None:
    write(m, (put_op(b"events/%d" % number) for number in range(CHANGES)))


def change_one_listed_key(m: KeyspaceMachine) -> None:
    for _ in range(CHANGES):
        m.set(PODS[-1])


def change_all_listed_keys(m: KeyspaceMachine) -> None:
    write(m, (put_op(key) for key in PODS * (CHANGES // len(PODS))))


def delete_all_listed_keys(m: KeyspaceMachine) -> None:
    m.change(delete_range=ALL)
    m.collect(m.applied)
    change_other_keys(m)


def create_and_delete_keys_in_the_range(m: KeyspaceMachine) -> None:
    write(m, (put_op(b"pods/new/%d" % number) for number in range(CHANGES // 2)))
    m.change(delete_range={"key": b"pods/new/", "range_end": b"pods/new0"})
    m.collect(m.applied)


@pytest.fixture
def pods() -> KeyspaceMachine:
    """The keys `PODS`, at revision 3."""
    m = KeyspaceMachine()
    write(m, (put_op(key, b"first") for key in PODS))
    return m


@pytest.mark.parametrize(
    "change",
    [
        change_other_keys,
        change_one_listed_key,
        change_all_listed_keys,
        delete_all_listed_keys,
        create_and_delete_keys_in_the_range,
    ],
)
def test_list_of_the_past_reads_later_changes_only_once_after_a_restart(
    pods: KeyspaceMachine, change: Callable[[KeyspaceMachine], None]
) -> None:
    fresh = list_pods(pods, 3)
    change(pods)
    assert list_pods(pods, 3) < 3 * fresh
    pods.restart()
    assert list_pods(pods, 3) < 3 * fresh + 2 * CHANGES
    assert list_pods(pods, 3) < 3 * fresh


def test_get_of_a_changed_or_missing_key_reads_few_rows(pods: KeyspaceMachine) -> None:
    change_one_listed_key(pods)
    before = pods.core.meter.total
    assert pods.read(key=PODS[-1], revision=1_003).kvs[0].version == 1_001
    assert not pods.read(key=b"missing", revision=3).kvs
    assert pods.core.meter.total - before < 20


def test_restarted_replica_indexes_only_as_far_back_as_it_is_asked_and_in_slices(
    pods: KeyspaceMachine,
) -> None:
    change_other_keys(pods)
    pods.restart()
    before = pods.core.meter.total
    assert pods.read(key=b"missing", revision=pods.revision - 1).count == 0
    assert pods.core.meter.total - before < 200
    for _ in pods.begin_read(range={"key": b"missing", "revision": 3}).run():
        assert pods.core.meter.total - before < 2 * rules.KEYSPACE_SLICE_COST
        before = pods.core.meter.total


def test_work_of_an_entry_does_not_depend_on_the_index(pods: KeyspaceMachine) -> None:
    """Otherwise a restarted replica could refuse an entry that the others apply (invariant 13)."""
    change_other_keys(pods)
    request = request_of(txn={"success": [range_op(key=b"missing", revision=3)]})
    works = []
    for _ in range(2):
        before = pods.core.meter.total
        list(evaluate.Evaluation(pods.core.rows, pods.keyspace, request, True).run())
        works.append(pods.core.meter.total - before)
        pods.restart()
    assert works[0] == works[1]


def test_index_follows_compaction_and_the_memory_limit(
    pods: KeyspaceMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_index, "SEGMENT_CHANGES_MAX", 100)
    change_other_keys(pods)
    index = pods.keyspace.index
    small = KeyspaceMachine()
    small.set(b"a")
    size_bytes_max = index.size_bytes // 2
    limit_memory([small.keyspace.index, index], size_bytes_max)
    list_pods(pods, 3)
    assert 0 < small.keyspace.index.size_bytes < index.size_bytes <= size_bytes_max
    index.discard_before(pods.revision + 1)
    assert index.size_bytes == 0


def test_revision_that_a_migration_has_copied_in_part_does_not_show_in_the_past() -> None:
    def event(key: bytes, revision: int) -> dict[str, Any]:
        return {"kv": {"key": key, "value": b"%d" % revision, "mod_revision": revision}}

    m = KeyspaceMachine(following=True)
    m.change(copy={"keys": [event(key, 5)["kv"] for key in (b"a", b"b")], "revision": 5})
    m.change(copy={"events": [event(b"c", 6), event(b"c", 7), event(b"a", 8)], "revision": 7})
    m.restart()
    m.change(copy={"events": [event(b"b", 8)], "first_ordinal": 1, "revision": 7})
    assert [kv.value for kv in m.read(**ALL, revision=6).kvs] == [b"5", b"5", b"6"]


@pytest.mark.parametrize("seed", range(12))
def test_reads_are_exact_among_writes_restarts_and_evictions(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(change_index, "SEGMENT_CHANGES_MAX", rng.choice((1, 4, 50)))
    size_bytes_max = rng.choice((0, 2_000, 1 << 20))
    monkeypatch.setattr(rules, "KEYSPACE_SLICE_COST", rng.choice((1, 5)))
    keys = [b"%02d" % number for number in range(30)]
    m = KeyspaceMachine()
    states: dict[int, list[Any]] = {}

    def disturb() -> None:
        first, second, third = rng.sample(keys, 3)
        deletes = [delete_op(key=rng.choice((first, third)))]
        puts = [put_op(key, rng.randbytes(2)) for key in (first, second)]
        m.change(txn={"success": [{"request_txn": {"success": each}} for each in (puts, deletes)]})
        states[m.revision] = list(m.read(**ALL).kvs)
        if rng.random() < 0.2:
            m.collect(m.applied)
        if rng.random() < 0.2:
            limit_memory([m.keyspace.index], size_bytes_max)

    for _ in range(25):
        disturb()
        if rng.random() < 0.3:
            m.restart()
        reads = []
        for revision in rng.choices(list(states), k=2):
            start, end = sorted(rng.sample(keys, 2))
            fields = {"key": start, "range_end": end, "revision": revision, "limit": rng.choice((1, 3, 99))}
            evaluation = m.begin_read(range=fields)
            expected = [kv for kv in states[revision] if start <= kv.key < end]
            reads.append((evaluation, evaluation.run(), expected, fields["limit"]))
        while [read for read in reads if next(read[1], True) is None]:
            if rng.random() < 0.05:
                disturb()
        for evaluation, _, expected, limit in reads:
            response = response_of(evaluation)
            assert (list(response.kvs), response.count) == (expected[:limit], len(expected))

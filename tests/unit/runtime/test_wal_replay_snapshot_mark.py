"""Tests of how WAL replay treats the entries before and after a snapshot mark."""

from __future__ import annotations

from kvapi.v1 import replication_pb2
from kvnode.runtime.wal_replay import SNAPSHOT_MARK, ShardRecovery
from kvnode.types import Entry


def _recovered(*records: tuple[int, int, int]) -> ShardRecovery:
    found = ShardRecovery()
    for index, term, kind in records:
        found.on_entry(Entry(index, term, kind, b""))
    return found


def test_entries_after_a_mark_survive_conflicting_entries_before_it() -> None:
    """A snapshot at index 10, term 4 replaced entries of term 1. Entry 11 was acknowledged afterwards."""
    found = _recovered((9, 1, 1), (10, 1, 1), (11, 1, 1), (10, 4, SNAPSHOT_MARK), (11, 5, 1))
    log = found.log(0, flushed=10, flushed_term=4, entries_retained=100)
    assert (log.offset, log.offset_term, log.last_index, log.term(11)) == (10, 4, 11, 5)


def test_entries_before_a_mark_are_not_retained() -> None:
    """They may conflict with the snapshot, so they must not be sent to slow followers."""
    found = _recovered((8, 1, 1), (9, 1, 1), (10, 4, SNAPSHOT_MARK), (11, 5, 1))
    assert found.log(0, flushed=11, flushed_term=5, entries_retained=100).first_index == 11


def test_log_continues_from_a_mark_beyond_its_last_entry() -> None:
    found = _recovered((3, 1, 1), (10, 4, SNAPSHOT_MARK), (11, 4, 1), (12, 4, 1))
    log = found.log(0, flushed=10, flushed_term=4, entries_retained=100)
    assert (log.offset, log.last_index, log.stable) == (10, 12, 12)


def test_store_wins_after_a_crash_before_the_mark_was_written() -> None:
    """Entries that conflict with the snapshot's term are discarded, and matching ones are kept."""
    contradicted = _recovered((9, 1, 1), (10, 1, 1), (11, 1, 1))
    assert contradicted.log(0, flushed=10, flushed_term=4, entries_retained=100).last_index == 10
    matching = _recovered((9, 4, 1), (10, 4, 1), (11, 4, 1))
    assert matching.log(0, flushed=10, flushed_term=4, entries_retained=100).last_index == 11


def test_mark_of_a_removed_replica_discards_its_entries_and_eventual_writes() -> None:
    """Other replicas have this data, so it must not return if the shard is added again."""
    found = _recovered((9, 1, 1), (10, 1, 1))
    found.eventual.append(replication_pb2.EventualWrite(key=b"k"))
    found.on_entry(Entry(0, 0, SNAPSHOT_MARK, b""))
    empty = found.log(0, flushed=0, flushed_term=0, entries_retained=100)
    assert (found.eventual, empty.offset, empty.last_index) == ([], 0, 0)
    found.on_entry(Entry(1, 3, 1, b""))
    assert found.log(0, flushed=0, flushed_term=0, entries_retained=100).last_index == 1

"""Tests of the in-memory Raft log: appends, durability, truncation, compaction and conflict hints."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.invariant import InvariantViolated
from kvnode.protocol.raft.log import RaftLog
from kvnode.types import Entry


def entries(*terms: int, first: int = 1) -> list[Entry]:
    """Return entries with these terms, starting at index `first`."""
    return [Entry(first + i, term, 1, b"%d" % term) for i, term in enumerate(terms)]


def test_recovered_entries_are_stable() -> None:
    log = RaftLog(3, 1, entries(1, 2, first=4))
    assert (log.first_index, log.last_index, log.last_term, log.stable) == (4, 5, 2, 5)
    assert [log.term(index) for index in (2, 3, 4, 5, 6)] == [None, 1, 1, 2, None]


def test_append_with_a_gap_violates_an_invariant() -> None:
    with pytest.raises(InvariantViolated):
        RaftLog(0, 0, entries(1)).append(entries(1, first=3))


def test_entries_become_stable_only_when_their_index_and_term_are_durable() -> None:
    log = RaftLog()
    log.append(entries(1, 1))
    assert log.stable == 0
    log.on_durable(2, 7)
    assert log.stable == 0
    log.on_durable(2, 1)
    assert log.stable == 2
    log.on_durable(1, 1)
    assert log.stable == 2


def test_durable_write_of_a_replaced_entry_makes_nothing_stable() -> None:
    """The entry was truncated during the write, and its replacement is not on disk yet."""
    log = RaftLog()
    log.append(entries(1, 1))
    log.truncate(2)
    log.append(entries(2, first=2))
    log.on_durable(2, 1)
    assert log.stable == 0


def test_truncation_lowers_the_stable_index() -> None:
    log = RaftLog(0, 0, entries(1, 1, 1))
    log.truncate(2)
    assert (log.last_index, log.stable) == (1, 1)


def test_compaction_keeps_the_term_of_the_last_compacted_entry() -> None:
    """The term is needed for the consistency check of an append that follows that entry."""
    log = RaftLog(0, 0, entries(1, 2, 3))
    log.compact(2)
    assert (log.offset, log.offset_term, log.first_index, log.last_index) == (2, 2, 3, 3)
    log.compact(1)
    assert log.offset == 2
    with pytest.raises(InvariantViolated):
        log.slice(2, 100)


def test_compacting_unstable_entries_violates_an_invariant() -> None:
    log = RaftLog()
    log.append(entries(1))
    with pytest.raises(InvariantViolated):
        log.compact(1)


def test_reset_to_a_matching_entry_keeps_the_later_entries() -> None:
    """The entries after the snapshot may already have been acknowledged."""
    log = RaftLog(0, 0, entries(1, 1, 2))
    log.reset(2, 1)
    assert (log.offset, log.last_index, log.stable) == (2, 3, 3)


def test_reset_to_a_conflicting_entry_discards_the_log() -> None:
    log = RaftLog(0, 0, entries(1, 1, 1))
    log.reset(2, 5)
    assert (log.offset, log.offset_term, log.last_index, log.stable) == (2, 5, 2, 2)


def test_slice_returns_at_least_one_entry() -> None:
    """An entry above the size limit must not block replication."""
    log = RaftLog(0, 0, [Entry(i, 1, 1, bytes(100)) for i in range(1, 6)])
    assert [entry.index for entry in log.slice(2, 1)] == [2]
    assert [entry.index for entry in log.slice(2, 250)] == [2, 3]


@pytest.mark.parametrize(
    ("last_index", "last_term", "expected"),
    [(3, 2, True), (4, 2, True), (2, 2, False), (1, 3, True), (9, 1, False)],
)
def test_is_up_to_date_compares_last_term_then_length(
    last_index: int, last_term: int, expected: bool
) -> None:
    """This is the election restriction of section 3.6.1."""
    assert RaftLog(0, 0, entries(1, 1, 2)).is_up_to_date(last_index, last_term) is expected


@pytest.mark.parametrize(
    ("index", "limit", "expected"),
    [(6, 9, (6, 5)), (6, 4, (4, 3)), (6, 2, (2, 1)), (6, 0, (0, 0)), (99, 5, (6, 5)), (3, 3, (3, 3))],
)
def test_conflict_hint_skips_all_later_terms(index: int, limit: int, expected: tuple[int, int]) -> None:
    """The hint skips whole terms in one step (section 3.5)."""
    assert RaftLog(0, 0, entries(1, 1, 3, 3, 5, 5)).conflict_hint(index, limit) == expected


@given(
    st.lists(st.integers(1, 5), max_size=12).map(sorted),
    st.lists(st.integers(1, 5), max_size=12).map(sorted),
)
def test_conflict_hints_never_fall_below_the_last_common_entry(mine: list[int], theirs: list[int]) -> None:
    common = 0
    while common < min(len(mine), len(theirs)) and mine[common] == theirs[common]:
        common += 1
    # By Log Matching, the logs have nothing in common after their first difference.
    follower = RaftLog(0, 0, entries(*theirs))
    leader = RaftLog(0, 0, entries(*mine))
    previous = leader.last_index
    hint_index, hint_term = follower.conflict_hint(previous, leader.term(previous) or 0)
    assert hint_index >= common
    assert leader.conflict_hint(hint_index, hint_term)[0] >= common


def test_size_bytes_after_tracks_appends_truncation_compaction_and_reset() -> None:
    log = RaftLog(0, 0, [Entry(index, 1, 1, bytes(10**index)) for index in (1, 2, 3)])
    assert [log.size_bytes_after(index) for index in range(5)] == [1110, 1100, 1000, 0, 0]
    log.truncate(3)
    log.append([Entry(3, 2, 1, bytes(7))])
    log.compact(1)
    assert [log.size_bytes_after(index) for index in range(4)] == [107, 107, 7, 0]
    log.reset(9, 3)
    log.append([Entry(10, 3, 1, bytes(5))])
    assert log.size_bytes_after(0) == 5

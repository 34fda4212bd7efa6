"""Searches all schedules of the commit protocol's model with Spin. `pytest -s` prints what each one finds."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

import pytest

from tests.support import spin
from tests.support.spin import IncompleteSearch

NO_EVICTION = "EVICT_RESULTS=0 EVICT_OUTCOMES=0"

search = partial(spin.search, Path(__file__).with_name("two_phase_commit.pml"))


@pytest.mark.parametrize(
    ("options", "is_large"),
    [
        ("SHARDS=2 ATTEMPTS=2 PUTS=1", True),
        ("SHARDS=3 ATTEMPTS=1", False),
        (f"SHARDS=2 ATTEMPTS=3 PUTS=0 {NO_EVICTION}", False),
    ],
)
def test_no_schedule_violates_a_guarantee(tmp_path: Path, options: str, is_large: bool) -> None:
    """Invariants 9, 10 and 12."""
    result = search(tmp_path, options, is_large=is_large)
    assert result.violated is None, result.schedule


def test_old_is_new_tells_the_retry_of_a_commit_that_its_comparison_failed(tmp_path: Path) -> None:
    """The old rule ignored `after`, so a recreated session made an executed request look new."""
    result = search(tmp_path, "BUG=OLD_IS_NEW ONLY=MISMATCH_WROTE_NOTHING ATTEMPTS=1 EVICT_OUTCOMES=0")
    assert result.violated == "MISMATCH_WROTE_NOTHING"
    steps = ("answers THEN", "evicts the session\n", "creates its session", "can never hold")
    assert re.search(".*".join(steps), result.schedule, re.DOTALL), result.schedule


@pytest.mark.parametrize(
    ("bug", "violated", "bounds"),
    [
        ("OLD_DECIDE", "REJECTED_IS_NOT_EXECUTED", "EVICT_OUTCOMES=0"),
        ("DECIDE_IGNORES_PREPARED", "REJECTED_IS_NOT_EXECUTED", NO_EVICTION),
        ("SESSION_WITHOUT_AFTER", "AT_MOST_ONCE", "EVICT_OUTCOMES=0"),
        ("PUSH_ABORTS_WITH_ALL_VOTES", "ACKNOWLEDGED_COMMITS", "ATTEMPTS=1"),
        ("PUSH_LOGS_NO_ABORT", "ACKNOWLEDGED_COMMITS", "ATTEMPTS=1"),
        ("ONLY_ANCHOR_PUSHES", "LOCKS_RELEASED", "ATTEMPTS=1"),
        ("ERROR_PROVES_NO_VOTE", "FAILED_ATTEMPT_ABORTS", "ATTEMPTS=1"),
        ("FAILED_MEANS_ABORTED", "VALID_TRANSITIONS", "ATTEMPTS=1"),
        ("FORGET_EARLY", "ATOMICITY", "ATTEMPTS=1"),
        ("EARLY_COMMIT_NOT_KEPT", "ATOMICITY", "ATTEMPTS=1"),
        ("PUSH_IGNORES_EARLY_COMMIT", "ATOMICITY", "ATTEMPTS=1"),
        ("PUSH_RESOLVES_EARLY", "ATOMICITY", "ATTEMPTS=1"),
        ("READ_IGNORES_LOCKS", "REAL_TIME_READS", "ATTEMPTS=1"),
        ("PUT_IGNORES_LOCKS", "ISOLATION", "ATTEMPTS=1"),
    ],
)
def test_search_finds_deliberate_bug(tmp_path: Path, bug: str, violated: str, bounds: str) -> None:
    assert search(tmp_path, f"BUG={bug} ONLY={violated} {bounds}").violated == violated


@pytest.mark.parametrize("violated", ["REJECTION_IS_FINAL", "REFUSED_IS_NOT_EXECUTED"])
def test_definite_error_does_not_cover_other_calls_of_the_request(tmp_path: Path, violated: str) -> None:
    """The SDK therefore raises `OutcomeUnknown` if an earlier call has an unknown outcome."""
    assert search(tmp_path, f"ONLY={violated} PUTS=0 {NO_EVICTION}").violated == violated


def test_late_push_may_ask_a_shard_to_abort_what_it_has_committed(tmp_path: Path) -> None:
    """A push treats a commit that the anchor has evicted as an abort, and the shard must ignore that."""
    result = search(tmp_path, "ONLY=RESOLVE_MATCHES_OUTCOME ATTEMPTS=1 PUTS=0 EVICT_RESULTS=0")
    assert result.violated == "RESOLVE_MATCHES_OUTCOME"


def test_search_that_reaches_the_depth_limit_fails(tmp_path: Path) -> None:
    with pytest.raises(IncompleteSearch, match="depth too small"):
        search(tmp_path, f"ATTEMPTS=1 {NO_EVICTION}", depth_max=30)


def test_search_that_reaches_the_memory_limit_fails(tmp_path: Path) -> None:
    with pytest.raises(IncompleteSearch, match="MEMLIM"):
        search(tmp_path, "ATTEMPTS=2", memory_mib_max=8)

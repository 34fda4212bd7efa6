"""Tests of `ShardWaiters`: which events wake which waiters."""

from __future__ import annotations

import pytest

from kvnode.errors import Unavailable
from kvnode.shard.waiters import ShardWaiters


def tokens(replies: list[object]) -> list[object]:
    """Return the waiters that the replies are addressed to."""
    return [reply.token for reply in replies]  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("applied", "holds_more", "woken"), [(5, False, []), (6, False, ["x"]), (5, True, ["x"])]
)
def test_change_waiter_wakes_once_on_new_entry_or_pending_write(
    applied: int, holds_more: bool, woken: list[str]
) -> None:
    waiters = ShardWaiters(5)
    waiters.for_change("x")
    assert tokens(waiters.released_by_state(applied, holds_more)) == woken  # type: ignore[arg-type]
    assert waiters.released_by_state(applied, False) == []


def test_index_waiters_wake_when_their_index_is_applied() -> None:
    waiters = ShardWaiters(0)
    for token, index in (("a", 3), ("b", 1), ("c", 2)):
        waiters.for_applied(index, token)
    assert [(r.token, r.result) for r in waiters.released_by_state(2, False)] == [("b", 1), ("c", 2)]
    assert tokens(waiters.released_by_state(3, False)) == ["a"]  # type: ignore[arg-type]


def test_leader_waiters_wake_only_when_leadership_changes() -> None:
    """A change is a new leader, a new term, or the start or end of a leadership transfer."""
    waiters = ShardWaiters(0)
    waiters.for_leader("x")
    assert waiters.released_by_leader(("", 0, False)) == []
    assert tokens(waiters.released_by_leader(("a", 1, False))) == ["x"]  # type: ignore[arg-type]
    waiters.for_leader("y")
    assert waiters.released_by_leader(("a", 1, False)) == []
    assert tokens(waiters.released_by_leader(("a", 1, True))) == ["y"]  # type: ignore[arg-type]


def test_stop_fails_all_waiters() -> None:
    waiters = ShardWaiters(0)
    error = Unavailable("n1 is stopping")
    waiters.for_applied(3, "a")
    waiters.for_change("b")
    waiters.for_end("c")
    waiters.for_leader("d")
    assert [(reply.token, reply.result) for reply in waiters.released_by_stop(error)] == [
        (token, error) for token in "abcd"
    ]
    assert waiters.released_by_stop(error) == []
    assert waiters.released_by_state(9, True) == []


def test_cancelled_waiter_is_removed_from_all_queues() -> None:
    """Requests that time out must not accumulate."""
    waiters = ShardWaiters(0)
    waiters.for_change("x")
    waiters.for_applied(1, "x")
    waiters.for_leader("x")
    waiters.forget("x")
    waiters.forget("never there")
    assert waiters.released_by_state(9, True) == []
    assert waiters.released_by_stop(Unavailable("x")) == []


def test_lock_waiters_wake_only_on_next_release() -> None:
    """Other entries and pending writes release no locks. A waiter wakes only once."""
    waiters = ShardWaiters(0)
    waiters.for_end("x")
    waiters.for_end("y")
    assert waiters.released_by_state(7, True, releases=0) == []
    assert [(r.token, r.result) for r in waiters.released_by_state(8, False, releases=1)] == [
        ("x", None),
        ("y", None),
    ]
    assert waiters.released_by_state(9, False, releases=2) == []


@pytest.mark.parametrize("releases", [3, 9])
def test_lock_waiter_wakes_on_any_change_of_release_count(releases: int) -> None:
    """The count can jump by more than one, and it restarts after a snapshot."""
    waiters = ShardWaiters(0)
    waiters.released_by_state(1, False, releases=5)
    waiters.for_end("x")
    assert waiters.released_by_state(1, False, releases=5) == []
    assert tokens(waiters.released_by_state(1, False, releases=releases)) == ["x"]  # type: ignore[arg-type]


def test_cancelled_lock_waiter_is_removed() -> None:
    """Other lock waiters remain, even across a leader change."""
    waiters = ShardWaiters(0)
    waiters.for_end("x")
    waiters.for_end("y")
    waiters.forget("x")
    assert waiters.released_by_leader(("a", 1, False)) == []
    assert tokens(waiters.released_by_state(1, False, releases=1)) == ["y"]  # type: ignore[arg-type]

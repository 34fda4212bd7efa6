"""The search for a first map: whom to ask, and when."""

from __future__ import annotations

import grpc
import pytest

from kvclient import errors
from kvclient._discovery import STAGGER_S, SeedDiscovery
from kvcommon.status import CONNECT_FAILED


def refused() -> errors.Unavailable:
    """Nobody listens."""
    return errors.Unavailable("connection refused", reason=CONNECT_FAILED, definite=True)


def test_next_silent_address_delays_the_following_by_a_quarter_of_a_second() -> None:
    """A host that swallows packets is not waited for; one that refuses is followed at once."""
    search = SeedDiscovery(("a", "b", "c"), 2.0)
    assert [search.next(0.0), search.next(0.0)] == ["a", None]
    assert search.next_at() == STAGGER_S
    assert search.next(STAGGER_S) == "b"
    search.on_failure("b", refused(), 0.3)
    assert search.next(0.3) == "c"
    assert search.next(9.0) == "a"


def test_on_failure_of_all_is_a_round_then_a_pause_that_grows() -> None:
    """Who has no patience leaves after a round; the others ask again, less and less often."""
    search = SeedDiscovery(("a", "b"), 2.0)
    now = 0.0
    pauses = []
    for rounds in range(1, 8):
        for node in ("a", "b"):
            assert search.next(now) == node
            search.on_failure(node, refused(), now)
        assert search.rounds == rounds
        assert search.next(now) is None
        pauses.append(search.next_at() - now)
        now = search.next_at()
    assert pauses == pytest.approx([0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0])


def test_failure_names_every_address_and_keeps_the_reason_that_all_have() -> None:
    """One address: its own error. Several: what each of them said, or that it said nothing."""
    search = SeedDiscovery(("a",), 2.0)
    search.on_failure("a", refused(), 0.0)
    assert search.failure().reason == CONNECT_FAILED
    search = SeedDiscovery(("a", "b"), 2.0)
    search.on_failure("a", refused(), 0.0)
    assert (search.failure().reason, search.failure().message) == (
        "UNAVAILABLE",
        "no node responds; a: connection refused; b",
    )
    search.on_failure("b", refused(), 0.0)
    assert search.failure().reason == CONNECT_FAILED
    assert search.failure() is not search.failure()


def test_failure_that_will_not_change_ends_the_search() -> None:
    """What is no kvnode will not become one."""
    search = SeedDiscovery(("a", "b"), 2.0)
    search.on_failure("a", errors.Unsupported("no such method", code=grpc.StatusCode.UNIMPLEMENTED), 0.0)
    assert isinstance(search.permanent_error, errors.Unsupported)
    assert isinstance(search.failure(), errors.Unsupported)

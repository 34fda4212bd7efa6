"""Tests the order and timing in which the client asks its seed addresses for the first cluster map."""

from __future__ import annotations

import grpc
import pytest

from kvclient import errors
from kvclient._discovery import STAGGER_S, SeedDiscovery
from kvcommon.status import CONNECT_FAILED


def refused() -> errors.Unavailable:
    """Return the error for a refused connection."""
    return errors.Unavailable("connection refused", reason=CONNECT_FAILED, definite=True)


def test_unresponsive_address_delays_the_next_by_the_stagger_interval() -> None:
    """After a refused connection, the next address is tried immediately."""
    discovery = SeedDiscovery(("a", "b", "c"), 2.0)
    assert [discovery.next(0.0), discovery.next(0.0)] == ["a", None]
    assert discovery.next_at() == STAGGER_S
    assert discovery.next(STAGGER_S) == "b"
    discovery.on_failure("b", refused(), 0.3)
    assert discovery.next(0.3) == "c"
    assert discovery.next(9.0) == "a"


def test_backoff_grows_after_each_round_in_which_all_addresses_fail() -> None:
    discovery = SeedDiscovery(("a", "b"), 2.0)
    now = 0.0
    pauses = []
    for rounds in range(1, 8):
        for node in ("a", "b"):
            assert discovery.next(now) == node
            discovery.on_failure(node, refused(), now)
        assert discovery.rounds == rounds
        assert discovery.next(now) is None
        pauses.append(discovery.next_at() - now)
        now = discovery.next_at()
    assert pauses == pytest.approx([0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0])


def test_failure_names_every_address_and_keeps_a_common_reason() -> None:
    """With a single address, the failure has the reason of that address's error."""
    discovery = SeedDiscovery(("a",), 2.0)
    discovery.on_failure("a", refused(), 0.0)
    assert discovery.failure().reason == CONNECT_FAILED
    discovery = SeedDiscovery(("a", "b"), 2.0)
    discovery.on_failure("a", refused(), 0.0)
    assert (discovery.failure().reason, discovery.failure().message) == (
        "UNAVAILABLE",
        "no node responds; a: connection refused; b",
    )
    discovery.on_failure("b", refused(), 0.0)
    assert discovery.failure().reason == CONNECT_FAILED
    assert discovery.failure() is not discovery.failure()


def test_permanent_error_ends_discovery() -> None:
    """Retrying cannot help if the server is not a kvnode server."""
    discovery = SeedDiscovery(("a", "b"), 2.0)
    discovery.on_failure("a", errors.Unsupported("no such method", code=grpc.StatusCode.UNIMPLEMENTED), 0.0)
    assert isinstance(discovery.permanent_error, errors.Unsupported)
    assert isinstance(discovery.failure(), errors.Unsupported)

"""Tests how the client tracks the latency and reachability of nodes."""

from __future__ import annotations

import random
from collections import Counter

from kvclient._health import Health


def test_nearest_prefers_the_fastest_node_and_sometimes_explores_others() -> None:
    health = Health(random.Random(1))
    for node, latency in (("a", 0.003), ("b", 0.001), ("c", 0.002)):
        health.of(node).on_latency(latency)
    chosen = Counter(health.nearest(("a", "b", "c"), 0.0) for _ in range(2_000))
    assert chosen["b"] > 1_900
    assert chosen["a"] > 0
    assert chosen["c"] > 0


def test_nearest_switches_away_from_a_node_that_became_slow() -> None:
    health = Health(random.Random(1))
    health.of("a").on_latency(0.001)
    health.of("b").on_latency(0.002)
    for _ in range(10):
        health.of("a").on_latency(0.010)
    assert Counter(health.nearest(("a", "b"), 0.0) for _ in range(100)).most_common(1)[0][0] == "b"


def test_failed_node_is_not_chosen_until_a_probe_succeeds() -> None:
    """No operation is used as a probe. `take_due` returns the node once when its probe is due."""
    health = Health(random.Random(1))
    health.on_failure("a", 0.0)
    assert {health.nearest(("a", "b"), 0.05) for _ in range(200)} == {"b"}
    assert health.take_due(0.05, 1.0) == ()
    assert {health.nearest(("a", "b"), 0.2) for _ in range(200)} == {"b"}
    assert health.take_due(0.2, 1.0) == ("a",)
    assert {health.nearest(("a", "b"), 1.1) for _ in range(200)} == {"b"}
    assert health.take_due(1.1, 1.0) == ()
    health.of("a").on_probe_succeeded()
    assert "a" in {health.nearest(("a", "b"), 0.2) for _ in range(200)}


def test_concurrent_failures_count_once_and_probe_backoff_doubles_to_two_seconds() -> None:
    """A successful probe does not reset the backoff. Only a response to an operation does."""
    health = Health(random.Random(1))
    for _ in range(100):
        health.on_failure("a", 0.0)
    assert health.of("a").failures == 1
    for _ in range(6):
        health.on_probe_failed("a", 0.0)
    for _ in range(6):
        health.of("a").on_probe_succeeded()
        health.on_failure("a", 0.0)
    assert 1.5 <= health.of("a").probe_at <= 2.5
    health.of("a").on_response(0.0)
    health.on_failure("a", 0.0)
    assert health.of("a").probe_at < 0.2


def test_next_to_probe_picks_the_node_due_first_when_none_is_usable() -> None:
    """The node that has just failed is the last choice."""
    health = Health(random.Random(1))
    health.on_failure("b", 0.0)
    health.on_failure("a", 1.0)
    assert health.nearest(("a", "b"), 1.0) is None
    assert health.next_to_probe(("a", "b")) == "b"
    assert health.next_to_probe(("a", "b"), "b") == "a"
    assert health.next_to_probe(("a",), "a") == "a"


def test_write_does_not_mistake_the_load_of_the_preferred_node_for_distance() -> None:
    health = Health(random.Random(1))
    health.of("follower").on_latency(0.0003)
    for latency in (0.0004, 0.05, 0.05):
        health.of("leader").on_latency(latency)
    assert health.nearest(["follower", "leader"], 0.0, preferred="leader", is_write=True) == "leader"

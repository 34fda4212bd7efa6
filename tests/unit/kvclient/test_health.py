"""Health and nearness of nodes."""

from __future__ import annotations

import random
from collections import Counter

from kvclient._health import Health


def test_nearest_some_measured_prefers_the_fastest_and_explores_lightly() -> None:
    """Almost all choices go to the lowest smoothed latency, a few elsewhere."""
    health = Health(random.Random(1))
    for node, latency in (("a", 0.003), ("b", 0.001), ("c", 0.002)):
        health.of(node).on_latency(latency)
    chosen = Counter(health.nearest(("a", "b", "c"), 0.0) for _ in range(2_000))
    assert chosen["b"] > 1_900
    assert chosen["a"] > 0
    assert chosen["c"] > 0


def test_nearest_node_that_became_slow_is_left() -> None:
    """The average follows what is measured now."""
    health = Health(random.Random(1))
    health.of("a").on_latency(0.001)
    health.of("b").on_latency(0.002)
    for _ in range(10):
        health.of("a").on_latency(0.010)
    assert Counter(health.nearest(("a", "b"), 0.0) for _ in range(100)).most_common(1)[0][0] == "b"


def test_nearest_failed_node_gets_nothing_until_it_says_that_it_is_back() -> None:
    """No operation is spent on finding out, however long it takes: who chooses is told, once, whom to ask."""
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


def test_on_failure_many_at_once_count_as_one_then_the_back_off_doubles_to_two_seconds() -> None:
    """A broken connection with a hundred operations is one failure. Lasting trouble is asked about less and less, also where a
    node says that it is well and then fails again; an operation that it answers forgives it."""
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
    health.of("a").on_response()
    health.on_failure("a", 0.0)
    assert health.of("a").probe_at < 0.2


def test_nearest_none_usable_leaves_the_one_that_is_due_first() -> None:
    """There is always a choice; the node that just failed is the last one."""
    health = Health(random.Random(1))
    health.on_failure("b", 0.0)
    health.on_failure("a", 1.0)
    assert health.nearest(("a", "b"), 1.0) is None
    assert health.next_to_probe(("a", "b")) == "b"
    assert health.next_to_probe(("a", "b"), "b") == "a"
    assert health.next_to_probe(("a",), "a") == "a"

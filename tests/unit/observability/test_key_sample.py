"""Tests the size and the accuracy of the sample of keys."""

from __future__ import annotations

import random
import tracemalloc
from collections import Counter
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode import limits, rules
from kvnode.observability.activity import READ, covering_prefix
from kvnode.observability.key_sample import WINDOW_S, Event, KeySample


def feed(sample: KeySample, keys: Iterable[bytes]) -> int:
    """Offer one event for each key, and return how many the sample has asked for."""
    due = 0
    for key in keys:
        if sample.is_due():
            due += 1
            sample.add(Event(READ, key, False, "", len(key)))
    return due


def estimates(sample: KeySample) -> Counter[bytes]:
    found: Counter[bytes] = Counter()
    for second in sample.seconds:
        for event in second.events:
            found[event.key] += second.weight
    return found


def test_counts_are_exact_at_a_low_rate_and_leave_with_their_second() -> None:
    sample = KeySample(random.Random(1), 0.0)
    feed(sample, [b"a"] * limits.ACTIVITY_EVENTS_PER_SECOND_MAX)
    for second in range(WINDOW_S):
        sample.begin_second(second + 1.0)
    feed(sample, [b"b"])
    assert estimates(sample) == {b"a": limits.ACTIVITY_EVENTS_PER_SECOND_MAX, b"b": 1}
    sample.begin_second(WINDOW_S + 1.0)
    assert estimates(sample) == {b"b": 1}


@pytest.mark.parametrize("period", [2, 8, 10])
def test_each_key_of_a_periodic_workload_gets_its_share(period: int) -> None:
    """A fixed gap that is a multiple of the period would see only one key."""
    sample = KeySample(random.Random(1), 0.0)
    keys = [b"%d" % number for number in range(period)]
    for second in range(WINDOW_S):
        sample.begin_second(second)
        feed(sample, keys * 1_000)
    assert estimates(sample) == pytest.approx(dict.fromkeys(keys, WINDOW_S * 1_000), rel=1 / 3)


def test_heavy_load_creates_few_events_and_counts_are_exact_again_after_it() -> None:
    sample = KeySample(random.Random(1), 0.0)
    assert feed(sample, [b"k"] * 50_000) < 1_000
    sample.begin_second(1.0)
    assert feed(sample, [b"k"] * 50_000) < 300
    sample.begin_second(2.0)
    sample.begin_second(3.0)
    assert feed(sample, [b"k"] * 100) == 100


def test_same_seed_gives_the_same_sample() -> None:
    samples = [KeySample(random.Random(7), 0.0) for _ in range(2)]
    for sample in samples:
        feed(sample, (b"%d" % number for number in range(2_000)))
    assert estimates(samples[0]) == estimates(samples[1])


def test_full_sample_of_the_longest_keys_takes_less_than_6_mib() -> None:
    """A node has two samples. Longer keys, which only invalid requests have, are not kept."""
    tracemalloc.start()
    try:
        sample = KeySample(random.Random(1), 0.0)
        for second in range(2 * WINDOW_S):
            sample.begin_second(second)
            feed(sample, [bytes(1 << 20)])
            feed(sample, map(bytes, [rules.KEY_SIZE_BYTES_MAX] * limits.ACTIVITY_EVENTS_PER_SECOND_MAX))
        size_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 5 << 20 < size_bytes < 6 << 20


@pytest.mark.parametrize(
    ("start", "end", "prefix"),
    [
        (b"pods/", b"pods0", b"pods/"),
        (b"pods/x", b"pods0", b"pods/"),
        (b"a/1", b"a/7", b"a/"),
        (b"a", b"", b""),
    ],
)
def test_range_counts_under_its_prefix(start: bytes, end: bytes, prefix: bytes) -> None:
    assert covering_prefix(start, end) == prefix


short_keys = st.lists(st.sampled_from([0, 1, 2, 255]), max_size=3).map(bytes)


@given(st.lists(short_keys, min_size=3, max_size=3).map(sorted))
def test_prefix_of_a_range_covers_all_its_keys(keys: list[bytes]) -> None:
    """The prefix decides who may see the range (invariant 27)."""
    start, key, end = keys
    assert key == end or key.startswith(covering_prefix(start, end))

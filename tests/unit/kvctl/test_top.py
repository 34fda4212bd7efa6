"""Tests how kvctl merges the nodes' samples of keys."""

from __future__ import annotations

from typing import Any

from kvapi.v1.observability_pb2 import ActivityResponse
from kvcommon.hashing import shard_of
from kvctl.activity.top import Rates, merge


def node(window_ms: int, *keys: dict[str, Any]) -> ActivityResponse:
    return ActivityResponse(window_ms=window_ms, keys=keys)


def test_rates_add_up_over_the_window_of_each_node() -> None:
    """The third node has only just begun to sample."""
    top = merge(
        [
            node(10_000, {"key": b"a", "counts": {"reads": 100}}, {"key": b"b", "counts": {"reads": 120}}),
            node(2_000, {"key": b"a", "counts": {"writes": 10}}, {"key": b"c", "counts": {"lock_waits": 2}}),
            node(1, {"key": b"d", "counts": {"reads": 1}}),
        ],
        shards=4,
        limit=10,
    )
    assert [(row.key, row.rates) for row in top.busiest] == [(b"a", Rates(10, 5)), (b"b", Rates(12))]
    assert [(row.key, row.rates.contention) for row in top.contended] == [(b"c", 1)]
    assert (top.window_s, top.is_warming_up) == (10, False)


def test_prefix_differs_from_the_equal_key_and_has_a_shard_only_with_a_tag() -> None:
    rows = [(b"a", False), (b"a", True), (b"{a}", True), (b"beyond the limit", False)]
    keys = [
        {"key": key, "is_prefix": is_prefix, "counts": {"reads": 9 - rank}}
        for rank, (key, is_prefix) in enumerate(rows)
    ]
    top = merge([node(1_000, *keys)], shards=4, limit=3)
    assert [row.shard for row in top.busiest] == [shard_of(b"a", 4), None, shard_of(b"a", 4)]

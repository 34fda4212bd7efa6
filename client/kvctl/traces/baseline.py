"""Derives the usual latency from the nodes' histograms, which count all requests.

The traces that nodes keep favour slow requests and recent ones, so their median would call an incident usual.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING

from kvcommon.histogram import Histogram, merged, series_from_pb
from kvctl.cli.errors import CliError
from kvctl.cli.time_args import Bounds
from kvctl.history import ClusterHistory, read_history
from kvctl.traces.explain import Typical
from kvctl.traces.latency import NodeLatency, Snapshot
from kvctl.traces.store import TYPICAL_COUNT_MIN, Baseline

if TYPE_CHECKING:
    from kvctl.remote.admin import Admin

BASELINE_MS = 86_400_000
INTERVALS_MAX = 30
_WITH_CHILDREN = ("quorum", "forward", "batch_ops", "prepare", "decide", "shard_reads")
"""The histograms of these stages include work that a critical path attributes to other stages."""


def read_baseline(admin: Admin, bounds: Bounds) -> Baseline:
    """Return the medians of the day that ends with a period. There are none if the history is unavailable."""
    day = Bounds(max(0, bounds.end_ms - BASELINE_MS), bounds.to_ms)
    try:
        return baseline_of(read_history(admin, day, with_series=True, intervals_max=INTERVALS_MAX))
    except CliError:
        return {}


def baseline_of(history: ClusterHistory) -> Baseline:
    """Return the medians of each operation and consistency.

    A short flood can make up most of the requests, and a long incident most of the time. So the result is the
    faster of two: all requests, and those of the interval that has the median speed.
    """
    fsync_ns = 1000 * merged(Histogram.from_pb(total.fsyncs) for total in history.totals.values()).percentile(
        50
    )
    by_kind: dict[tuple[str, str], list[tuple[Typical, int]]] = defaultdict(list)
    for interval in (interval for response in history.nodes.values() for interval in response.intervals):
        for kind, typical in _typicals(
            Snapshot({"": NodeLatency(0, 0, 0, series_from_pb(interval))}), fsync_ns
        ):
            by_kind[kind].append((typical, interval.observed_ms))
    return {
        kind: min([overall, *_middle(by_kind[kind])], key=lambda typical: typical.duration_ns)
        for kind, overall in _typicals(Snapshot.of_history(history), fsync_ns)
    }


def _middle(weighted: list[tuple[Typical, int]]) -> Iterator[Typical]:
    """Yield the weighted median, if there is one."""
    left = sum(weight for _, weight in weighted) / 2
    for typical, weight in sorted(weighted, key=lambda entry: entry[0].duration_ns):
        left -= weight
        if left <= 0:
            yield typical
            return


def _typicals(snapshot: Snapshot, fsync_ns: float) -> Iterator[tuple[tuple[str, str], Typical]]:
    by_kind: dict[tuple[str, str], dict[str, Histogram]] = defaultdict(dict)
    for (operation, consistency, stage), histogram in snapshot.histograms().items():
        by_kind[operation, consistency][stage] = histogram
    for kind, stages in by_kind.items():
        if "" in stages and stages[""].count >= TYPICAL_COUNT_MIN:
            yield kind, _typical(stages, fsync_ns)


def _typical(stages: dict[str, Histogram], fsync_ns: float) -> Typical:
    count = stages[""].count
    medians_ns = {}
    for stage, histogram in stages.items():
        if stage not in ("", "client.queue", *_WITH_CHILDREN):  # The total excludes the client.
            # The requests that have skipped the stage count as 0.
            percent = 100 * (1 - count / 2 / histogram.count)
            medians_ns[stage] = histogram.percentile(percent) * 1000 if percent > 0 else 0.0
    if "wal_write" in medians_ns:
        medians_ns["fsync"] = min(fsync_ns, medians_ns["wal_write"])
        medians_ns["wal_write"] -= medians_ns["fsync"]
    return Typical(count, stages[""].percentile(50) * 1000, medians_ns, has_all_stages=False)

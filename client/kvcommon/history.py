"""Merges the intervals and episodes of a history, for the nodes that store them and for kvctl."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from kvapi.v1.observability_pb2 import Episode, Histogram, HistoryInterval

EPISODE_GAP_MS_MAX: Final = 11_000
"""Episodes of one cause are one episode if at most two of the finest intervals lie between them."""
SEVERE: Final = 5.0
"""The severity from which a node's delay makes the cluster unhealthy."""
EPISODES_MAX: Final = 32
"""The number of episodes that one interval keeps."""


def merge_histograms(histograms: Iterable[Histogram]) -> Histogram:
    """Merge histograms, and move each count to the middle of its group of four buckets.

    Args:
        histograms: The histograms, which are not modified.

    Returns:
        A histogram with all of their values. Its percentiles are accurate to 8 %.
    """
    used = [histogram for histogram in histograms if histogram.count]
    counts: dict[int, int] = defaultdict(int)
    for histogram in used:
        for bucket, count in zip(histogram.buckets, histogram.counts, strict=False):
            counts[bucket & ~3 | 2] += count
    buckets = sorted(counts)
    return Histogram(
        count=sum(histogram.count for histogram in used),
        sum_us=sum(histogram.sum_us for histogram in used),
        min_us=min((histogram.min_us for histogram in used), default=0),
        max_us=max((histogram.max_us for histogram in used), default=0),
        buckets=buckets,
        counts=[counts[bucket] for bucket in buckets],
    )


def merge_episodes(episodes: Iterable[Episode]) -> list[Episode]:
    """Join the episodes of one node that have the same cause and subject, and that follow each other.

    Args:
        episodes: The episodes, which are not modified.

    Returns:
        The joined episodes, oldest first. Each has the description of its most severe part.
    """
    joined: list[Episode] = []
    latest: dict[tuple[int, str], Episode] = {}
    for episode in sorted(episodes, key=lambda episode: episode.from_ms):
        earlier = latest.get((episode.cause, episode.subject))
        if earlier is None or episode.from_ms > earlier.to_ms + EPISODE_GAP_MS_MAX:
            earlier = latest[episode.cause, episode.subject] = Episode()
            earlier.CopyFrom(episode)
            joined.append(earlier)
        earlier.to_ms = max(earlier.to_ms, episode.to_ms)
        if episode.severity > earlier.severity:
            earlier.severity = episode.severity
            earlier.description = episode.description
    return joined


def merge_intervals(intervals: Sequence[HistoryInterval]) -> HistoryInterval:
    """Merge intervals of one node.

    Args:
        intervals: At least one interval. They are not modified.

    Returns:
        One interval that covers them. If they have too many episodes, it keeps the worst ones of each cause.
    """
    merged = HistoryInterval(
        from_ms=min(interval.from_ms for interval in intervals),
        to_ms=max(interval.to_ms for interval in intervals),
        observed_ms=sum(interval.observed_ms for interval in intervals),
        requests=merge_histograms(interval.requests for interval in intervals),
        fsyncs=merge_histograms(interval.fsyncs for interval in intervals),
        loop_lag=merge_histograms(interval.loop_lag for interval in intervals),
        cpu_us=sum(interval.cpu_us for interval in intervals),
        throttled_us=sum(interval.throttled_us for interval in intervals),
        free_bytes=min(interval.free_bytes for interval in intervals),
        memory_bytes=max(interval.memory_bytes for interval in intervals),
        episodes=_worst(merge_episodes(episode for interval in intervals for episode in interval.episodes)),
    )
    outcomes: Counter[tuple[str, int, str]] = Counter()
    series: dict[tuple[str, int, str], list[Histogram]] = defaultdict(list)
    round_trips: dict[str, list[Histogram]] = defaultdict(list)
    for interval in intervals:
        for counted in interval.outcomes:
            outcomes[counted.operation, counted.consistency, counted.outcome] += counted.count
        for timed in interval.series:
            series[timed.operation, timed.consistency, timed.stage].append(timed.histogram)
        for peer, histogram in interval.round_trips.items():
            round_trips[peer].append(histogram)
    for (operation, consistency, outcome), count in outcomes.items():
        merged.outcomes.add(operation=operation, consistency=consistency, outcome=outcome, count=count)
    for (operation, consistency, stage), parts in series.items():
        histogram = merge_histograms(parts)
        merged.series.add(operation=operation, consistency=consistency, stage=stage, histogram=histogram)
    for peer, parts in round_trips.items():
        merged.round_trips[peer].CopyFrom(merge_histograms(parts))
    return merged


def _worst(episodes: list[Episode]) -> list[Episode]:
    """Let the causes take turns, so that many episodes of one cause do not displace another cause."""
    taken: Counter[int] = Counter()
    ranked = []
    for episode in sorted(episodes, key=lambda episode: episode.severity * (episode.from_ms - episode.to_ms)):
        ranked.append((taken[episode.cause], episode))
        taken[episode.cause] += 1
    ranked.sort(key=lambda entry: entry[0])
    return [episode for _, episode in ranked[:EPISODES_MAX]]

"""Combines a node's metrics with its request latency histograms, for `kvctl stats`.

Request percentiles come from the fine-grained histograms and match `kvctl latency`. All other percentiles
come from the metrics' buckets and match Prometheus.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Self

from kvapi.v1 import observability_pb2
from kvcommon.histogram import merged
from kvctl.formats.prometheus import NodeMetrics
from kvctl.traces.latency import CONSISTENCIES, NodeLatency


class NodeStats(NodeMetrics):
    """The metrics and latency histograms of one node, fetched at about the same time."""

    def __init__(
        self, stats: observability_pb2.StatsResponse, latency: observability_pb2.LatencyResponse
    ) -> None:
        """Parse both responses. Raise ValueError if the metrics are not OpenMetrics text."""
        super().__init__(stats.metrics)
        self._latency = NodeLatency.of(latency)
        self.up_s = max(latency.at_ms - latency.since_ms, 0) / 1000
        """The seconds that the counters cover, which is the node's uptime."""

    def since(self, earlier: Self | None) -> Self:
        """Subtract an earlier sample in place and return self. Nothing is subtracted after a restart."""
        self._latency = self._latency.since(None if earlier is None else earlier._latency)
        return super().since(earlier)

    def request_percentile(
        self, percent: float, operations: Collection[str], consistency: str
    ) -> float | None:
        """Return a percentile of the request latency in seconds, or None if there were no requests."""
        found = merged(
            histogram
            for (operation, number, stage), histogram in self._latency.series.items()
            if operation in operations and CONSISTENCIES[number] == consistency and not stage
        )
        return found.percentile(percent) / 1e6 if found.count else None

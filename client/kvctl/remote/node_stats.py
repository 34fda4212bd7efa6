"""What a node tells of itself in figures: its metrics, and the finer histograms that it keeps of its requests.

Owns which percentile is from where: those of requests from the histograms, as `kvctl latency` has them; the others from the
metrics' buckets, as Prometheus has them.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Self

from kvapi.v1 import observability_pb2
from kvcommon.histogram import merged
from kvctl.formats.prometheus import NodeMetrics
from kvctl.traces.latency import CONSISTENCIES, NodeLatency


class NodeStats(NodeMetrics):
    """One node's answers, taken at about the same moment."""

    def __init__(
        self, stats: observability_pb2.StatsResponse, latency: observability_pb2.LatencyResponse
    ) -> None:
        """Raises ValueError where the metrics are not OpenMetrics text."""
        super().__init__(stats.metrics)
        self._latency = NodeLatency.of(latency)
        self.up_s = max(latency.at_ms - latency.since_ms, 0) / 1000
        """For how long it has been counting: since its start."""

    def since(self, earlier: Self | None) -> Self:
        """What was added since earlier answers; unless the process is another one by now."""
        self._latency = self._latency.since(None if earlier is None else earlier._latency)
        return super().since(earlier)

    def request_percentile(
        self, percent: float, operations: Collection[str], consistency: str
    ) -> float | None:
        """How long requests took, seconds; None: there were none."""
        found = merged(
            histogram
            for (operation, number, stage), histogram in self._latency.series.items()
            if operation in operations and CONSISTENCIES[number] == consistency and not stage
        )
        return found.percentile(percent) / 1e6 if found.count else None

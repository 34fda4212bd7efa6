"""Parses a node's OpenMetrics text, and computes sums, percentiles and differences between scrapes.

The input is what `/metrics` and `Cluster.Stats` return. docs/metrics.md lists the metric names.
"""

from __future__ import annotations

import math
from typing import Any, Self

from prometheus_client.openmetrics.parser import text_string_to_metric_families

START_TIME = "process_start_time_seconds"
CUMULATIVE_TYPES = ("counter", "histogram")

Labels = tuple[tuple[str, str], ...]


class NodeMetrics:
    """One scrape of one node's metrics."""

    def __init__(self, text: str) -> None:
        """Parse a scrape. Raise ValueError if `text` is not OpenMetrics text."""
        self._families = list(text_string_to_metric_families(text))  # type: ignore[no-untyped-call]
        self._samples: dict[str, dict[Labels, float]] = {}
        self._is_cumulative: dict[str, bool] = {}
        for family in self._families:
            for sample in family.samples:
                self._samples.setdefault(sample.name, {})[tuple(sorted(sample.labels.items()))] = sample.value
                self._is_cumulative[sample.name] = family.type in CUMULATIVE_TYPES

    def since(self, earlier: Self | None) -> Self:
        """Subtract an earlier scrape from the counters and histograms in place, and return self.

        Nothing is subtracted if the node has restarted since the earlier scrape.
        """
        if earlier is not None and self.sum(START_TIME) == earlier.sum(START_TIME):
            for name, values in self._samples.items():
                if self._is_cumulative[name]:
                    before = earlier._samples.get(name, {})
                    self._samples[name] = {
                        labels: value - before.get(labels, 0.0) for labels, value in values.items()
                    }
        return self

    def values(self, name: str, **filters: str | frozenset[str]) -> list[tuple[dict[str, str], float]]:
        """Return the labels and value of each matching sample. A filter is a value or a set of values."""
        found = ((dict(labels), value) for labels, value in self._samples.get(name, {}).items())
        return [(labels, value) for labels, value in found if _match(labels, filters)]

    def sum(self, name: str, **filters: str | frozenset[str]) -> float:
        """Return the sum of the matching samples, or 0 if there are none."""
        return math.fsum(value for _, value in self.values(name, **filters))

    def max(self, name: str, **filters: str | frozenset[str]) -> float:
        """Return the maximum of the matching samples, or 0 if there are none."""
        return max((value for _, value in self.values(name, **filters)), default=0.0)

    def percentile(self, name: str, percent: float, **filters: str | frozenset[str]) -> float | None:
        """Return a percentile of the matching histograms, or None if they are empty.

        Like Prometheus's `histogram_quantile`, this interpolates linearly within a bucket and never exceeds
        the highest finite bound.
        """
        counts: dict[float, float] = {}
        for labels, value in self.values(f"{name}_bucket", **filters):
            bound = float(labels["le"])
            counts[bound] = counts.get(bound, 0.0) + value
        total = counts.get(math.inf, 0.0)
        if not total:
            return None
        rank = total * percent / 100
        lower = 0.0
        below = 0.0
        for bound in sorted(counts):
            if counts[bound] >= rank:
                if bound == math.inf:
                    return lower
                return lower + (bound - lower) * (rank - below) / (counts[bound] - below)
            lower = bound
            below = counts[bound]
        return lower

    def to_json(self) -> list[dict[str, Any]]:
        """Return all metric families as JSON values."""
        return [
            {
                "name": family.name,
                "type": family.type,
                "unit": family.unit,
                "help": family.documentation,
                "samples": [
                    {
                        "name": sample.name,
                        "labels": dict(sample.labels),
                        "value": self._samples[sample.name][tuple(sorted(sample.labels.items()))],
                    }
                    for sample in family.samples
                ],
            }
            for family in self._families
        ]


def _match(labels: dict[str, str], filters: dict[str, str | frozenset[str]]) -> bool:
    return all(
        labels.get(name) in values if isinstance(values, frozenset) else labels.get(name) == values
        for name, values in filters.items()
    )

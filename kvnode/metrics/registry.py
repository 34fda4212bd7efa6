"""Collects a node's metrics and formats them for `/metrics` and `Cluster.Stats`.

A scrape has two steps, so that it blocks the event loop only briefly. `Metrics.read` copies the values on the
event loop, and `Exposition` formats them on another thread. `definitions` has the names and help texts.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Iterable, Iterator, Sequence

from prometheus_client import CollectorRegistry, GCCollector, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.exposition import choose_encoder

from kvcommon.histogram import Histogram
from kvnode.metrics import definitions as families
from kvnode.metrics.collectors import Collector, Sample
from kvnode.metrics.definitions import FAMILIES, Family


class Metrics:
    """The metrics of one node, read from a list of collectors."""

    def __init__(self, collectors: Sequence[Collector]) -> None:
        self._collectors = collectors

    def read(self) -> list[Sample]:
        """Return the current samples. Call this on the node's event loop."""
        began = time.perf_counter()
        samples = [sample for collect in self._collectors for sample in collect()]
        samples.append(Sample(families.READ, (), time.perf_counter() - began))
        return samples

    async def text(self) -> str:
        """Return all metrics as OpenMetrics text, formatted on a worker thread."""
        return await asyncio.get_running_loop().run_in_executor(None, as_text, self.read())


def as_text(samples: Iterable[Sample]) -> str:
    """Format samples as OpenMetrics text. This takes tens of milliseconds."""
    encode, _ = choose_encoder("application/openmetrics-text; version=1.0.0")
    return encode(Exposition(samples).registry).decode()


class Exposition:
    """A prometheus_client collector for given samples, in a registry with the library's process metrics."""

    def __init__(self, samples: Iterable[Sample] = ()) -> None:
        self.samples = samples
        """The samples to expose. Replace them before each scrape."""
        self.registry = CollectorRegistry(auto_describe=True)
        self.registry.register(self)
        ProcessCollector(registry=self.registry)
        GCCollector(registry=self.registry)

    def describe(self) -> Iterator[Metric]:
        """Return all metric families without values, so that a scrape can select families by name."""
        return (_metric(family, ()) for family in FAMILIES)

    def collect(self) -> Iterator[Metric]:
        """Return the families that have samples, in the order of their definitions."""
        by_family: dict[Family, list[Sample]] = {}
        for sample in self.samples:
            by_family.setdefault(sample.family, []).append(sample)
        return (_metric(family, by_family[family]) for family in FAMILIES if family in by_family)


def _metric(family: Family, samples: Iterable[Sample]) -> Metric:
    if family.kind == "info":
        info = InfoMetricFamily(family.name, family.help)
        for sample in samples:
            info.add_metric((), dict(zip(family.labels, sample.labels, strict=True)))
        return info
    if family.kind == "histogram":
        distribution = HistogramMetricFamily(family.name, family.help, labels=family.labels, unit=family.unit)
        for sample in samples:
            assert isinstance(sample.value, Histogram)
            distribution.add_metric(
                sample.labels, _buckets(family, sample.value), sample.value.sum_us / family.divisor
            )
        return distribution
    family_class = CounterMetricFamily if family.kind == "counter" else GaugeMetricFamily
    metric = family_class(family.name, family.help, labels=family.labels, unit=family.unit)
    for sample in samples:
        assert not isinstance(sample.value, Histogram)
        metric.add_metric(sample.labels, float(sample.value))
    return metric


def _buckets(family: Family, histogram: Histogram) -> list[tuple[str, float]]:
    """Return the cumulative count for each bucket's upper bound."""
    return [*zip(_edges(family), histogram.cumulative(family.bounds), strict=True), ("+Inf", histogram.count)]


@functools.cache
def _edges(family: Family) -> tuple[str, ...]:
    """Return the buckets' upper bounds as label values."""
    return tuple(str(bound / family.divisor) for bound in family.bounds)

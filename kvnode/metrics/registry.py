"""A node's metrics, for Prometheus: what `/metrics` and `Cluster.Stats` show.

Two steps, so that a scrape holds the event loop up for a fraction of its cost: `Metrics.read` copies values on the event loop
(`collectors`), and `Exposition` makes text of them, wherever there is time. Names and words are in `definitions`.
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
from kvnode.types import NodeName


class Metrics:
    """The metrics of one node, read from a list of collectors."""

    def __init__(self, node_name: NodeName, collectors: Sequence[Collector]) -> None:
        self.node_name = node_name
        self._collectors = collectors

    def read(self) -> list[Sample]:
        """All values as they are now. Call it on the node's event loop."""
        began = time.perf_counter()
        readings = [sample for collect in self._collectors for sample in collect()]
        readings.append(Sample(families.READ, (), time.perf_counter() - began))
        return readings

    async def text(self) -> str:
        """Everything as OpenMetrics text, made beside the event loop."""
        return await asyncio.get_running_loop().run_in_executor(None, as_text, self.read())


def as_text(readings: Iterable[Sample]) -> str:
    """OpenMetrics; some hundredths of a second of work."""
    encode, _ = choose_encoder("application/openmetrics-text; version=1.0.0")
    return encode(Exposition(readings).registry).decode()


class Exposition:
    """Readings as Prometheus's library wants them; and what it knows itself of the process."""

    def __init__(self, readings: Iterable[Sample] = ()) -> None:
        self.readings = readings
        """To be replaced before each use."""
        self.registry = CollectorRegistry(auto_describe=True)
        self.registry.register(self)
        ProcessCollector(registry=self.registry)
        GCCollector(registry=self.registry)

    def describe(self) -> Iterator[Metric]:
        """What there may be: Prometheus may ask for single ones by name."""
        return (_metric(family, ()) for family in FAMILIES)

    def collect(self) -> Iterator[Metric]:
        """All families that have values, in order."""
        by_family: dict[Family, list[Sample]] = {}
        for reading in self.readings:
            by_family.setdefault(reading.family, []).append(reading)
        return (_metric(family, by_family[family]) for family in FAMILIES if family in by_family)


def _metric(family: Family, readings: Iterable[Sample]) -> Metric:
    name = family.name
    text = family.help
    labels = family.labels
    unit = family.unit
    if family.kind == "info":
        info = InfoMetricFamily(name, text)
        for reading in readings:
            info.add_metric((), dict(zip(labels, reading.labels, strict=True)))
        return info
    if family.kind == "histogram":
        distribution = HistogramMetricFamily(name, text, labels=labels, unit=unit)
        for reading in readings:
            assert isinstance(reading.value, Histogram)
            distribution.add_metric(
                reading.labels, _buckets(family, reading.value), reading.value.sum_us / family.divisor
            )
        return distribution
    of_kind = CounterMetricFamily if family.kind == "counter" else GaugeMetricFamily
    metric = of_kind(name, text, labels=labels, unit=unit)
    for reading in readings:
        assert not isinstance(reading.value, Histogram)
        metric.add_metric(reading.labels, float(reading.value))
    return metric


def _buckets(family: Family, histogram: Histogram) -> list[tuple[str, float]]:
    """Upper bound -> how many are at most that."""
    return [*zip(_edges(family), histogram.cumulative(family.bounds), strict=True), ("+Inf", histogram.count)]


@functools.cache
def _edges(family: Family) -> tuple[str, ...]:
    """The bounds as labels."""
    return tuple(str(bound / family.divisor) for bound in family.bounds)

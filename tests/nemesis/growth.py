"""Decides from an endurance run's samples whether memory, threads, descriptors and disk use level off.

A restart resets most of these, so each process is evaluated separately. After its warm-up, the median of the
last third of its samples is compared with the median of the first third. Medians ignore the peaks that
backups and snapshots cause. Threads are compared by their lower quartile.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

MIB = 1024 * 1024
WARM_UP_S = 15 * 60.0
"""The time in which the bounded caches of a process fill."""
EVALUATED_S_MIN = 10 * 60.0
"""A process is evaluated only if it was sampled for this long after its warm-up."""


@dataclass(frozen=True)
class Resource:
    """A sampled quantity. Growth up to `allowance`, or `allowance_share` of it if more, counts as noise."""

    label: str
    allowance: float
    allowance_share: float = 0.0
    unit: int = 1
    level: Callable[[Sequence[float]], float] = median


def _lower_quartile(values: Sequence[float]) -> float:
    return sorted(values)[len(values) // 4]


RESOURCES: Mapping[str, Resource] = {
    "memory_bytes": Resource("memory (MiB)", MIB, 0.03, MIB),
    # The blocking client has three more threads for about half of the time, so their median would be random.
    "threads": Resource("threads", 1, level=_lower_quartile),
    "descriptors": Resource("descriptors", 4),
    "disk_bytes": Resource("disk (MiB)", MIB, 0.1, MIB),
    "metric_series": Resource("metric series", 0, 0.03),
}


@dataclass(frozen=True)
class Sample:
    """The measurements of one process at one time. `values` may hold extra metrics for diagnosis."""

    at_s: float
    process: str
    pid: int
    values: Mapping[str, float]


@dataclass(frozen=True)
class Trend:
    """The levels of one resource of one process in the first and last third of the time after warm-up."""

    process: str
    pid: int
    resource: Resource
    early: float
    late: float
    peak: float

    @property
    def grows(self) -> bool:
        """Return True if the growth exceeds the resource's allowance."""
        return self.late - self.early > max(
            self.resource.allowance, self.resource.allowance_share * self.early
        )


def trends(samples: Iterable[Sample]) -> list[Trend]:
    """Return the trend of each resource of each process that ran long enough. `samples` must be in order."""
    processes: dict[tuple[str, int], list[Sample]] = {}
    for sample in samples:
        processes.setdefault((sample.process, sample.pid), []).append(sample)
    found = []
    for (process, pid), own in processes.items():
        warm = [sample for sample in own if sample.at_s >= own[0].at_s + WARM_UP_S]
        for name, resource in RESOURCES.items():
            measured = [sample for sample in warm if name in sample.values]
            if len(measured) >= 3 and measured[-1].at_s - measured[0].at_s >= EVALUATED_S_MIN:
                values = [sample.values[name] for sample in measured]
                third = len(values) // 3
                early = resource.level(values[:third])
                late = resource.level(values[-third:])
                found.append(Trend(process, pid, resource, early, late, max(values)))
    return found


def failures(found: Sequence[Trend], required: Iterable[str]) -> list[str]:
    """Return a message for each growing resource and for each `required` process with too few samples."""
    minutes = (WARM_UP_S + EVALUATED_S_MIN) / 60
    evaluated = {trend.process for trend in found}
    return [
        f"{name} was not evaluated: that needs {minutes:.0f} minutes of samples"
        for name in required
        if name not in evaluated
    ] + [
        f"{trend.process} (pid {trend.pid}): {trend.resource.label} "
        f"grew from {_format(trend, trend.early)} to {_format(trend, trend.late)}"
        for trend in found
        if trend.grows
    ]


def table(found: Sequence[Trend]) -> str:
    """Format the trends as a Markdown table with a row per process and "early → late (peak)" cells."""
    rows: dict[tuple[str, int], dict[Resource, str]] = {}
    for trend in found:
        cell = f"{_format(trend, trend.early)} → {_format(trend, trend.late)} ({_format(trend, trend.peak)})"
        rows.setdefault((trend.process, trend.pid), {})[trend.resource] = cell
    lines = [
        ["process", *(resource.label for resource in RESOURCES.values())],
        ["---"] * (1 + len(RESOURCES)),
    ]
    lines += [
        [name, *(cells.get(resource, "–") for resource in RESOURCES.values())]
        for (name, _), cells in rows.items()
    ]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _format(trend: Trend, value: float) -> str:
    return f"{value:.0f}" if trend.resource.unit == 1 else f"{value / trend.resource.unit:.1f}"

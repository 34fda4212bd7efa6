"""Decides from the samples of an endurance run whether memory, threads, descriptors and disk use level off.

A restart resets most of these, so each process is judged on its own. After its warm-up, the median of the last third of its
samples is compared with the median of the first third. Medians ignore the peaks that backups and snapshots cause.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

MIB = 1024 * 1024
WARM_UP_S = 15 * 60.0
"""The time in which the bounded caches of a process fill."""
JUDGED_S_MIN = 10 * 60.0
"""A process is judged only if it was sampled for this long after its warm-up."""


@dataclass(frozen=True)
class Resource:
    """A sampled quantity, and the growth that counts as noise: `allowance` or `allowance_share` of it, whichever is more."""

    label: str
    allowance: float
    allowance_share: float = 0.0
    unit: int = 1


RESOURCES: Mapping[str, Resource] = {
    "memory_bytes": Resource("memory (MiB)", MIB, 0.03, MIB),
    "threads": Resource("threads", 1),
    "descriptors": Resource("descriptors", 4),
    "disk_bytes": Resource("disk (MiB)", MIB, 0.1, MIB),
    "metric_series": Resource("metric series", 0, 0.03),
}


@dataclass(frozen=True)
class Sample:
    """The measurements of one process at one time. `values` may hold more than `RESOURCES`, for diagnosis."""

    at_s: float
    process: str
    pid: int
    values: Mapping[str, float]


@dataclass(frozen=True)
class Trend:
    """The medians of one resource of one process, in the first and the last third of the time after its warm-up."""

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
    """Return the trend of each resource of each process that ran long enough. The samples must be in the order of time."""
    processes: dict[tuple[str, int], list[Sample]] = {}
    for sample in samples:
        processes.setdefault((sample.process, sample.pid), []).append(sample)
    found = []
    for (process, pid), own in processes.items():
        warm = [sample for sample in own if sample.at_s >= own[0].at_s + WARM_UP_S]
        for name, resource in RESOURCES.items():
            measured = [sample for sample in warm if name in sample.values]
            if len(measured) >= 3 and measured[-1].at_s - measured[0].at_s >= JUDGED_S_MIN:
                values = [sample.values[name] for sample in measured]
                third = len(values) // 3
                found.append(
                    Trend(
                        process, pid, resource, median(values[:third]), median(values[-third:]), max(values)
                    )
                )
    return found


def failures(found: Sequence[Trend], required: Iterable[str]) -> list[str]:
    """Return a sentence for each resource that grows, and for each `required` process that could not be judged."""
    minutes = (WARM_UP_S + JUDGED_S_MIN) / 60
    judged = {trend.process for trend in found}
    return [
        f"{name} was not judged: that needs {minutes:.0f} minutes of samples"
        for name in required
        if name not in judged
    ] + [
        f"{one.process} (pid {one.pid}): {one.resource.label} grew from {_shown(one, one.early)} to {_shown(one, one.late)}"
        for one in found
        if one.grows
    ]


def table(found: Sequence[Trend]) -> str:
    """Format the trends as a Markdown table with one row per process. A cell reads "early → late (peak)"."""
    rows: dict[tuple[str, int], dict[Resource, str]] = {}
    for one in found:
        cell = f"{_shown(one, one.early)} → {_shown(one, one.late)} ({_shown(one, one.peak)})"
        rows.setdefault((one.process, one.pid), {})[one.resource] = cell
    lines = [
        ["process", *(resource.label for resource in RESOURCES.values())],
        ["---"] * (1 + len(RESOURCES)),
    ]
    lines += [
        [name, *(cells.get(resource, "–") for resource in RESOURCES.values())]
        for (name, _), cells in rows.items()
    ]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _shown(trend: Trend, value: float) -> str:
    return f"{value:.0f}" if trend.resource.unit == 1 else f"{value / trend.resource.unit:.1f}"

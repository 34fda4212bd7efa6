"""The view models of the charts, which show the nodes' histories over a period."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvapi.v1 import observability_pb2 as pb
from kvcommon.histogram import Histogram
from kvcommon.history import merge_histograms
from kvctl.availability.outcomes import ANSWERS, BATCH, is_unanswered
from kvctl.cli.format import size_text
from kvctl.console.overview import natural_order
from kvctl.history import ClusterHistory
from kvctl.traces.format import format_duration

OBSERVED_MS_MIN = 1_000
"""A shorter part of a step is not drawn, because its rates are mostly noise."""
POINTS_MAX = 2_000
MIB = 1024 * 1024
GIB = 1024 * MIB

Intervals = Sequence[pb.HistoryInterval]
Values = list[float | None]


@dataclass(frozen=True, slots=True)
class Chart:
    """Lines over time, and one figure of the first line."""

    name: str
    title: str
    unit: str
    figure: str
    remark: str
    lines: Mapping[str, Values]
    """The values by label, with None where they are unknown."""


@dataclass(frozen=True, slots=True)
class Charts:
    """Charts with a common time axis, in Unix seconds."""

    times_s: Sequence[float]
    range_s: tuple[float, float]
    charts: Sequence[Chart]
    incomplete: Sequence[str] = field(default_factory=tuple)
    """The nodes without data for a step for which other nodes have some."""

    def data(self, chart: Chart) -> dict[str, Any]:
        """Return what the script needs to draw a chart."""
        lines = [[value and float(f"{value:.4g}") for value in line] for line in chart.lines.values()]
        return {
            "unit": chart.unit,
            "labels": list(chart.lines),
            "range": self.range_s,
            "x": self.times_s,
            "y": lines,
        }


class _Steps:
    """The intervals of some nodes, grouped by the steps of the time axis."""

    def __init__(self, history: ClusterHistory, names: Sequence[str]) -> None:
        responses = {name: history.nodes[name] for name in names if name in history.nodes}
        step_ms = max((response.step_ms for response in responses.values()), default=0) or OBSERVED_MS_MIN
        found: dict[int, dict[str, list[pb.HistoryInterval]]] = defaultdict(lambda: defaultdict(list))
        for name, response in responses.items():
            for interval in response.intervals:
                found[interval.from_ms // step_ms][name].append(interval)
        used = {
            number: nodes
            for number, nodes in found.items()
            if min(map(_observed_s, nodes.values())) * 1000 >= OBSERVED_MS_MIN
        }
        # One empty step interrupts the lines where no node has data.
        numbers = sorted(
            {*used, *(number + 1 for number in used if number + 1 not in found)} - {max(found, default=0) + 1}
        )
        numbers = numbers[-POINTS_MAX:]
        self.by_node: list[Mapping[str, Intervals]] = [used.get(number, {}) for number in numbers]
        end_ms = history.bounds.to_ms or max((each.at_ms for each in responses.values()), default=0)
        self.times_s = [min((number + 0.5) * step_ms, end_ms) / 1000 for number in numbers]
        first_ms = max(history.bounds.from_ms, min(numbers[0] * step_ms, end_ms - 60_000) if numbers else 0)
        self.range_s = (first_ms / 1000, end_ms / 1000)
        self.is_live = not history.bounds.to_ms

    def sums(self, value_of: Callable[[Intervals], float]) -> Values:
        return [sum(map(value_of, nodes.values())) if nodes else None for nodes in self.by_node]

    def percentiles(self, histogram_of: Callable[[pb.HistoryInterval], pb.Histogram]) -> dict[str, Values]:
        histograms = [
            Histogram.from_pb(merge_histograms(histogram_of(one) for each in nodes.values() for one in each))
            for nodes in self.by_node
        ]
        return {
            label: [each.percentile(percent) / 1000 if each.count else None for each in histograms]
            for label, percent in (("p99", 99), ("median", 50))
        }

    def chart(
        self,
        name: str,
        title: str,
        unit: str,
        lines: Mapping[str, Values],
        text_of: Callable[[float], str],
        remark: str,
        extreme: Callable[[Iterable[float]], float] = max,
    ) -> Chart:
        """Return a chart whose figure is the latest value if the period is open, and else the extreme one."""
        columns = [
            [value for value in column if value is not None] for column in zip(*lines.values(), strict=True)
        ]
        known = [max(column) for column in (columns[-1:] if self.is_live else columns) if column]
        if not known:
            return Chart(name, title, unit, "–", "none now" if self.is_live else "none", lines)
        when = "now" if self.is_live else "at most" if extreme is max else "at least"
        return Chart(name, title, unit, text_of(extreme(known)), f"{remark}, {when}", lines)


def _observed_s(intervals: Intervals) -> float:
    return sum(interval.observed_ms for interval in intervals) / 1000


def _rate_of(is_counted: Callable[[str], bool]) -> Callable[[Intervals], float]:
    def rate(intervals: Intervals) -> float:
        counts = (
            counted.count
            for interval in intervals
            for counted in interval.outcomes
            if counted.operation.isidentifier() and counted.operation != BATCH and is_counted(counted.outcome)
        )
        return sum(counts) / _observed_s(intervals)

    return rate


def rate_text(per_s: float) -> str:
    """Format a rate with at least two significant digits."""
    return f"{per_s:,.0f}" if per_s >= 10 or not per_s else f"{per_s:.1f}"


def _ms_text(ms: float) -> str:
    return format_duration(ms * 1e6)


def _mib_text(mib: float) -> str:
    return size_text(int(mib * MIB))


def _traffic(steps: _Steps, node_count: int) -> list[Chart]:
    is_partial = [0 < len(nodes) < node_count for nodes in steps.by_node]
    some = (
        f" on {len(steps.by_node[-1])} of {node_count} nodes"
        if steps.is_live and any(is_partial[-1:])
        else ""
    )

    def rates(label: str, is_counted: Callable[[str], bool]) -> dict[str, Values]:
        pairs = list(zip(steps.sums(_rate_of(is_counted)), is_partial, strict=True))
        lines = {label: [None if partial else value for value, partial in pairs]}
        if any(is_partial):
            lines["some nodes only"] = [value if partial else None for value, partial in pairs]
        return lines

    requests = rates("requests", lambda outcome: outcome in ANSWERS or is_unanswered(outcome))
    errors = rates("errors", is_unanswered)
    latency = steps.percentiles(lambda interval: interval.requests)
    return [
        steps.chart("rate", "Requests", "/s", requests, rate_text, f"per second{some}"),
        steps.chart("errors", "Errors", "/s", errors, rate_text, f"unanswered per second{some}"),
        steps.chart("latency", "Latency", " ms", latency, _ms_text, f"p99{some}"),
    ]


def cluster_charts(history: ClusterHistory) -> Charts:
    """Return the charts of the requests of all nodes."""
    names = sorted([*history.nodes, *history.unreachable], key=natural_order)
    steps = _Steps(history, names)
    incomplete = [name for name in names if any(nodes and name not in nodes for nodes in steps.by_node)]
    return Charts(steps.times_s, steps.range_s, _traffic(steps, len(names)), incomplete)


def node_charts(history: ClusterHistory, name: str) -> Charts:
    """Return the charts of one node's requests and resources."""
    steps = _Steps(history, [name])

    def percent_of(field: str) -> Values:
        return steps.sums(lambda each: sum(getattr(one, field) for one in each) / 1e4 / _observed_s(each))

    peers = {peer for nodes in steps.by_node for one in nodes.get(name, ()) for peer in one.round_trips}
    round_trips = {peer: _round_trips(steps, peer) for peer in sorted(peers, key=natural_order)}
    cpu = {"used": percent_of("cpu_us"), "throttled": percent_of("throttled_us")}
    free = {"free": steps.sums(lambda each: min(one.free_bytes for one in each) / GIB)}
    memory = {"resident": steps.sums(lambda each: max(one.memory_bytes for one in each) / MIB)}
    charts = [
        *_traffic(steps, 1),
        steps.chart("fsync", "Fsync time", " ms", steps.percentiles(lambda one: one.fsyncs), _ms_text, "p99"),
        steps.chart("cpu", "CPU", " %", cpu, lambda percent: f"{percent:.0f} %", "of one core"),
        steps.chart(
            "lag", "Event loop lag", " ms", steps.percentiles(lambda one: one.loop_lag), _ms_text, "p99"
        ),
        steps.chart("links", "Round trips", " ms", round_trips, _ms_text, "to the slowest peer"),
        steps.chart(
            "free", "Free disk space", " GiB", free, lambda gib: size_text(int(gib * GIB)), "free", min
        ),
        steps.chart("memory", "Memory", " MiB", memory, _mib_text, "resident"),
    ]
    return Charts(steps.times_s, steps.range_s, [chart for chart in charts if chart.lines])


def _round_trips(steps: _Steps, peer: str) -> Values:
    return steps.percentiles(lambda interval: interval.round_trips.get(peer, pb.Histogram()))["median"]

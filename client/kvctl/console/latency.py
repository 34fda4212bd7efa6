"""The view models of the latency page: the heat map, the analysis of a selection, and single traces."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvctl.cli.errors import CliError
from kvctl.cli.time_args import Bounds
from kvctl.console.timeline import Tick, time_axis
from kvctl.history import ClusterHistory
from kvctl.report import gather
from kvctl.report.format import tick_duration
from kvctl.report.model import SlowRequest
from kvctl.report.scales import time_step_ms
from kvctl.trace_sources import Filter, build_filter, notes
from kvctl.traces.contrast import Trait, distinguishing_traits
from kvctl.traces.format import describe_wait, join_names
from kvctl.traces.latency import Snapshot
from kvctl.traces.node import Node
from kvctl.traces.read import ReadStatus
from kvctl.traces.request import HAS_FAILED
from kvctl.traces.span import Span
from kvctl.traces.store import TYPICAL_COUNT_MIN, UNBIASED, Baseline, TraceStore
from kvctl.traces.tree import Trace
from kvctl.traces.waterfall import Row

COLUMNS_MAX = 80
ROWS_PER_DECADE = 6
SHADES = 6
DURATION_NS_MIN = 10_000
"""Shorter requests are drawn in the lowest row."""
SLOWEST_QUANTILE = 0.9
"""Without a selection, the requests from this quantile of the random sample on are analysed. With a quantile
of all traces, an incident would be compared with itself, and nothing would stand out."""
LISTED_MAX = 10
FINDINGS_MAX = 6
NODE_SHARE_MIN = 0.2
"""A node is named if it accounts for this fraction of a stage."""
FILTERS = ("operation", "consistency", "node")


@dataclass(eq=False)
class Traces:
    """The traces of one period, with the figures that do not depend on a selection."""

    store: TraceStore
    """It may also have traces of other periods."""
    mutex: threading.Lock
    """Guards `store`, because a DuckDB connection serves one thread at a time."""
    bounds: Bounds
    reading: ReadStatus
    history: ClusterHistory | None
    baseline: Baseline | None
    failure: CliError | None
    """The reason why the cluster's traces are missing."""
    has_files: bool

    def __post_init__(self) -> None:
        store = self.store
        self.notes = list(notes(self.reading))
        histograms = Snapshot.of_history(self.history) if self.history else Snapshot()
        is_counted = self.history is not None and self.history.nodes and not self.has_files
        self.latency = (
            gather.latency_of_nodes(histograms) if is_counted else gather.latency(store, histograms)
        )
        from_ms, to_ms = self.bounds
        where = f"not background and start_ns // 1000000 between {from_ms} and {to_ms or 2**62}"
        self.over_time = gather.over_time(store, where)
        columns = ", ".join(f"list(distinct {name} order by {name}) as {name}" for name in FILTERS)
        (found,) = store.query(f"select {columns} from requests where {where}")
        self.choices = {name: [value for value in values or () if value] for name, values in found.items()}

    @contextmanager
    def opened(self) -> Iterator[TraceStore]:
        """Yield the store for exclusive use, with the baseline of this period."""
        with self.mutex:
            self.store.baseline = self.baseline
            yield self.store


@dataclass(frozen=True, slots=True)
class Area:
    """A rectangle of the heat map. Times are Unix milliseconds, and None is an open end."""

    from_ms: float | None = None
    to_ms: float | None = None
    min_ms: float | None = None
    max_ms: float | None = None

    def condition(self) -> Filter:
        """Return the condition for the requests in the area."""
        found = Filter()
        found.add("true")
        for condition, bound in (
            ("start_ns // 1000000 >= ?", self.from_ms),
            ("start_ns // 1000000 < ?", self.to_ms),
            ("duration_ns / 1e6 >= ?", self.min_ms),
            ("duration_ns / 1e6 < ?", self.max_ms),
        ):
            if bound is not None:
                found.add(condition, bound)
        return found


class Cell(NamedTuple):
    """The requests of one interval and one range of durations. Row 0 is the top one."""

    column: int
    row: int
    requests: int
    shade: int
    has_errors: bool


@dataclass(frozen=True, slots=True)
class HeatMap:
    """The number of requests by start time and by duration, which has a logarithmic scale."""

    times_ms: Sequence[int]
    """The edges of the columns, from left to right."""
    durations_ms: Sequence[float]
    """The edges of the rows, from top to bottom."""
    cells: Sequence[Cell]
    time_ticks: Sequence[Tick]
    duration_ticks: Sequence[Tick]

    def outline(self, area: Area) -> tuple[float, float, float, float]:
        """Return the left, top, width and height of an area, in percent."""

        def percent(value: float | None, default: float, first: float, last: float) -> float:
            return default if value is None else min(100, max(0, 100 * (value - first) / (last - first)))

        def log(ms: float | None) -> float | None:
            return None if ms is None else math.log(max(ms, 1e-9))

        across = (self.times_ms[0], self.times_ms[-1])
        down = (math.log(self.durations_ms[0]), math.log(self.durations_ms[-1]))
        left = percent(area.from_ms, 0, *across)
        top = percent(log(area.max_ms), 0, *down)
        width = percent(area.to_ms, 100, *across) - left
        return left, top, max(0, width), max(0, percent(log(area.min_ms), 100, *down) - top)


class Wait(NamedTuple):
    """The time that some requests spent in one stage."""

    stage: str
    description: str
    mean_ns: float
    share: float


@dataclass(frozen=True, slots=True)
class Analysis:
    """A heat map, and what the requests in one of its areas have in common."""

    heat_map: HeatMap
    area: Area
    is_default: bool
    """True if the user has selected nothing, so that `area` holds the slowest requests."""
    total: int
    selected: int
    waits: Sequence[Wait]
    traits: Sequence[Trait]
    slowest: Sequence[SlowRequest]


def analyse(
    store: TraceStore, filters: Mapping[str, str], area: Area, listed_max: int, bounds: Bounds | None = None
) -> Analysis | None:
    """Analyse an area of the requests that match `filters`. Return None if no request matches them."""
    population = build_filter(
        operation=filters.get("operation", ""), node=filters.get("node", ""), bounds=bounds
    )
    if consistency := filters.get("consistency"):
        population.add("consistency = ?", consistency)
    (extent,) = store.query(
        f"""select count(*) as total, min(start_ns) // 1000000 as from_ms, max(start_ns) // 1000000 as to_ms,
          least(if(count(*) filter ({UNBIASED}) >= {TYPICAL_COUNT_MIN},
                   quantile_disc(duration_ns, {SLOWEST_QUANTILE}) filter ({UNBIASED}), null),
                quantile_disc(duration_ns, {SLOWEST_QUANTILE})) / 1e6 as slow_ms
        from requests where {population.where}""",
        population.parameters,
    )
    if not extent["total"]:
        return None
    is_default = area == Area()
    area = Area(min_ms=extent["slow_ms"]) if is_default else area
    selection = area.condition()
    where = f"{selection.where} and {population.where}"
    parameters = [*selection.parameters, *population.parameters]
    slowest = store.slowest(where, parameters, listed_max)
    return Analysis(
        _heat_map(store, population, extent["from_ms"], extent["to_ms"]),
        area,
        is_default,
        extent["total"],
        store.count(where, parameters),
        _waits(store.paths(where, parameters))[:FINDINGS_MAX],
        distinguishing_traits(
            store, selection.where, selection.parameters, population.where, population.parameters
        )[:FINDINGS_MAX],
        [gather.slow_request(store, trace, node, rows_max=0) for trace, node in slowest],
    )


def _waits(paths: Sequence[Mapping[str, Any]]) -> list[Wait]:
    """Sum the rows of `TraceStore.paths` by stage, so that a cause that affects all nodes comes first."""
    waits = []
    for stage in {row["stage"] for row in paths}:
        rows = [row for row in paths if row["stage"] == stage]
        share = sum(row["share"] for row in rows)
        nodes = [row["node"] for row in rows if row["share"] >= NODE_SHARE_MIN * share]
        description = describe_wait(stage, join_names(nodes) if nodes else "several nodes")
        waits.append(Wait(stage, description, sum(row["mean_ns"] for row in rows), share))
    return sorted((wait for wait in waits if wait.share >= 0.01), key=lambda wait: (-wait.share, wait.stage))


def _heat_map(store: TraceStore, population: Filter, from_ms: int, to_ms: int) -> HeatMap:
    step_ms = time_step_ms(to_ms - from_ms, COLUMNS_MAX)
    first = from_ms // step_ms
    # The step has an upper limit, which a trace file with a wrong clock could exceed.
    if to_ms // step_ms - first > 2 * COLUMNS_MAX:
        step_ms = (to_ms - from_ms) // COLUMNS_MAX
        first = from_ms // step_ms
    found = store.query(
        f"""select start_ns // 1000000 // {step_ms} - {first} as position, count(*) as requests,
          floor(log10(greatest(duration_ns, {DURATION_NS_MIN})) * {ROWS_PER_DECADE})::integer as level,
          bool_or({HAS_FAILED}) as has_errors
        from requests where {population.where} group by all order by all""",
        population.parameters,
    )
    lowest = min(row["level"] for row in found) // ROWS_PER_DECADE * ROWS_PER_DECADE
    top = max(max(row["level"] for row in found) + 2, lowest + 2 * ROWS_PER_DECADE + 1)
    most = max(2, *(row["requests"] for row in found))
    cells = [
        Cell(
            row["position"],
            top - 1 - row["level"],
            row["requests"],
            round((SHADES - 1) * math.log(row["requests"]) / math.log(most)),
            row["has_errors"],
        )
        for row in found
    ]
    times_ms = [position * step_ms for position in range(first, to_ms // step_ms + 2)]
    durations_ms = [10 ** (level / ROWS_PER_DECADE - 6) for level in range(top, lowest - 1, -1)]
    duration_ticks = [
        Tick(100 * (top - level) / (top - lowest), tick_duration(10 ** (level // ROWS_PER_DECADE)))
        for level in range(lowest, top, ROWS_PER_DECADE)
    ]
    return HeatMap(times_ms, durations_ms, cells, time_axis(times_ms[0], times_ms[-1]), duration_ticks)


@dataclass(frozen=True, slots=True)
class TraceView:
    """One trace, with its longest requests."""

    trace: Trace
    requests: Sequence[SlowRequest]
    participants: Sequence[tuple[Span, int | None]]
    """The spans in which nodes served the requests or their parts, each with its shard."""


def trace_view(store: TraceStore, trace_id: str, span_id: str) -> TraceView:
    """Explain the trace whose id starts with `trace_id`. The request `span_id` comes first."""
    trace = store.trace(trace_id)
    requests = sorted(trace.requests() or trace.roots, key=lambda node: node.span.span_id != span_id)
    shown = requests[:LISTED_MAX]
    served = {
        span.span_id: (span, shard) for request in shown for span, shard in _participants(request, None)
    }
    participants = sorted(served.values(), key=lambda entry: entry[0].start_ns)[: gather.ROWS_MAX]
    return TraceView(trace, [gather.slow_request(store, trace, node) for node in shown], participants)


def _participants(node: Node, shard: int | None) -> Iterator[tuple[Span, int | None]]:
    """Yield the participants in a subtree. Only the caller records the shard of a refused call."""
    shard = shard if node.span.shard is None else node.span.shard
    if _is_participant(node):
        yield node.span, shard
    for child in node.children:
        yield from _participants(child, shard)


def _is_participant(node: Node) -> bool:
    """Return True for a call that a node has served, or for a prepare that only its caller has recorded."""
    span = node.span
    is_served = span.kind == "server" or bool(span.sampled_by)
    is_prepare = node.stage == "prepare" and span.shard is not None and not node.children
    return bool(span.node) and not node.derived and (is_served or is_prepare)


def on_critical_path(rows: Sequence[Row]) -> list[bool]:
    """Return, for each row, whether it or one of its descendants is on the critical path."""
    found = [row.critical_ns > 0 for row in rows]
    ancestors: list[int] = []
    for position, row in enumerate(rows):
        del ancestors[row.depth :]
        if found[position]:
            for ancestor in ancestors:
                found[ancestor] = True
        ancestors.append(position)
    return found

"""Renders availability as a text timeline with one line for the cluster, each node and each shard.

Each character shows the worst state within its time slice, so even the shortest outage is visible.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

from kvcommon.times import time_text
from kvctl.availability.intervals import Interval, Intervals
from kvctl.availability.model import Availability, NodeAvailability, Outage, ShardAvailability


class Cell(IntEnum):
    """The state that one character shows, in order of increasing severity."""

    UNKNOWN = 0
    UP = 1
    ELECTION = 2
    RECOVERING = 3
    PLANNED = 4
    FAILED = 5


SYMBOLS = {
    Cell.UNKNOWN: "·",
    Cell.UP: "━",
    Cell.ELECTION: "┿",
    Cell.RECOVERING: "▒",
    Cell.PLANNED: "░",
    Cell.FAILED: "█",
}
LABELS = {
    Cell.UNKNOWN: "unknown",
    Cell.UP: "up",
    Cell.ELECTION: "election",
    Cell.RECOVERING: "recovering",
    Cell.PLANNED: "planned outage",
    Cell.FAILED: "failed",
}


class Line(NamedTuple):
    """One labelled line of the timeline."""

    label: str
    cells: tuple[Cell, ...]


def lines(found: Availability, width: int) -> list[Line]:
    """Return the lines for the cluster, each node and each shard, with `width` cells each."""
    window = found.window
    return [
        Line("system", _cells(window, width, found.system.observed, found.system.outages)),
        *(Line(node.name, _node_cells(window, width, node)) for node in found.nodes),
        *(Line(f"shard {shard.shard}", _shard_cells(window, width, shard)) for shard in found.shards),
    ]


def axis(window: Interval, width: int) -> str:
    """Return a line with the start of the window on the left and its end on the right."""
    begin = time_text(window.from_ms)
    end = time_text(window.to_ms)
    return begin + end.rjust(max(width - len(begin), len(end) + 1))


def _node_cells(window: Interval, width: int, node: NodeAvailability) -> tuple[Cell, ...]:
    recoveries = [(Cell.RECOVERING, interval) for interval in node.recovering]
    return _cells(window, width, node.observed, node.outages, recoveries)


def _shard_cells(window: Interval, width: int, shard: ShardAvailability) -> tuple[Cell, ...]:
    elections = [(Cell.ELECTION, Interval(election.at_ms, election.at_ms)) for election in shard.elections]
    return _cells(window, width, shard.observed, shard.outages, elections)


def _cells(
    window: Interval,
    width: int,
    observed: Intervals,
    outages: Iterable[Outage],
    extra: Iterable[tuple[Cell, Interval]] = (),
) -> tuple[Cell, ...]:
    cells = [Cell.UNKNOWN] * width
    marks = [(Cell.UP, interval) for interval in observed]
    marks += [(Cell.PLANNED if outage.planned else Cell.FAILED, outage.interval) for outage in outages]
    for cell, interval in (*marks, *extra):
        first = _column(interval.from_ms, window, width)
        last = _column(max(interval.to_ms - 1, interval.from_ms), window, width)
        for column in range(first, last + 1):
            cells[column] = max(cells[column], cell)
    return tuple(cells)


def _column(at_ms: int, window: Interval, width: int) -> int:
    return min(max((at_ms - window.from_ms) * width // max(window.ms, 1), 0), width - 1)

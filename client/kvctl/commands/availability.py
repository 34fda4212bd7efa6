"""The `kvctl availability` command, which shows uptime and outages from the nodes' records.

The figures are computed in `kvctl.availability.merge`.
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvcommon.times import time_text
from kvctl.availability.timeline import LABELS, SYMBOLS, Cell, axis, lines
from kvctl.cli.errors import printable, usage
from kvctl.cli.format import duration_text
from kvctl.cli.options import CLUSTER, Context, app, command
from kvctl.cli.output import Notice, Part, Renderable, Result, note
from kvctl.cli.stdio import styled
from kvctl.cli.table import Table
from kvctl.cli.time_args import Period

if TYPE_CHECKING:
    from kvctl.availability.model import Availability, Figures, Outage, ShardAvailability, SuccessRate

CLOCK_SPREAD_MS = 100
"""A clock skew above this is reported in a notice."""
TIMELINE_WIDTH_MAX = 120
LABEL_WIDTH_MAX = 24
SHARD_LINES_MAX = 16
"""With more shards than this, the timeline shows only the shards that had an outage or an election."""
_COLOURS = {
    Cell.UP: "green",
    Cell.ELECTION: "cyan",
    Cell.RECOVERING: "yellow",
    Cell.PLANNED: "blue",
    Cell.FAILED: "red",
    Cell.UNKNOWN: "dim",
}

FromOption = Annotated[
    str,
    typer.Option(
        "--since",
        "--from",
        metavar="TIME",
        help="Start of the period: an age (15m, 2h, 7d) or an ISO 8601 time. Default: the first record.",
    ),
]
ToOption = Annotated[
    str, typer.Option("--until", "--to", metavar="TIME", help="End of the period. Default: now.")
]
TracesOption = Annotated[
    list[Path] | None,
    typer.Option(
        "--traces",
        metavar="FILE",
        help="Also show success rates from this client trace file or directory. Repeatable.",
    ),
]
OutagesOption = Annotated[bool, typer.Option("--outages", help="List each outage, with its reason.")]


@command(app, "availability", panel=CLUSTER)
def show(
    context: Context,
    from_: FromOption = "",
    to: ToOption = "",
    traces: TracesOption = None,
    outages: OutagesOption = False,
) -> Result:
    """Show uptime, failures, MTTF, MTTR, leaderless time and request success rates."""
    from kvctl.availability.fetch import collect
    from kvctl.availability.merge import availability
    from kvctl.availability.to_json import as_json

    window = _window(from_, to)
    clients = _clients(traces, window) if traces else ()
    with context.admin() as admin:
        collected = collect(admin)
    found = availability(collected.answers, collected.missing, collected.replicas, window, clients)
    if found.window.ms <= 0:
        raise usage(
            f"no records exist before {time_text(found.window.to_ms)}", "omit --to, or pass a later time"
        )
    parts = [*map(Notice, _warnings(found)), *_text_parts(found, outages)]
    return Result(as_json(found), parts, members=[node.name for node in found.nodes])


def _window(from_: str, to: str) -> tuple[int | None, int | None]:
    bounds = Period(from_, to).bounds()
    return bounds.from_ms if from_ else None, bounds.to_ms or None


def _clients(paths: Iterable[Path], window: tuple[int | None, int | None]) -> tuple[SuccessRate, ...]:
    from kvctl.availability.clients import client_success_rates
    from kvctl.traces.read import ReadStatus, read_files

    reading = ReadStatus()
    found = client_success_rates(read_files(paths, reading), *window)
    if reading.corrupt_lines:
        note(f"skipped {reading.corrupt_lines:,} corrupt lines in the trace files")
    if not found:
        note("the traces contain no client operations in this period")
    return found


# ---- Text output ----


def _warnings(found: Availability) -> Iterable[str]:
    """Yield warnings about missing records and clock skew."""
    for node, reason in sorted(found.missing.items()):
        yield f"the record of {node} is missing: {reason}"
    if found.clock_spread_ms > CLOCK_SPREAD_MS:
        skew = duration_text(found.clock_spread_ms / 1000)
        yield f"the nodes' clocks differ by up to {skew}, so times may be off by that much"


def _text_parts(found: Availability, outages: bool) -> list[Part]:
    """Return the text output: the timeline and the tables."""
    from kvctl.availability.outcomes import lost_counts_text

    window = found.window
    observers = ", ".join(found.observers)
    times = f"{time_text(window.from_ms)} to {time_text(window.to_ms)}, {duration_text(window.ms / 1000)}"
    figures = [
        ("system", "", found.system.figures),
        *((node.name, node.state, node.figures) for node in found.nodes),
    ]
    rows = [[name, state, *_cells(figure)] for name, state, figure in figures]
    shard_rows = [_shard_row(shard) for shard in found.shards]
    numbers = f"shard {RIGHT} leaderless elections"
    parts: list[Part] = [
        f"{times}, observed by {observers}\n",
        Renderable(lambda width: _render_timeline(found, width) + "\n"),
        Table(["node", "state", *HEADERS], rows, right=RIGHT, wide="stopped"),
        "",
        Table(["shard", "leader", *SHARD_HEADERS], shard_rows, right=numbers, wide="leaderless"),
    ]
    counted = ", ".join(
        f"{name} {duration_text(interval.ms / 1000)}" for name, interval in sorted(found.counted.items())
    )
    if found.outcomes:
        title = f"Requests counted by the nodes since each started: {counted}"
        parts += ["", *_rates_parts(title, found.outcomes)]
        if remark := lost_counts_text(found):
            parts.append(f"({remark})")
    if found.clients:
        parts += ["", *_rates_parts("Operations seen by clients, including retries", found.clients)]
    return [*parts, "", _outages_table(found)] if outages else parts


HEADERS = ("up", "failures", "MTTF", "MTTR", "longest", "stops", "stopped")
SHARD_HEADERS = ("up", "failures", "leaderless", "longest", "elections", "causes")
RIGHT = "up failures MTTF MTTR longest stops stopped"


def percent_text(share: float | None) -> str:
    """Format a fraction as a percentage, rounding down so that only exactly 1 shows as 100 %."""
    if share is None:
        return ""
    if share >= 1:
        return "100 %"
    return f"{math.floor(share * 100_000) / 1000:.3f} %"


def _cells(figures: Figures) -> list[object]:
    if figures.uptime_share is None:
        return [""] * len(HEADERS)
    mttf = (
        duration_text(figures.mttf_ms / 1000)
        if figures.mttf_ms is not None
        else f"> {duration_text(figures.up_ms / 1000)}"
    )
    return [
        percent_text(figures.uptime_share),
        figures.failures,
        mttf,
        duration_text(figures.mttr_ms / 1000) if figures.mttr_ms is not None else "",
        _longest(figures),
        figures.stops,
        duration_text(figures.planned_ms / 1000) if figures.stops else "",
    ]


def _longest(figures: Figures) -> str:
    longest = figures.longest
    return (
        duration_text(longest.interval.ms / 1000) + (" so far" if longest.ongoing else "") if longest else ""
    )


def _shard_row(shard: ShardAvailability) -> list[object]:
    figures = shard.figures
    causes = Counter(election.cause for election in shard.elections)
    return [
        shard.shard,
        shard.leader or ("none" if shard.observed else ""),
        percent_text(figures.uptime_share),
        figures.failures,
        duration_text(figures.down_ms / 1000),
        duration_text(max((outage.interval.ms for outage in shard.outages), default=0) / 1000),
        len(shard.elections),
        ", ".join(f"{cause} {count}" for cause, count in sorted(causes.items())),
    ]


def _rates_parts(title: str, rates: Sequence[SuccessRate]) -> Iterator[Part]:
    """Yield the table of success rates and its footnotes."""
    from kvctl.availability.outcomes import ANSWERS, NOT_COUNTED

    rows = [
        [
            rate.operation,
            "" if rate.consistency == "UNSPECIFIED" else rate.consistency.lower(),
            rate.answered + rate.unanswered,
            rate.unanswered,
            percent_text(rate.share),
            ", ".join(f"{outcome} {count}" for outcome, count in rate.counts.items() if outcome != "OK"),
        ]
        for rate in rates
    ]
    headers = ["operation", "consistency", "requests", "unanswered", "answered", "errors"]
    yield Table(headers, rows, title, right="requests unanswered answered")
    used = [outcome for outcome in ANSWERS[1:] if any(outcome in rate.counts for rate in rates)]
    if used:
        yield f"({', '.join(used)}: counted as answered)"
    for outcome, reason in NOT_COUNTED.items():
        if any(outcome in rate.counts for rate in rates):
            yield f"({outcome}: not counted, because {reason})"


def _outages_table(found: Availability) -> Table:
    """Return a table of all node and shard outages, oldest first."""
    named: list[tuple[str, Outage]] = [
        *((node.name, outage) for node in found.nodes for outage in node.outages),
        *((f"shard {shard.shard}", outage) for shard in found.shards for outage in shard.outages),
    ]
    rows = [
        [
            name,
            time_text(outage.interval.from_ms),
            "" if outage.ongoing else time_text(outage.interval.to_ms),
            duration_text(outage.interval.ms / 1000),
            "planned" if outage.planned else "failure",
            outage.reason,
        ]
        for name, outage in sorted(named, key=lambda entry: (entry[1].interval, entry[0]))
    ]
    return Table(["affected", "from", "to", "duration", "kind", "reason"], rows, right="duration", wide="to")


def _render_timeline(found: Availability, width: int) -> str:
    """Render the timeline with its axis and legend."""
    label_width = min(max(len(line.label) for line in lines(found, 1)), LABEL_WIDTH_MAX)
    cells_width = max(20, min(width, TIMELINE_WIDTH_MAX) - label_width - 2)
    shown = lines(found, cells_width)
    if len(found.shards) > SHARD_LINES_MAX:
        quiet = {Cell.UNKNOWN, Cell.UP}
        shown = [line for line in shown if not (line.label.startswith("shard ") and set(line.cells) <= quiet)]
    rows = [
        (
            printable(line.label)[:label_width],
            "".join(_painted(cell, len(list(run))) for cell, run in groupby(line.cells)),
        )
        for line in shown
    ]
    used = sorted({cell for line in shown for cell in line.cells})
    legend = "   ".join(f"{_painted(cell, 1)} {LABELS[cell]}" for cell in used)
    rows += [("", axis(found.window, cells_width)), ("", legend)]
    return "\n".join(f"{label.ljust(label_width)}  {text}" for label, text in rows)


def _painted(cell: Cell, count: int) -> str:
    return styled(SYMBOLS[cell] * count, _COLOURS[cell], sys.stdout)

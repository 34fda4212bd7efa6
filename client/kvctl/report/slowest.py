"""Renders the report's "Slowest requests" section, with an explanation and a waterfall for each request."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from markupsafe import Markup

from kvctl.cli.format import count_text
from kvctl.report import charts, palette
from kvctl.report.format import tick_duration
from kvctl.report.markup import join, percent, tag, tip
from kvctl.report.model import Report, SlowRequest
from kvctl.report.scales import round_up
from kvctl.report.sections import at, footnote, missing, prose, section, stage_legend
from kvctl.traces.format import format_duration
from kvctl.traces.waterfall import Row

QUARTERS = (1, 1.2, 1.6, 2, 2.4, 3.2, 4, 6, 8)
"""Axis lengths, to be multiplied by a power of ten, whose quarters are round numbers."""
ENCLOSING = ("client", "server", "application")
"""Spans that enclose stages. They are drawn thin, because their stages account for the time."""
DEPTH_MAX = 12
"""Rows nested deeper than this are not indented further."""


def slowest_section(report: Report) -> Markup:
    """Render an expandable card for each slow request."""
    if not report.slowest:
        return section("slowest", "Slowest requests", "", missing(_missing_reason(report)))
    lead = (
        "The slowest traced requests overall, and the slowest few of each kind. Each bar shows the critical "
        "path, which is what the request waited for. Expand a request to see its waterfall."
    )
    first = report.slowest[: report.slowest_of_all]
    rest: dict[str, list[SlowRequest]] = {}
    for slow in report.slowest[report.slowest_of_all :]:
        rest.setdefault(f"{slow.request.operation} {slow.request.consistency}", []).append(slow)
    return section(
        "slowest",
        "Slowest requests",
        lead,
        _legend(report.slowest),
        tag("button", "Expand all", type="button", class_="expand", data_expand="slowest"),
        _cards(first),
        *(join([tag("h3", f"Slowest {kind}"), _cards(requests)]) for kind, requests in rest.items()),
    )


def _legend(slowest: Iterable[SlowRequest]) -> Markup:
    """Render a legend of the stages that occur in any bar."""
    stages = {part.stage for slow in slowest for part in slow.parts if part.stage in palette.STAGES}
    return stage_legend(sorted(stages, key=palette.stage_order))


def _cards(requests: Sequence[SlowRequest]) -> Markup:
    """Render numbered cards whose bars share one scale."""
    longest = max(slow.request.duration_ns for slow in requests)
    return join(_card(slow, position, longest) for position, slow in enumerate(requests, 1))


def _missing_reason(report: Report) -> str:
    if not report.sources.queried:
        return "The trace files contain no requests."
    return (
        "No requests were traced. Nodes keep only requests that were sampled (tracing.sample_ratio), slow or "
        "failed, and lose them on restart."
    )


def _card(slow: SlowRequest, position: int, longest_ns: int) -> Markup:
    request = slow.request
    shard = "" if request.shard is None else f"shard {request.shard}"
    where = " · ".join(filter(None, (request.node, shard)))
    facts = [
        tag("span", str(position), class_="rank"),
        tag("span", tag("b", request.operation), f" {request.consistency}", class_="what"),
        tag("span", where, class_="where"),
        at(request.start_ns // 1_000_000),
        *([tag("span", request.error, class_="ending error")] if request.error else []),
        tag("b", format_duration(request.duration_ns), class_="took"),
    ]
    summary = tag(
        "summary",
        tag("span", *facts, class_="facts"),
        _path(slow, longest_ns),
        tag("span", prose(slow.explanation.text), class_="why"),
    )
    return tag("details", summary, _waterfall(slow), class_="slow")


def _path(slow: SlowRequest, longest_ns: int) -> Markup:
    """Render the critical path as a stacked bar, scaled so that `longest_ns` fills the width."""
    ranked = sorted(slow.parts.items(), key=lambda item: (palette.stage_order(item[0].stage), item[0].where))
    parts = []
    for part, ns in ranked:
        title = f"{part.stage} on {part.where}" if part.where else part.stage
        tooltip = tip(title, [("", "", format_duration(ns))])
        parts.append((palette.stage_class(part.stage), tooltip, ns / max(longest_ns, 1)))
    return charts.composition(parts, "Critical path")


def _waterfall(slow: SlowRequest) -> Markup:
    whole_ns = int(round_up(max(row.start_ns + row.duration_ns for row in slow.rows) / 1e6, QUARTERS) * 1e6)
    marks = [(quarter / 4, tick_duration(whole_ns * quarter / 4)) for quarter in range(5)]
    head = tag(
        "tr",
        tag("th", "span", scope="col"),
        tag("th", "node", scope="col"),
        tag("th", "time", scope="col", class_="num"),
        tag("th", charts.axis(marks), scope="col", class_="bars", aria_label="timeline"),
    )
    rows = [_row(row, whole_ns, on_path) for row, on_path in zip(slow.rows, _on_path(slow.rows), strict=True)]
    table = tag("table", tag("thead", head), tag("tbody", *rows), class_="waterfall")
    return tag("div", table, footnote(join(_remarks(slow), " ")), class_="opened")


def _on_path(rows: Sequence[Row]) -> list[bool]:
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


def _row(row: Row, whole_ns: int, on_path: bool) -> Markup:
    name = row.name.removeprefix("kvapi.v1.")
    classes = (
        f"d{min(row.depth, DEPTH_MAX)}",
        "" if on_path else "off",
        "made" if row.derived else "",
        "whole" if _stage(row) in ENCLOSING else "",
    )
    marker = "∥ " if row.concurrent else ""
    error = [" ", tag("i", row.error, class_="error")] if row.error else []
    bar = tag(
        "rect",
        class_=palette.stage_class(_stage(row)),
        x=percent(row.start_ns / whole_ns),
        width=percent(row.duration_ns / whole_ns),
    )
    return tag(
        "tr",
        tag("td", f"{marker}{name}", *error),
        tag("td", row.where),
        tag("td", format_duration(row.duration_ns)),
        tag("td", tag("svg", bar)),
        class_=" ".join(filter(None, classes)),
    )


def _stage(row: Row) -> str:
    """Return the stage whose colour the row gets. Whole operations use "client" or "server"."""
    name = row.name.removeprefix("kvnode.")
    if name in palette.STAGES:
        return name
    return "server" if row.where else "client"


def _remarks(slow: SlowRequest) -> Iterator[str]:
    if slow.omitted_rows:
        yield f"{count_text(slow.omitted_rows, 'more span')} with the least impact are not drawn."
    yield "Pale: not on the critical path. Italic: derived from other spans."
    yield "∥: concurrent with its parent. Trace"
    yield tag("code", slow.request.trace_id)

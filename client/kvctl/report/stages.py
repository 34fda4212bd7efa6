"""Renders the report's "Stages" section, with one tab for each kind of request."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from markupsafe import Markup

from kvcommon.histogram import Histogram
from kvctl.cli.format import count_text
from kvctl.report import charts, palette
from kvctl.report.format import count, percent_text
from kvctl.report.latency import FIGURES, figures, no_requests_message
from kvctl.report.markup import NOTHING, join, tag
from kvctl.report.model import Kind, Latency, OverTime, Report
from kvctl.report.sections import chip, missing, section, stage_legend
from kvctl.report.tables import table
from kvctl.report.timeline import events_strip
from kvctl.traces.latency import Row as StageRow

KINDS_MAX = 12


def stages_section(report: Report) -> Markup:
    kinds = _kinds(report)
    if not kinds:
        return section("stages", "Stages", "", missing(no_requests_message(report)))
    lead = (
        "Where requests spent their time. The charts show the mean critical path of traced requests, across "
        "all nodes. " + _table_source(report)
    )
    tabs = [
        tag(
            "button",
            kind.label,
            role="tab",
            id=f"tab-{position}",
            aria_controls=f"panel-{position}",
            type="button",
            aria_selected="false",
        )
        for position, kind in enumerate(kinds)
    ]
    panels = [_panel(report, kind, position) for position, kind in enumerate(kinds)]
    tab_list = tag("div", *tabs, role="tablist", aria_label="Kinds of requests")
    return section("stages", "Stages", lead, tag("div", tab_list, *panels, class_="tabs"))


def _table_source(report: Report) -> str:
    if report.latency is None or report.latency.since_ms is None:
        return "The tables show their stages as measured by each process."
    return "The tables show the stages of all requests as measured by the nodes."


def _kinds(report: Report) -> list[Kind]:
    """Return the kinds that get a tab. Client-side and server-side measurements share one tab."""
    known = [*(report.latency.distributions if report.latency else ()), *report.over_time]
    return list(dict.fromkeys(kind._replace(by_client=False) for kind in known))[:KINDS_MAX]


def _panel(report: Report, kind: Kind, position: int) -> Markup:
    views = (kind._replace(by_client=True), kind)
    figures_over_time = [
        _over_time(report, view, report.over_time[view]) for view in views if view in report.over_time
    ]
    if not figures_over_time:
        figures_over_time = [missing(f"There are no traces of {kind.label}, so no chart is shown.")]
    tables = [
        _table(report.latency, view)
        for view in views
        if report.latency and view in report.latency.distributions
    ]
    return tag(
        "div",
        tag("h3", kind.label),
        *figures_over_time,
        *tables,
        role="tabpanel",
        id=f"panel-{position}",
        aria_labelledby=f"tab-{position}",
    )


def _over_time(report: Report, kind: Kind, found: OverTime) -> Markup:
    return tag(
        "figure",
        stage_legend(charts.layers(found)),
        charts.stages_chart(found, kind.label, events_strip(report.availability, found.from_ms, found.to_ms)),
        charts.requests_strip(found),
        tag("figcaption", _caption(kind, found)),
    )


def _caption(kind: Kind, found: OverTime) -> str:
    total = sum(found.sampled_by.values())
    unknown = "sampled by the client alone" if kind.by_client else "for an unknown reason"
    ranked = sorted(found.sampled_by.items(), key=lambda item: -item[1])
    named = ", ".join(f"{count(number)} {reason or unknown}" for reason, number in ranked)
    skewed = any(reason in found.sampled_by for reason in ("slow", "failed", "superseded"))
    caveat = " Slow and failed requests are always traced, so the true mean is lower." if skewed else ""
    view = "seen by clients" if kind.by_client else "seen by nodes"
    return (
        f"{count_text(total, 'traced request')}, {view}: {named}.{caveat} "
        "The lower chart shows how many started in each interval."
    )


def _table(found: Latency, kind: Kind) -> Markup:
    rows = found.stages.get(kind, ())
    if not rows:
        return NOTHING
    first = "in the client" if kind.by_client else "on the nodes"
    headers = [first, "share of the time", "", "count", *FIGURES.values()]
    numeric = ["share of the time", "count", *FIGURES.values()]
    cells = _rows(rows, found.distributions[kind])
    return table(headers, cells, caption=f"Stages of {kind.label}", numeric=numeric, class_="stages")


def _rows(rows: Sequence[StageRow], whole: Histogram) -> Iterator[list[str]]:
    for row in rows:
        share = row.summary.average * row.summary.count / whole.sum_us if whole.sum_us else 0.0
        style = palette.STAGES.get(row.stage, palette.REST)
        class_ = palette.stage_class(row.stage)
        yield [
            join([chip(class_), tag("span", row.stage, class_="stage"), tag("small", style.description)]),
            percent_text(share),
            charts.share_bar(share, class_),
            count(row.summary.count),
            *figures(row.summary),
        ]

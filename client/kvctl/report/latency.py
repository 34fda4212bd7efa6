"""Renders the report's "Latency" section."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from markupsafe import Markup

from kvcommon.histogram import Histogram, Summary, summarize
from kvctl.cli.format import count_text
from kvctl.report import charts, palette
from kvctl.report.format import count, tick_duration
from kvctl.report.markup import join, tag
from kvctl.report.model import Kind, Latency, Report
from kvctl.report.sections import at, footnote, missing, section
from kvctl.report.tables import table
from kvctl.traces.format import format_duration, join_names

FIGURES = {"average": "mean", "p50": "p50", "p95": "p95", "p99": "p99", "p999": "p99.9", "max": "max"}
"""The summary fields to show, each with its column heading."""
PERCENTILE_COUNT_MIN = {"p99": 100, "p999": 1000}
"""With fewer requests than this, the percentile is simply the slowest request."""


def latency_section(report: Report) -> Markup:
    """Render the percentile chart and the table of distributions."""
    found = report.latency
    if found is None:
        return section("latency", "Latency", "", missing(no_requests_message(report)))
    figure = tag("figure", legend(found.distributions), charts.percentile_chart(found.distributions))
    return section("latency", "Latency", _lead(found, report.lost_counts), figure, _table(found))


def no_requests_message(report: Report) -> str:
    """Return the message to show when there are no requests."""
    if report.sources.queried and not report.sources.files:
        return "The nodes have received no requests since they started."
    return "The trace files contain no requests."


def _lead(found: Latency, restarted: Sequence[str]) -> str:
    if found.since_ms is None:
        return "Based on traced requests. Slow and failed ones are always traced, which skews percentiles."
    clients = any(kind.by_client for kind in found.distributions)
    view = (
        "Client-side figures are based on the requests that clients traced."
        if clients
        else "Network time to the client is not included."
    )
    intro = (
        "Based on all requests that the nodes counted; a forwarded request counts on both nodes. "
        "Percentiles are accurate to 3 %. Each node counts from its start, the earliest at "
    )
    restarts = f"; {join_names(restarted)} restarted later and lost the earlier counts" if restarted else ""
    return join([intro, at(found.since_ms), restarts, ". ", view])


def legend(distributions: Mapping[Kind, Histogram]) -> Markup:
    """Render the legend of the percentile chart."""
    entries = [_entry(kind, histogram) for kind, histogram in distributions.items() if not kind.is_subrequest]
    return tag("ul", *entries, class_="legend")


def _entry(kind: Kind, histogram: Histogram) -> Markup:
    requests = tag("small", f" {count_text(histogram.count, 'request')}")
    return tag("li", swatch(kind), kind.label, requests, data_series=kind.label, tabindex=0)


def swatch(kind: Kind) -> Markup:
    """Render a short sample of the kind's line style."""
    dashes = palette.DASHES.get(kind.consistency)
    line = tag("line", class_=charts.line_class(kind), stroke_dasharray=dashes, x1=0, x2=22, y1=5, y2=5)
    return tag("svg", line, class_="swatch", width=22, height=10, aria_hidden="true")


def _table(found: Latency) -> Markup:
    scale = charts.ridge_axis(found.distributions.values())
    numeric = ["count", *FIGURES.values()]
    headers = ["operation", "consistency", *numeric, "distribution"]
    rows = [
        [
            tag("span", swatch(kind), kind.operation, class_="kind"),
            " ".join(filter(None, (kind.consistency, "in the client" if kind.by_client else ""))),
            count(histogram.count),
            *figures(summarize(histogram)),
            charts.ridge(histogram, scale, kind.label, palette.operation_class(kind.operation)),
        ]
        for kind, histogram in found.distributions.items()
    ]
    caption = "Latency by operation and consistency"
    ends = f"{tick_duration(scale.low * 1000)} to {tick_duration(scale.high * 1000)}"
    return tag(
        "div",
        table(headers, rows, caption=caption, numeric=numeric, class_="latency"),
        footnote(f"The distributions share a logarithmic axis from {ends}. Lines mark the median and p99."),
    )


def figures(summary: Summary) -> list[str]:
    """Return the table cells for a summary. Percentiles with too few requests are greyed out."""
    title = f"the slowest of only {count_text(summary.count, 'request')}"
    cells: list[str] = []
    for name in FIGURES:
        text = format_duration(getattr(summary, name) * 1000)
        few = summary.count < PERCENTILE_COUNT_MIN.get(name, 0)
        cells.append(tag("span", text, class_="pale", title=title) if few else text)
    return cells

"""Renders the report's "Availability" section from the results of `kvctl.availability`."""

from __future__ import annotations

from collections.abc import Iterable

from markupsafe import Markup

from kvctl.availability.model import Availability, Election, Figures, Outage
from kvctl.cli.format import count_text
from kvctl.report import charts, timeline
from kvctl.report.format import NONE, count, duration_ms_text, percent_text
from kvctl.report.markup import NOTHING, tag
from kvctl.report.model import Event, Report
from kvctl.report.sections import at, footnote, missing, section
from kvctl.report.tables import table
from kvctl.traces.format import format_duration

LISTED_MAX = 100
"""Only this many of the latest outages and elections are listed."""
LEGEND = (
    ("up", "up"),
    ("failed", "down: failed"),
    ("planned", "down: planned"),
    ("recovering", "recovering"),
    ("track", "unknown"),
)
MARKERS = (
    ("election error", "election after a failure"),
    ("election expected", "first election or transfer"),
    ("start", "node start"),
)


def availability_section(report: Report) -> Markup:
    """Render the timelines with their figures, followed by the lists of outages and elections."""
    found = report.availability
    if found is None:
        return section(
            "availability", "Availability", "", missing(_missing_reason(report)), _events(report.events)
        )
    lead = (
        f"Based on the durable records of {count_text(len(found.observers), 'node')}. A failure is an "
        "unplanned outage. A shard is available while it has a leader that can serve, and the system is "
        "available while all shards are."
    )
    parts = [_timelines(found), _outages(found), _elections(found), _caveats(found)]
    return section("availability", "Availability", lead, *parts)


def _missing_reason(report: Report) -> str:
    if report.sources.queried:
        return "Availability is unknown, because no node returned its record of failures and elections."
    return (
        "Trace files do not record when nodes were up. To include availability, run kvctl report without "
        "files or with --endpoints."
    )


def _timelines(found: Availability) -> Markup:
    names = [node.name for node in found.nodes]
    headers = ["", "timeline", "uptime", "failures", "MTTF", "MTTR", "longest"]
    window = found.window
    marks = charts.axis(charts.time_marks(window.from_ms, window.to_ms))

    def heading(title: str) -> list[str]:
        return [tag("b", title), marks, *[""] * 5]

    rows = [
        heading("System"),
        ["all shards", timeline.system_line(found.system, window), *_figures(found.system.figures)],
        heading("Nodes"),
        *([node.name, timeline.node_line(node, window), *_figures(node.figures)] for node in found.nodes),
        heading("Shards"),
        *(
            [str(shard.shard), timeline.shard_line(shard, window, names), *_figures(shard.figures)]
            for shard in found.shards
        ),
    ]
    legend = [
        tag("li", tag("svg", tag("rect", class_=class_, width=14, height=14), class_="key"), text)
        for class_, text in LEGEND
    ]
    for class_, text in MARKERS:
        marker = tag("svg", timeline.DIAMOND, class_=f"mark {class_}", x="7", y="7")
        legend.append(tag("li", tag("svg", marker, class_="key"), text))
    return tag(
        "figure",
        tag("ul", *legend, class_="legend"),
        table(headers, rows, caption="Availability over time", numeric=headers[2:], class_="lines"),
    )


def _figures(figures: Figures) -> list[str]:
    longest = NONE if figures.longest is None else duration_ms_text(figures.longest.interval.ms)
    mttf = duration_ms_text(figures.mttf_ms) if figures.failures else f"> {duration_ms_text(figures.up_ms)}"
    mttr = duration_ms_text(figures.mttr_ms)
    return [percent_text(figures.uptime_share), count(figures.failures), mttf, mttr, longest]


def _outages(found: Availability) -> Markup:
    """Render the list of the latest node and shard outages."""
    named = [(outage, node.name) for node in found.nodes for outage in node.outages]
    named += [(outage, f"shard {shard.shard}") for shard in found.shards for outage in shard.outages]
    named.sort(key=lambda entry: (entry[0].interval, entry[1]))
    rows = [
        [
            at(outage.interval.from_ms),
            name,
            _length(outage),
            "planned" if outage.planned else tag("strong", "failure", class_="error"),
            outage.reason,
        ]
        for outage, name in named[-LISTED_MAX:]
    ]
    headers = ["start", "affected", "duration", "kind", "reason"]
    return _list("Outages", len(named), table(headers, rows, caption="Outages", numeric=["duration"]))


def _length(outage: Outage) -> str:
    before = "began earlier, " if outage.began_before else ""
    after = ", ongoing" if outage.ongoing else ""
    return f"{before}{duration_ms_text(outage.interval.ms)}{after}"


def _elections(found: Availability) -> Markup:
    elections = sorted(
        (election for shard in found.shards for election in shard.elections),
        key=lambda election: (election.at_ms, election.shard),
    )
    headers = ["time", "shard", "term", "leader", "previous", "leaderless", "cause"]
    rows = [_election_row(election) for election in elections[-LISTED_MAX:]]
    content = table(headers, rows, caption="Elections", numeric=["shard", "term", "leaderless"])
    return _list("Elections", len(elections), content)


def _election_row(election: Election) -> list[str]:
    return [
        at(election.at_ms),
        str(election.shard),
        str(election.term),
        election.leader,
        election.previous or NONE,
        duration_ms_text(election.leaderless_ms),
        timeline.CAUSES.get(election.cause, election.cause.lower()),
    ]


def _list(title: str, number: int, content: Markup) -> Markup:
    if not number:
        return NOTHING
    latest = f", the latest {LISTED_MAX}" if number > LISTED_MAX else ""
    return tag(
        "details", tag("summary", title, tag("small", f" {count(number)}{latest}")), content, class_="list"
    )


def _caveats(found: Availability) -> Markup:
    """Render the footnote on clock skew, missing records and the meaning of the figures."""
    text = [f"The observers' clocks are at most {duration_ms_text(found.clock_spread_ms)} apart."]
    for node, reason in sorted(found.missing.items()):
        text.append(f"The record of {node} is missing: {reason}.")
    text.append(
        "MTTF is the uptime per failure, and MTTR is the failed time per failure. A > marks a lower bound."
    )
    return footnote(" ".join(text))


def _events(found: Iterable[Event]) -> Markup:
    rows = [
        [
            at(event.at_ms),
            event.name.replace(".", " ").replace("_", " "),
            event.node,
            "" if event.shard is None else str(event.shard),
            format_duration(event.duration_ns),
            event.cause,
        ]
        for event in found
    ]
    if not rows:
        return NOTHING
    headers = ["time", "event", "node", "shard", "duration", "cause"]
    title = "Events in the traces"
    return tag("div", tag("h3", title), table(headers, rows, caption=title, numeric=["shard", "duration"]))

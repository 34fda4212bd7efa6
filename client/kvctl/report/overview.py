"""Renders the top of the report: the cluster, the period, the findings and the key figures."""

from __future__ import annotations

from collections.abc import Iterator

from markupsafe import Markup

from kvctl.report.findings import findings
from kvctl.report.format import count, duration_ms_text, percent_text, plural
from kvctl.report.markup import NOTHING, join, tag
from kvctl.report.model import Report
from kvctl.report.outcomes import client_operations
from kvctl.report.sections import at, prose
from kvctl.report.tables import table
from kvctl.traces.format import format_duration

KINDS_MAX = 2
"""The maximum number of request kinds whose latency appears among the key figures."""


def overview(report: Report) -> Markup:
    found = findings(report)
    return tag(
        "header",
        tag("p", "kvnode report", class_="label"),
        tag("h1", _title(report)),
        tag("p", join(_period(report)), class_="window"),
        tag("ul", *(tag("li", prose(sentence)) for sentence in found), class_="findings")
        if found
        else NOTHING,
        tag("dl", *_tiles(report), class_="tiles"),
        _members(report),
        id="overview",
    )


def _title(report: Report) -> str:
    nodes = plural(len(report.members), "node")
    return (
        f"Cluster {report.cluster_id[:8]}, {nodes}"
        if report.cluster_id
        else f"Traces of {nodes}"
        if report.members
        else "Traces"
    )


def _period(report: Report) -> Iterator[str]:
    if report.window is None:
        yield "No data was recorded."
        return
    from_ms, to_ms = report.window
    yield from (at(from_ms), " – ", at(to_ms), f" · {duration_ms_text(to_ms - from_ms)} · all times are UTC")


def _tiles(report: Report) -> Iterator[Markup]:
    rates = client_operations(report.outcomes)
    answered = sum(rate.answered for rate in rates)
    unanswered = sum(rate.unanswered for rate in rates)
    if answered + unanswered:
        is_complete = report.availability is None or not report.availability.lost_counts
        yield _tile(
            "requests",
            count(answered + unanswered),
            "counted by the nodes" if is_complete else "since the last restart",
        )
        share = percent_text(answered / (answered + unanswered))
        yield _tile(
            "answered" if is_complete else "answered since restart", share, f"{count(unanswered)} unanswered"
        )
    elif report.sources.requests:
        yield _tile("requests", count(report.sources.requests), "traced")
    if report.latency is not None:
        known = [kind for kind in report.latency.distributions if not kind.is_subrequest]
        for kind in [
            kind for kind in known if not kind.by_client or kind._replace(by_client=False) not in known
        ][:KINDS_MAX]:
            histogram = report.latency.distributions[kind]
            p50, p99 = (format_duration(histogram.percentile(percent) * 1000) for percent in (50, 99))
            yield _tile(kind.label, p50, f"median; p99 {p99}")
    if report.availability is not None:
        system = report.availability.system.figures
        failures = sum(node.figures.failures for node in report.availability.nodes)
        yield _tile(
            "all shards available",
            percent_text(system.uptime_share),
            f"of {duration_ms_text(system.up_ms + system.down_ms)}",
        )
        yield _tile(
            "node failures",
            count(failures),
            _stops(sum(n.figures.stops for n in report.availability.nodes)),
        )


def _stops(number: int) -> str:
    return f"and {plural(number, 'planned stop')}" if number else "no planned stops"


def _tile(name: str, value: str, remark: str) -> Markup:
    return tag("div", tag("dt", name), tag("dd", tag("b", value), tag("small", remark)))


def _members(report: Report) -> Markup:
    if not report.members:
        return NOTHING
    if not report.cluster_id:
        return tag("p", "Nodes: ", ", ".join(member.name for member in report.members), ".", class_="remark")
    rows = [
        [
            tag("b", member.name),
            tag("span", member.state, class_=f"state {'good' if member.state == 'ACTIVE' else 'error'}"),
            member.address,
            str(member.incarnation) if member.incarnation else "",
            plural(member.shards, "shard"),
            ", ".join(map(str, member.leads)) or "none",
        ]
        for member in report.members
    ]
    headers = ["node", "state", "address", "incarnation", "hosts", "leads shards"]
    return table(headers, rows, caption="Nodes", class_="members")

"""Renders the top of the report: the cluster, the period, the findings and the key figures."""

from __future__ import annotations

from collections.abc import Iterator

from markupsafe import Markup

from kvctl.cli.format import count_text
from kvctl.report.findings import findings
from kvctl.report.format import count, duration_ms_text, percent_text
from kvctl.report.markup import NOTHING, join, tag
from kvctl.report.model import Report
from kvctl.report.outcomes import client_operations
from kvctl.report.sections import at, footnote, prose
from kvctl.report.tables import table
from kvctl.traces.format import format_duration

KINDS_MAX = 2
"""The maximum number of request kinds whose latency appears among the key figures."""


def overview(report: Report) -> Markup:
    items = [tag("li", prose(sentence)) for sentence in findings(report)]
    return tag(
        "header",
        tag("p", "kvnode report", class_="label"),
        tag("h1", _title(report)),
        tag("p", _period(report), class_="window"),
        tag("ul", *items, class_="findings") if items else NOTHING,
        tag("dl", *_tiles(report), class_="tiles"),
        _members(report),
        id="overview",
    )


def _title(report: Report) -> str:
    nodes = count_text(len(report.members), "node")
    if report.cluster_id:
        return f"Cluster {report.cluster_id[:8]}, {nodes}"
    return f"Traces of {nodes}" if report.members else "Traces"


def _period(report: Report) -> str:
    if report.window is None:
        return "No data was recorded."
    from_ms, to_ms = report.window
    return join(
        [at(from_ms), " – ", at(to_ms), f" · {duration_ms_text(to_ms - from_ms)} · all times are UTC"]
    )


def _tiles(report: Report) -> Iterator[Markup]:
    rates = client_operations(report.outcomes)
    answered = sum(rate.answered for rate in rates)
    unanswered = sum(rate.unanswered for rate in rates)
    total = answered + unanswered
    if total:
        source = "since the last restart" if report.lost_counts else "counted by the nodes"
        yield _tile("requests", count(total), source)
        name = "answered since restart" if report.lost_counts else "answered"
        yield _tile(name, percent_text(answered / total), f"{count(unanswered)} unanswered")
    elif report.sources.requests:
        yield _tile("requests", count(report.sources.requests), "traced")
    if report.latency is not None:
        known = [kind for kind in report.latency.distributions if not kind.is_subrequest]
        shown = [kind for kind in known if not kind.by_client or kind._replace(by_client=False) not in known]
        for kind in shown[:KINDS_MAX]:
            histogram = report.latency.distributions[kind]
            p50, p99 = (format_duration(histogram.percentile(percent) * 1000) for percent in (50, 99))
            yield _tile(kind.label, p50, f"median; p99 {p99}")
    if report.availability is not None:
        system = report.availability.system.figures
        observed = duration_ms_text(system.up_ms + system.down_ms)
        yield _tile("all shards available", percent_text(system.uptime_share), f"of {observed}")
        failures = sum(node.figures.failures for node in report.availability.nodes)
        stops = sum(node.figures.stops for node in report.availability.nodes)
        remark = f"and {count_text(stops, 'planned stop')}" if stops else "no planned stops"
        yield _tile("node failures", count(failures), remark)


def _tile(name: str, value: str, remark: str) -> Markup:
    return tag("div", tag("dt", name), tag("dd", tag("b", value), tag("small", remark)))


def _members(report: Report) -> Markup:
    if not report.members:
        return NOTHING
    if not report.cluster_id:
        return footnote(f"Nodes: {', '.join(member.name for member in report.members)}.")
    rows = [
        [
            tag("b", member.name),
            tag("span", member.state, class_=f"state {'good' if member.state == 'ACTIVE' else 'error'}"),
            member.address,
            str(member.incarnation) if member.incarnation else "",
            count_text(member.shards, "shard"),
            ", ".join(map(str, member.leads)) or "none",
        ]
        for member in report.members
    ]
    headers = ["node", "state", "address", "incarnation", "hosts", "leads shards"]
    return table(headers, rows, caption="Nodes", class_="members")

"""Renders availability timelines for nodes, shards and the cluster as SVG. Unknown periods stay blank."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from markupsafe import Markup

from kvctl.availability.intervals import Interval, subtract
from kvctl.availability.model import (
    Availability,
    Election,
    NodeAvailability,
    Outage,
    ShardAvailability,
    SystemAvailability,
)
from kvctl.cli.format import count_text, time_text
from kvctl.report import charts, palette
from kvctl.report.format import duration_ms_text, time_of_day_text
from kvctl.report.markup import NOTHING, percent, tag, tip
from kvctl.report.scales import Linear

HEIGHT = 22
DIAMOND = tag("path", d="M0 -5L5 0L0 5L-5 0z")
NAME_SHARE = 0.1
"""A leader's name is drawn if its leadership covers at least this fraction of the window."""
CAUSES = {
    "START": "first election after a start",
    "NODE_FAILED": "the previous leader failed",
    "TIMEOUT": "the previous leader timed out",
    "TRANSFER": "leadership transfer",
}


def node_line(node: NodeAvailability, window: Interval) -> Markup:
    """Render a node's uptime, outages and recoveries, with a marker at each start."""
    scale = Linear(window.from_ms, window.to_ms)
    shapes = [
        *_periods(scale, _uptime(node), "up", f"{node.name} up"),
        *_periods(scale, node.recovering, "recovering", f"{node.name} recovering"),
        *(_outage(scale, outage, node.name) for outage in node.outages),
        *(
            _mark(scale, start, "start", tip(f"{node.name} started", [("", "", time_text(start))]))
            for start in node.starts
        ),
    ]
    return _line(shapes, f"{node.name}, {_failure_summary(node.outages)}")


def shard_line(shard: ShardAvailability, window: Interval, names: list[str]) -> Markup:
    """Render a shard's leaders and outages, with a marker at each election."""
    scale = Linear(window.from_ms, window.to_ms)
    name = f"shard {shard.shard}"
    shapes: list[Markup] = []
    for leader, interval in shard.leaderships:
        shapes += _leadership(scale, leader, interval, name, names)
    shapes += [_outage(scale, outage, name) for outage in shard.outages]
    shapes += [_election(scale, election) for election in shard.elections]
    elections = count_text(len(shard.elections), "election")
    return _line(shapes, f"{name}, {_failure_summary(shard.outages)}, {elections}")


def system_line(system: SystemAvailability, window: Interval) -> Markup:
    """Render the times at which all shards were available, and the outages in between."""
    scale = Linear(window.from_ms, window.to_ms)
    shapes = [
        *_periods(scale, _uptime(system), "up", "all shards available"),
        *(_outage(scale, outage, "the system") for outage in system.outages),
    ]
    return _line(shapes, f"all shards, {_failure_summary(system.outages)}")


def events_strip(found: Availability | None, from_ms: int, to_ms: int) -> Markup:
    """Render node outages and elections as a strip above a chart, or nothing if there are none."""
    if found is None:
        return NOTHING
    scale = Linear(from_ms, to_ms)
    shapes = [
        _outage(scale, outage, node.name)
        for node in found.nodes
        for outage in node.outages
        if outage.interval.to_ms > from_ms and outage.interval.from_ms < to_ms
    ]
    shapes += [
        _election(scale, election)
        for shard in found.shards
        for election in shard.elections
        if from_ms <= election.at_ms <= to_ms
    ]
    if not shapes:
        return NOTHING
    label = "Node outages and elections"
    line = tag("svg", *shapes, class_="lane", height=HEIGHT, role="img", aria_label=label)
    return tag("div", tag("span", "events"), line, class_="events")


def _line(shapes: Iterable[str], label: str) -> Markup:
    track = tag("rect", class_="track", x="0", y="3", width="100%", height=HEIGHT - 6)
    return tag("svg", track, *shapes, class_="lane", height=HEIGHT, role="img", aria_label=label)


def _uptime(found: NodeAvailability | SystemAvailability) -> Iterable[Interval]:
    return subtract(found.observed, sorted(outage.interval for outage in found.outages))


def _periods(scale: Linear, intervals: Iterable[Interval], class_: str, title: str) -> list[Markup]:
    """Render a block for each interval, with a tooltip that shows `title` and the interval's times."""
    return [_block(scale, interval, class_, tip(title, [_when(interval)])) for interval in intervals]


def _block(scale: Linear, interval: Interval, class_: str, tooltip: str) -> Markup:
    begin = scale.share(interval.from_ms)
    return charts.band(class_, begin, scale.share(interval.to_ms) - begin, HEIGHT - 6, tooltip, y=3)


def _outage(scale: Linear, outage: Outage, name: str) -> Markup:
    """Render an outage. Its border keeps it visible however short it is."""
    kind = "planned outage" if outage.planned else "down"
    reason = [("", "", outage.reason)] if outage.reason else []
    tooltip = tip(f"{name} {kind}", [_when(outage.interval), *reason])
    return _block(scale, outage.interval, "planned" if outage.planned else "failed", tooltip)


def _leadership(
    scale: Linear, leader: str, interval: Interval, name: str, names: list[str]
) -> Iterator[Markup]:
    """Render one leadership, labelled with the leader's name if there is room."""
    yield from _periods(scale, [interval], f"led {palette.node_class(names, leader)}", f"{leader} led {name}")
    begin = scale.share(interval.from_ms)
    end = scale.share(interval.to_ms)
    if end - begin >= NAME_SHARE:
        yield tag("text", leader, x=percent((begin + end) / 2), y="15", text_anchor="middle", class_="name")


def _election(scale: Linear, election: Election) -> Markup:
    previous = f", previous leader {election.previous}" if election.previous else ""
    lines = [
        ("", "", time_text(election.at_ms)),
        ("", "", f"term {election.term}{previous}"),
        ("", "", CAUSES.get(election.cause, election.cause.lower())),
        ("", "", f"{duration_ms_text(election.leaderless_ms)} without a leader"),
    ]
    tooltip = tip(f"{election.leader} became the leader of shard {election.shard}", lines)
    style = "expected" if election.cause in ("TRANSFER", "START") else "error"
    return _mark(scale, election.at_ms, f"election {style}", tooltip)


def _mark(scale: Linear, at_ms: int, class_: str, tooltip: str) -> Markup:
    """Render a diamond marker."""
    x = percent(scale.share(at_ms))
    return tag("svg", DIAMOND, class_=f"mark {class_}", x=x, y=HEIGHT / 2, data_tip=tooltip)


def _when(interval: Interval) -> tuple[str, str, str]:
    period = f"{time_of_day_text(interval.from_ms)} – {time_of_day_text(interval.to_ms)}"
    return "", period, duration_ms_text(interval.ms)


def _failure_summary(outages: Iterable[Outage]) -> str:
    failed = [outage for outage in outages if not outage.planned]
    total = duration_ms_text(sum(outage.interval.ms for outage in failed))
    return f"{count_text(len(failed), 'failure')}, {total} in total" if failed else "no failure"

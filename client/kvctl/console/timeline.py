"""The view model of the timeline of failures and elections. `kvctl.availability` computes its content."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvapi.v1.observability_pb2 import EPISODE_CAUSE_DEGRADED
from kvctl.availability.fetch import AvailabilityRecords
from kvctl.availability.intervals import Interval, clip
from kvctl.availability.merge import availability
from kvctl.availability.model import Availability, Election, Figures, Outage
from kvctl.cli.format import numbers_text
from kvctl.cli.time_args import Period
from kvctl.console import palette
from kvctl.console.overview import natural_order
from kvctl.history import NodeEpisode
from kvctl.report.format import duration_ms_text, moment_text, tick_time
from kvctl.report.scales import time_step_ms, time_ticks

LISTED_MAX = 100
"""Only this many of the latest events, outages and elections are listed."""
TICKS = 6
VERDICT_MARGIN_MS = 2_000
"""A node transfers its leaderships at once, but its history sees the reason up to a second later."""
SEGMENT_PERCENT_MIN = 0.3
"""A short outage is drawn this wide, so that it stays visible."""
CHARACTER_PERCENT = 1.3
"""The width of a character on a lane. A name is drawn only if all of it fits."""
CAUSES = {
    "START": "first election after a start",
    "NODE_FAILED": "the previous leader failed",
    "TIMEOUT": "the previous leader timed out",
    "TRANSFER": "leadership transfer",
    "SPLIT": "first leader after a split",
}


class Tick(NamedTuple):
    """A label on an axis, at a percentage of its length."""

    at: float
    label: str


class Segment(NamedTuple):
    """A period on a lane, in percent of the window."""

    start: float
    width: float
    style: str
    title: str
    label: str = ""
    """The text that is drawn in the period."""


class Lane(NamedTuple):
    """The history of the cluster, of a node or of a shard."""

    name: str
    segments: Sequence[Segment]
    figures: Figures


class Event(NamedTuple):
    """An outage of a node, or the elections that a node won at about the same time."""

    at_ms: int
    tone: str
    text: str


@dataclass(frozen=True, slots=True)
class Timeline:
    """The lanes and lists of one window. Lists start with the latest entry."""

    availability: Availability
    ticks: Sequence[Tick]
    nodes: Sequence[Lane]
    shards: Sequence[Lane]
    leaders: Sequence[tuple[str, str]]
    """The name and the CSS class of each node, as a legend for the lanes of the shards."""
    events: Sequence[Event]
    outages: Sequence[tuple[str, Outage]]
    elections: Sequence[Election]


class Records:
    """The nodes' records of failures and elections at one moment."""

    def __init__(self, records: AvailabilityRecords) -> None:
        self._records = records
        self._merged: dict[Period, Availability] = {}

    def availability(self, period: Period) -> Availability:
        """Return the availability in the part of a period that is on record."""
        if period not in self._merged:
            records = self._records
            bounds = period.bounds()
            first_ms = min((event.at_ms for each in records.answers for event in each.events[:1]), default=0)
            window = (bounds.from_ms if bounds.from_ms > first_ms else None, bounds.to_ms or None)
            self._merged[period] = availability(records.answers, records.missing, records.replicas, window)
        return self._merged[period]


def time_axis(from_ms: int, to_ms: int) -> list[Tick]:
    """Return round times as labels, leaving out those that would stick out at either end."""
    length_ms = max(to_ms - from_ms, 1)
    step_ms = time_step_ms(length_ms, TICKS)
    ticks = [
        Tick(100 * (at_ms - from_ms) / length_ms, tick_time(at_ms, step_ms))
        for at_ms in time_ticks(from_ms, to_ms, TICKS)
    ]
    return [tick for tick in ticks if 4 <= tick.at <= 96]


def timeline_of(found: Availability, episodes: Sequence[NodeEpisode] = ()) -> Timeline:
    """Lay out the availability of a cluster, and the periods in which its nodes were slow."""
    window = found.window
    names = sorted((node.name for node in found.nodes), key=natural_order)

    def segment(interval: Interval, style: str, title: str, label: str = "") -> Segment:
        width = max(SEGMENT_PERCENT_MIN, 100 * interval.ms / max(window.ms, 1))
        start = min(100 - width, 100 * (interval.from_ms - window.from_ms) / max(window.ms, 1))
        when = f" for {duration_ms_text(interval.ms)} from" if interval.ms else " at"
        label = label if (len(label) + 2) * CHARACTER_PERCENT <= width else ""
        return Segment(start, width, style, f"{title}{when} {moment_text(interval.from_ms)}", label)

    def down(outages: Iterable[Outage], title: str) -> list[Segment]:
        return [segment(one.interval, "planned" if one.planned else "failed", title) for one in outages]

    system = [segment(interval, "up", "Observed") for interval in found.system.observed]
    nodes = [Lane("All shards", system + down(found.system.outages, "Unavailable"), found.system.figures)]
    for node in sorted(found.nodes, key=lambda node: names.index(node.name)):
        segments = [
            *(segment(interval, "up", "Observed") for interval in node.observed),
            *(segment(interval, "recovering", "Recovering") for interval in node.recovering),
            *(
                segment(interval, "slow", each.text)
                for each in episodes[:LISTED_MAX]
                if each.node == node.name and each.is_slowness
                for interval in clip([Interval(each.episode.from_ms, each.episode.to_ms)], window)
            ),
            *down(node.outages, "Down"),
            *(segment(Interval(at, at), "start", "Started") for at in node.starts if at >= window.from_ms),
        ]
        nodes.append(Lane(node.name, segments, node.figures))
    shards = []
    for shard in found.shards:
        led = [
            segment(time, palette.node_class(names, name), f"Led by {name}", name)
            for name, time in shard.leaderships
        ]
        shards.append(Lane(f"Shard {shard.shard}", led + down(shard.outages, "No leader"), shard.figures))
    outages = [(node.name, outage) for node in found.nodes for outage in node.outages]
    outages += [(f"shard {shard.shard}", outage) for shard in found.shards for outage in shard.outages]
    elections = [election for shard in found.shards for election in shard.elections]
    return Timeline(
        found,
        time_axis(window.from_ms, window.to_ms),
        nodes,
        shards,
        [(name, palette.node_class(names, name)) for name in names],
        sorted([*_node_events(found), *_election_events(elections, episodes)], reverse=True)[:LISTED_MAX],
        sorted(outages, key=lambda entry: entry[1].interval, reverse=True)[:LISTED_MAX],
        sorted(elections, key=lambda election: election.at_ms, reverse=True)[:LISTED_MAX],
    )


def _node_events(found: Availability) -> Iterator[Event]:
    for node in found.nodes:
        for outage in node.outages:
            what = "was stopped" if outage.planned else "failed"
            length = (
                f"{'has been' if outage.ongoing else 'was'} down for {duration_ms_text(outage.interval.ms)}"
            )
            tone = "neutral" if outage.planned else "bad"
            yield Event(outage.interval.from_ms, tone, f"{node.name} {what}, and {length}.")


def _election_events(elections: Iterable[Election], episodes: Sequence[NodeEpisode]) -> Iterator[Event]:
    groups: dict[tuple[int, str, str], list[Election]] = defaultdict(list)
    for election in elections:
        groups[election.at_ms // 5000, election.leader, election.cause].append(election)
    for (_, leader, cause), group in groups.items():
        shards = sorted({election.shard for election in group})
        text = f"{leader} became the leader of shard{'s' * (len(shards) > 1)} {numbers_text(shards)}"
        is_failover = cause in ("NODE_FAILED", "TIMEOUT")
        if is_failover:
            text += f" after {duration_ms_text(max(election.leaderless_ms for election in group))}"
        reason = f": {CAUSES[cause]}" if cause in CAUSES else ""
        at_ms = min(election.at_ms for election in group)
        for each in episodes if cause == "TRANSFER" else ():
            episode = each.episode
            is_then = episode.from_ms - VERDICT_MARGIN_MS <= at_ms <= episode.to_ms
            if is_then and episode.cause == EPISODE_CAUSE_DEGRADED and each.node == group[0].previous:
                reason = f", because {each.text}"
        yield Event(at_ms, "warning" if is_failover else "neutral", f"{text}{reason}.")

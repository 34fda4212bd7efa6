"""Reads the nodes' histories, for the console and for the commands that take a period."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from kvapi.v1 import observability_pb2 as pb
from kvcommon.history import merge_episodes, merge_intervals
from kvcommon.times import time_text
from kvctl.cli.errors import CliError
from kvctl.cli.format import enum_name
from kvctl.cli.time_args import Bounds

if TYPE_CHECKING:
    from kvctl.remote.admin import Admin

_SLOWNESS = (
    pb.EPISODE_CAUSE_DISK,
    pb.EPISODE_CAUSE_EVENT_LOOP,
    pb.EPISODE_CAUSE_CPU_QUOTA,
    pb.EPISODE_CAUSE_NETWORK,
    pb.EPISODE_CAUSE_UNAPPLIED,
    pb.EPISODE_CAUSE_DEGRADED,
)


class NodeEpisode(NamedTuple):
    """A period in which one node has measured one cause of slow requests."""

    node: str
    episode: pb.Episode

    @property
    def is_about_clients(self) -> bool:
        """True if the cause is the load or a key, and not the node itself."""
        return self.episode.cause in (pb.EPISODE_CAUSE_LOAD, pb.EPISODE_CAUSE_CONTENTION)

    @property
    def is_slowness(self) -> bool:
        """True if the node itself or one of its links was slow."""
        return self.episode.cause in _SLOWNESS

    @property
    def subject(self) -> str:
        """The key or the client, such as "key 'stock'". It is empty if there is none or it is hidden."""
        subject = self.episode.subject
        if not (subject and self.is_about_clients):
            return ""
        if self.episode.cause == pb.EPISODE_CAUSE_CONTENTION:
            return f"key '{subject}'"
        scheme, _, address = subject.partition(":")
        if scheme in ("ipv4", "ipv6"):
            return f"the client at {address.replace('%5B', '[').replace('%5D', ']')}"
        return f"user {subject}"

    @property
    def text(self) -> str:
        """A clause in the past tense, such as "n2 had a slow disk (403 ms per write)"."""
        if self.episode.cause == pb.EPISODE_CAUSE_DEGRADED:
            return f"{self.node} was degraded ({self.episode.description})"
        return f"{self.node} had {self.episode.description}{self.subject and ': '}{self.subject}"

    def to_json(self) -> dict[str, Any]:
        """Return the fields for JSON output."""
        episode = self.episode
        return {
            "node": self.node,
            "cause": enum_name(pb.EpisodeCause, episode.cause),
            "from": time_text(episode.from_ms),
            "to": time_text(episode.to_ms),
            "description": episode.description,
            "subject": episode.subject,
        }


@dataclass(frozen=True)
class ClusterHistory:
    """The histories of all nodes for one period."""

    bounds: Bounds
    nodes: Mapping[str, pb.HistoryResponse] = field(default_factory=dict)
    unreachable: Mapping[str, str] = field(default_factory=dict)
    """The error message of each node that did not respond."""

    @cached_property
    def episodes(self) -> list[NodeEpisode]:
        """The episodes that overlap the period, newest first."""
        found = [
            NodeEpisode(name, episode)
            for name, response in self.nodes.items()
            for episode in merge_episodes(part for each in response.intervals for part in each.episodes)
            if self.bounds.overlaps(episode.from_ms, episode.to_ms)
        ]
        return sorted(found, key=lambda each: (-each.episode.from_ms // 5000, each.node))

    @cached_property
    def totals(self) -> dict[str, pb.HistoryInterval]:
        """The sum of the intervals of each node that has any."""
        return {name: merge_intervals(each.intervals) for name, each in self.nodes.items() if each.intervals}

    def notes(self) -> Iterator[str]:
        """Yield a clause for each node whose history is missing or incomplete."""
        for name, reason in sorted(self.unreachable.items()):
            yield f"the history of {name} is missing: {reason}"
        for name, response in sorted(self.nodes.items()):
            if response.problem:
                yield f"on {name}, {response.problem}"
            elif not response.intervals:
                yield f"{name} has no history of this period"


def read_history(
    admin: Admin, bounds: Bounds, *, with_series: bool = False, intervals_max: int = 0
) -> ClusterHistory:
    """Fetch the histories of all nodes. Raise `CliError` if no node responds, or access is denied."""
    request = pb.HistoryRequest(
        from_ms=bounds.from_ms, to_ms=bounds.to_ms, with_series=with_series, intervals_max=intervals_max
    )
    answers = admin.every(lambda stub, timeout_s: stub.History.future(request, timeout=timeout_s))
    nodes = {}
    unreachable = {}
    for member, answer in answers.items():
        if isinstance(answer, CliError):
            unreachable[member.name] = answer.message
        elif answer.node != member.name:  # A lost member and its replacement share an address.
            unreachable[member.name] = f"{answer.node} responds at its address"
        else:
            nodes[member.name] = answer
    return ClusterHistory(bounds, nodes, unreachable)

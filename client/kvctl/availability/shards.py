"""Determines when each shard had no leader, from the recorded elections and the nodes' histories.

A shard is available while it has a live leader that can serve and a majority of its replicas is alive. A
leadership starts with the first entry committed in its term. It ends with the last message that the next
leader received from it, or when the leader's process ends.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kvapi.v1 import cluster_pb2
from kvctl.availability.intervals import Interval, Intervals, covered_by_at_least, subtract, union
from kvctl.availability.model import Election, Outage
from kvctl.availability.nodes import MARGIN_MS, NodeHistory
from kvctl.availability.observers import ReportedState
from kvctl.cli.format import enum_name

UNKNOWN = "UNSPECIFIED"
SPLIT = "SPLIT"
HANDOVERS = ("TRANSFER", SPLIT)
"""The causes of the planned changes of a leader."""
HANDOVER_MS_MAX = 1_000
"""Requests wait during a transfer of the leadership and do not fail, so only a longer one is an outage."""


@dataclass(frozen=True, slots=True)
class ShardHistory:
    """The leaders and outages of a shard since its first known election."""

    shard: int
    observed: Intervals
    leaderships: tuple[tuple[str, Interval], ...]
    elections: tuple[Election, ...]
    outages: tuple[Outage, ...]

    @property
    def is_from_split(self) -> bool:
        """True if the history begins with a split, before which the shard's keys were in its parent."""
        return bool(self.elections) and self.elections[0].cause == SPLIT


def histories(
    answers: Sequence[cluster_pb2.AvailabilityResponse],
    nodes: Mapping[str, NodeHistory],
    replicas: Mapping[int, Sequence[str]],
    end_ms: int,
) -> tuple[ShardHistory, ...]:
    """Return the history of every shard that appears in `answers` or `replicas`."""
    by_shard: dict[int, dict[int, list[tuple[bool, bool, int, Election]]]] = {
        shard: {} for shard in sorted(replicas)
    }
    for answer in answers:
        for event in answer.leaderships:
            election = _election(event)
            # Prefer the leader's own record, then that of a follower that knew the previous leader, then the
            # earliest.
            candidate = (event.leader != answer.node, election.cause == UNKNOWN, event.at_ms, election)
            by_shard.setdefault(event.shard, {}).setdefault(event.term, []).append(candidate)
    found = []
    for shard, terms in sorted(by_shard.items()):
        elections = [min(terms[term])[-1] for term in sorted(terms)]
        hosts = replicas.get(shard, ())
        leaderless_since = _leaderless_since(answers, shard, hosts, end_ms)
        found.append(_history(shard, elections, nodes, hosts, leaderless_since, end_ms))
    return tuple(found)


def _election(event: cluster_pb2.LeadershipEvent) -> Election:
    cause = enum_name(cluster_pb2.LeadershipCause, event.cause)
    return Election(
        event.shard, event.term, event.leader, event.previous, event.at_ms, event.leaderless_ms, cause
    )


def _no_majority(replicas: Sequence[str], nodes: Mapping[str, NodeHistory]) -> Intervals:
    """Return the times at which at least half of the replicas were dead."""
    dead = [nodes[name].dead for name in replicas if name in nodes]
    return covered_by_at_least(dead, (len(replicas) + 1) // 2) if replicas else ()


def _leaderless_since(
    answers: Sequence[cluster_pb2.AvailabilityResponse], shard: int, replicas: Sequence[str], end_ms: int
) -> int | None:
    """Return the time since which the shard has had no leader, or None if a responding replica knows one."""
    relevant = [answer for answer in answers if not replicas or answer.node in replicas]
    waiting = {
        answer.node: waits.since_ms
        for answer in relevant
        for waits in answer.without_leader
        if waits.shard == shard
    }
    if not waiting or (replicas and len(waiting) < len(relevant)):
        return None
    return end_ms - min(waiting.values())


def _history(
    shard: int,
    elections: Sequence[Election],
    nodes: Mapping[str, NodeHistory],
    replicas: Sequence[str],
    leaderless_since: int | None,
    end_ms: int,
) -> ShardHistory:
    if not elections:
        return ShardHistory(shard, (), (), (), ())
    led: list[tuple[str, Interval]] = []
    no_majority = _no_majority(replicas, nodes)
    ends = [following.at_ms - _unavailable_ms(following) for following in elections[1:]]
    ends.append(end_ms if leaderless_since is None else leaderless_since)
    for election, until in zip(elections, ends, strict=True):
        until = _end_of_process(nodes.get(election.leader), election.at_ms, until)
        dead = nodes[election.leader].dead if election.leader in nodes else ()
        for interval in subtract(union([Interval(election.at_ms, until)]), union([*dead, *no_majority])):
            led.append((election.leader, interval))
    observed = union([Interval(elections[0].at_ms, end_ms)])
    gaps = subtract(observed, union(interval for _, interval in led))
    outages = tuple(_outage(gap, elections, replicas, nodes) for gap in gaps)
    return ShardHistory(shard, observed, tuple(led), tuple(elections), outages)


def _unavailable_ms(election: Election) -> int:
    is_handover = election.cause in HANDOVERS and election.leaderless_ms <= HANDOVER_MS_MAX
    return 0 if is_handover else election.leaderless_ms


def _end_of_process(leader: NodeHistory | None, from_ms: int, to_ms: int) -> int:
    """Return the end of a leadership, which is earlier than `to_ms` if the leader restarted in between."""
    if leader is None:
        return to_ms
    start = next((at_ms for at_ms in leader.starts if from_ms < at_ms <= to_ms), None)
    if start is None:
        return to_ms
    ended = [
        s.interval.from_ms
        for s in leader.periods
        if s.state.dead and from_ms < s.interval.to_ms <= start + MARGIN_MS
    ]
    return max(from_ms, min([*ended, start]))


def _outage(
    gap: Interval, elections: Sequence[Election], replicas: Sequence[str], nodes: Mapping[str, NodeHistory]
) -> Outage:
    """Build the outage for a leaderless gap.

    The reason comes from the election that ended the gap or, without one, from the state of the replicas.
    """
    before = max(
        (election for election in elections if election.at_ms <= gap.from_ms),
        key=lambda election: election.term,
    )
    after = next((election for election in elections if gap.from_ms < election.at_ms <= gap.to_ms), None)
    states = [
        nodes[name].state_at(gap.from_ms) for name in sorted({before.leader, *replicas}) if name in nodes
    ]
    stopped = any(state.dead for state in states) and ReportedState.FAILED not in states
    if after is None:
        return Outage(gap, stopped, f"leader {before.leader} was unavailable")
    planned = after.cause in HANDOVERS or (after.cause in ("START", UNKNOWN) and stopped)
    return Outage(gap, planned, _describe_election(after, before.leader))


def _describe_election(election: Election, previous: str) -> str:
    previous = election.previous or previous
    return {
        "START": f"{election.leader} was elected after a start",
        "NODE_FAILED": f"{previous} failed, {election.leader} was elected",
        "TIMEOUT": f"{previous} timed out, {election.leader} was elected",
        "TRANSFER": f"{previous} transferred leadership to {election.leader}",
        SPLIT: f"{election.leader} became the leader after a split",
    }.get(election.cause, f"{election.leader} was elected")

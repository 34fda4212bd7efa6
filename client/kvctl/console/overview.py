"""The view models of the overview: the headline, the nodes by zone, and the moves in progress."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from kvapi.v1 import cluster_pb2, kv_pb2
from kvctl.cli.errors import CliError, successes
from kvctl.cli.format import numbers_text
from kvctl.cli.format_status import plan_text, snapshot_left_text, state_text
from kvctl.console.feed import Reading
from kvctl.health import LAG_ENTRIES_MAX, NOT_FROM_HERE, Examination
from kvctl.traces.format import join_names

Tone = Literal["good", "warning", "bad", "neutral"]
CUT_AGE_S_MAX = 300
"""The age at which the alert KvnodeContinuousBackupStalled fires too."""


@dataclass(frozen=True, slots=True)
class Headline:
    """The cluster's health in one word and in one sentence, and what to do about it."""

    tone: Tone
    label: str
    sentence: str
    advice: str = ""
    details: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class NodeRow:
    """One node in the table of nodes."""

    member: cluster_pb2.Member
    state: str
    tone: Tone
    status: cluster_pb2.StatusResponse | None
    shards: Sequence[int]
    leads: Sequence[int]
    lag: int
    note: str
    is_lagging: bool


@dataclass(frozen=True, slots=True)
class Transfer:
    """A replica that is moving or catching up."""

    what: str
    share: float | None
    """The fraction that is done, or None if that is unknown."""
    remark: str
    is_waiting: bool = False


@dataclass(frozen=True, slots=True)
class Nodes:
    """The nodes by zone, and the work in progress between them."""

    zones: Mapping[str, Sequence[NodeRow]] = field(default_factory=dict)
    transfers: Sequence[Transfer] = ()


@dataclass(frozen=True, slots=True)
class LastBackup:
    """The latest verified backup. Its Unix time is 0 if there is none."""

    taken_s: int
    is_cut: bool
    """True if it is the cut of a continuous backup."""
    is_stalled: bool


def headline_of(reading: Reading[Examination]) -> Headline:
    """Put the result of the health check into words."""
    if reading.error is not None and reading.error.is_denial:
        advice = "The health of the cluster needs a role with --operator. You can still browse your keys."
        return Headline(
            "neutral", "Restricted", "You may not see the status.", advice, [reading.error.message]
        )
    if reading.error is not None:
        advice = "Check that the nodes are running and that this machine can reach them."
        details = [text for text in (reading.error.message, reading.error.hint) if text]
        return Headline("bad", "Unreachable", "No node responds.", advice, details)
    if reading.value is None or reading.is_stale:
        return Headline("neutral", "Connecting", "The console is waiting for the nodes to respond.")
    health = reading.value.health
    if not health.problems and not health.slowness:
        advice = "" if health.warnings else "There is nothing to do."
        return Headline("good", "Healthy", f"The cluster is {health.verdict}.", advice, health.warnings)
    details = [*health.problems, *health.warnings]
    silent = [node["name"] for node in health.nodes if node.get("failure", NOT_FROM_HERE) != NOT_FROM_HERE]
    down = f"{join_names(silent)} {'does' if len(silent) == 1 else 'do'} not respond"
    if health.leaderless:
        several = len(health.leaderless) > 1
        subject = f"Shard{'s' * several} {numbers_text(health.leaderless)} {'have' if several else 'has'}"
        remedy = f"start or reconnect {join_names(silent)}" if silent else "check the network between them"
        advice = (
            "An election takes a second or two. If this lasts longer, a majority of the replicas is missing: "
            f"{remedy}. Until then, strong requests to these shards fail."
        )
        sentence = f"{subject} no leader{f', and {down}' if silent else ''}."
        return Headline("bad", "Unavailable", sentence, advice, details)
    if silent:
        advice = (
            f"Start or reconnect {join_names(silent)}, and stop no other node until then. "
            "If a node has lost its data, run kvctl node replace."
        )
        return Headline("warning", "At risk", f"{down}, but every shard has a leader.", advice, details)
    first, *rest = details
    # A problem has the form "n1 is full: delete keys", or "n1: its certificate has expired".
    problem, _, remark = first.partition(": ") if re.search(r"\s.*: ", first) else (first, "", "")
    advice = f"{remark[:1].upper()}{remark[1:]}. " if remark else ""
    if any(status.node.degraded for status in successes(reading.value.statuses).values()):
        advice += "A degraded node gives up its leaderships; check its machine. "
    advice += "Stop no other node until this is resolved." if health.problems else ""
    return Headline("warning", "Slow" if first in health.slowness else "At risk", f"{problem}.", advice, rest)


def last_backup_of(examination: Examination) -> LastBackup | None:
    """Return the newest state that can be restored, or None if no node has responded."""
    statuses = successes(examination.statuses).values()
    if not statuses:
        return None
    taken_s = max(status.last_backup_s for status in statuses)
    is_cut = taken_s > 0 and taken_s == max(status.last_cut_s for status in statuses)
    return LastBackup(taken_s, is_cut, is_cut and time.time() - taken_s > CUT_AGE_S_MAX)


def nodes_of(examination: Examination, placement: cluster_pb2.NodesResponse | None) -> Nodes:
    """Group the nodes by zone. Without `placement`, the zones and the planned moves are unknown."""
    planned = {node.member.name: node for node in placement.nodes} if placement else {}
    members = {member.name: member for member in examination.topology.members}
    zones: dict[str, list[NodeRow]] = {}
    for checked in sorted(examination.health.nodes, key=lambda node: natural_order(node["name"])):
        plan = planned.get(checked["name"], cluster_pb2.NodeShards())
        zones.setdefault(plan.zone, []).append(_row(examination, members[checked["name"]], checked, plan))
    ordered = {zone: zones[zone] for zone in sorted(zones, key=natural_order)}
    return Nodes(ordered, _transfers(examination, placement))


def natural_order(name: str) -> list[str]:
    """Return a sort key that puts n2 before n10."""
    return [part.zfill(20) if part.isdecimal() else part for part in re.split(r"([0-9]+)", name)]


def _row(
    examination: Examination,
    member: cluster_pb2.Member,
    checked: Mapping[str, Any],
    plan: cluster_pb2.NodeShards,
) -> NodeRow:
    status = examination.statuses[member.name]
    lag = checked["lag"]
    if isinstance(status, CliError) or "failure" in checked:
        shards = [shard.shard for shard in examination.topology.shards if member.name in shard.replicas]
        tone: Tone = "neutral" if checked["failure"] == NOT_FROM_HERE else "bad"
        return NodeRow(member, checked["failure"], tone, None, shards, (), lag, plan_text(plan), False)
    state = state_text(status)
    return NodeRow(
        status.node,
        state,
        "good" if state == "ACTIVE" and not status.episodes else "warning",
        status,
        [shard.shard for shard in status.shards],
        [shard.shard for shard in status.shards if shard.role == kv_pb2.ROLE_LEADER],
        lag,
        status.node.degraded
        or ", ".join(episode.description for episode in status.episodes)
        or plan_text(plan),
        lag > LAG_ENTRIES_MAX,
    )


def _transfers(examination: Examination, placement: cluster_pb2.NodesResponse | None) -> list[Transfer]:
    statuses = successes(examination.statuses)
    found: dict[tuple[int, str], Transfer] = {}
    for name, status in statuses.items():
        for snapshot in status.snapshots:
            found[snapshot.shard, snapshot.follower] = Transfer(
                f"Shard {snapshot.shard}: snapshot from {name} to {snapshot.follower}",
                min(1.0, snapshot.sent_rows / max(1, snapshot.total_rows)),
                snapshot_left_text(snapshot) + " left" * snapshot.HasField("remaining_ms"),
            )
        for shard in status.shards:
            for follower, lag in shard.lag.items():
                if lag > LAG_ENTRIES_MAX and follower in statuses:
                    what = f"Shard {shard.shard}: {follower} catches up with {name}"
                    found.setdefault((shard.shard, follower), Transfer(what, None, f"{lag:,} entries behind"))
    transfers = [found[key] for key in sorted(found)]
    for node in placement.nodes if placement else ():
        for shards, direction in ((node.arriving, "to"), (node.leaving, "off")):
            if shards:
                subject = f"Shards {numbers_text(shards)} move" if shards[1:] else f"Shard {shards[0]} moves"
                what = f"{subject} {direction} {node.member.name}"
                transfers.append(Transfer(what, None, node.waits_for, is_waiting=bool(node.waits_for)))
    if placement and placement.waits_for:
        transfers.append(Transfer("The next move", None, placement.waits_for, is_waiting=True))
    return transfers

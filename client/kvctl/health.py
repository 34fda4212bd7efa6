"""Decides whether a cluster is healthy, for `kvctl health`, the console and the report."""

from __future__ import annotations

import shlex
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

from kvcommon.member_names import node_of
from kvctl.cli.errors import NO_ANSWER, CliError, ExitCode, successes
from kvctl.cli.format import count_text, enum_name, numbers_text
from kvctl.cli.format_status import degraded_text, used_text
from kvctl.split_advice import split_advice

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvctl.remote.admin import Admin

LAG_ENTRIES_MAX = 1_000
"""The lag in entries up to which a follower counts as caught up. Under load, some lag is normal."""
FAULT_TOLERANT_REPLICAS_MIN = 3
"""The number of replicas that a shard needs to stay available while one is stopped."""
RETENTION_WARNING_RATIO = 0.5
"""The used part of a shard's memory of deletions at which this check warns, as the node's log does."""
POLL_INTERVAL_S = 0.2
HEARD_WAIT_S = 1.0
"""The longest wait for evidence that a node which kvctl cannot reach still responds to its peers."""
NOT_FROM_HERE = "unreachable from here"

Findings = dict[str, str]
"""Descriptions of problems or warnings, each with the command line to run next."""
NODES = "kvctl node list"
REPLICAS = "kvctl status --shards"
SIZES = "kvctl status -o wide"
RECENT_EVENTS = "kvctl events --since 1h"
RECENT_LATENCY = "kvctl latency --since 15m"


class Health(NamedTuple):
    """The result of a health check."""

    nodes: list[dict[str, Any]]
    """One row per node, with the keys name, address, state, leads, shards and lag.

    `lag` is the node's largest replication lag in entries, as reported by the leaders. A node that did not
    respond has an empty `state`, and a `failure` key with the reason.
    """
    problems: list[str]
    """The problems that were found. The cluster is healthy if there are none."""
    can_spare_a_node: bool = False
    """True if every shard has enough replicas to keep a majority while one node is stopped."""
    warnings: Sequence[str] = ()
    """Findings that need attention but do not endanger a rolling restart."""
    leaderless: Sequence[int] = ()
    """The shards that have no leader."""
    slowness: Sequence[str] = ()
    """Those of the problems and warnings that report a slow node."""
    next_steps: Mapping[str, str] = MappingProxyType({})
    """The command line to run next, for each of the problems and warnings."""

    @property
    def is_confirmed(self) -> bool:
        """True if every node has been checked, and there are no problems."""
        return not self.problems and not any(node.get("failure") for node in self.nodes)

    @property
    def verdict(self) -> str:
        """A phrase that starts with "healthy" and says which failures the cluster can tolerate."""
        if not self.is_confirmed:
            return "healthy, as far as can be checked from here"
        if self.can_spare_a_node:
            return "healthy: one node may be stopped without an outage"
        return (
            f"healthy, but a shard has fewer than {FAULT_TOLERANT_REPLICAS_MIN} replicas and is unavailable "
            "while one of them is stopped"
        )


class Examination(NamedTuple):
    """A health check together with the responses on which it is based."""

    topology: cluster_pb2.TopologyResponse
    statuses: Mapping[str, cluster_pb2.StatusResponse | CliError]
    health: Health


def examine(
    admin: Admin, topology: cluster_pb2.TopologyResponse, just_responded: Collection[str] = ()
) -> Examination:
    """Fetch and evaluate the status of every member of `topology`.

    If a member does not respond, its peers are asked whether they still hear from it, which takes up to
    `HEARD_WAIT_S`. A caller that polls skips this wait for the members that `just_responded` to it.
    """
    by_name = {member.name: response for member, response in admin.statuses(topology.members).items()}
    silent = [
        name
        for name, response in by_name.items()
        if isinstance(response, CliError)
        and response.label == NO_ANSWER
        and response.reason != "NOT_A_MEMBER"
    ]
    in_doubt = [name for name in silent if name not in just_responded]
    heard: dict[str, cluster_pb2.Member] = {}
    if in_doubt and len(silent) < len(by_name):
        admin.restart_timeout()
        with suppress(CliError):
            heard = _heard_by_peers(admin, in_doubt)
    return Examination(topology, by_name, evaluate_health(topology, by_name, heard))


def _heard_by_peers(admin: Admin, names: Sequence[str]) -> dict[str, cluster_pb2.Member]:
    """Return those of the members that another node hears from now on.

    An earlier heartbeat proves nothing, because the member may have stopped just before kvctl called it.
    """
    from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE

    began = time.monotonic()
    while True:
        waited_ms = (time.monotonic() - began) * 1000
        members = [member for member in admin.members()[1].members if member.name in names]
        active = [member for member in members if member.state == NODE_STATE_ACTIVE and member.incarnation]
        heard = {member.name: member for member in active if 0 < member.last_heard_ms < waited_ms}
        if len(heard) == len(active) or waited_ms > HEARD_WAIT_S * 1000:
            return heard
        time.sleep(POLL_INTERVAL_S)


def _check_identity(
    name: str, response: cluster_pb2.StatusResponse | CliError
) -> cluster_pb2.StatusResponse | CliError:
    """Return the response if it came from the member `name`, or an error if another node has its address."""
    if isinstance(response, CliError) or response.node.name in ("", name):
        return response
    if node_of(response.node.name) != node_of(name):
        message = f"its address in the cluster map belongs to {response.node.name}; see kvctl node list"
    else:
        message = f"the node is lost, and {response.node.name} is replacing it; see kvctl node list"
    return CliError(ExitCode.UNAVAILABLE, "NOT_A_MEMBER", message)


def _node_argument(member: str) -> str:
    return shlex.quote(node_of(member))


def _ping(address: str) -> str:
    """Return the command that explains why an address cannot be reached."""
    return f"kvctl ping --endpoints {shlex.quote(address)}"


def _step_after_failure(name: str, address: str, failure: CliError) -> str:
    """Return the command to run for a member that has not reported its status."""
    if failure.is_denial:
        return "kvctl whoami"
    if failure.reason == "NOT_A_MEMBER":
        return NODES
    return f"kvctl events --node {_node_argument(name)}" if failure.label == NO_ANSWER else _ping(address)


def _address_problems(
    topology: cluster_pb2.TopologyResponse, responses: Mapping[str, cluster_pb2.StatusResponse | CliError]
) -> Findings:
    """Describe the members whose address in the map is outdated, or that their peers cannot reach."""
    problems = {
        f"{member.name} advertises {member.advertised_address}, but the cluster map has {member.address}: "
        "the map is updated once a peer reaches the new address and shard 0 has a leader": _ping(
            member.advertised_address
        )
        for member in topology.members
        if member.advertised_address
    }
    callers: dict[tuple[str, str], list[str]] = {}
    for name, status in successes(responses).items():
        for peer in sorted(status.unreachable_peers.items()):
            callers.setdefault(peer, []).append(name)
    for (name, address), names in callers.items():
        problem = (
            f"{name} is running, but {', '.join(names)} cannot reach it at {address}: "
            "check its firewall, port mapping and node.advertise"
        )
        problems[problem] = _ping(address)
    links = {
        (min(name, peer), max(name, peer))
        for name, status in successes(responses).items()
        for peer in status.broken_links
        if peer not in status.unreachable_peers
    }
    return problems | {
        f"the link between {one} and {other} is broken, so both avoid leading: "
        "check the firewalls and routes between them": RECENT_EVENTS
        for one, other in sorted(links)
    }


class _Leader(NamedTuple):
    """The leader of a shard, with the lag of each follower in entries."""

    term: int
    name: str
    lag: Mapping[str, int]


def _leaders(statuses: Mapping[str, cluster_pb2.StatusResponse]) -> dict[int, _Leader]:
    """Return the leader of each shard that one of the nodes claims to lead."""
    from kvapi.v1.kv_pb2 import ROLE_LEADER

    leaders: dict[int, _Leader] = {}
    for name, status in statuses.items():
        for shard in status.shards:
            # A partitioned leader may still claim leadership, so the highest term wins.
            known = leaders.get(shard.shard)
            if shard.role == ROLE_LEADER and (known is None or shard.term >= known.term):
                leaders[shard.shard] = _Leader(shard.term, name, shard.lag)
    return leaders


def _member_warnings(members: Sequence[cluster_pb2.Member], heard: Collection[str]) -> Findings:
    """Describe the members that only their peers can reach, and those that do not lead for now."""
    warnings = {}
    if heard:
        warning = (
            f"{', '.join(heard)} {'is' if len(heard) == 1 else 'are'} {NOT_FROM_HERE}, but ACTIVE according "
            "to the other nodes; run kvctl where it can reach all advertised addresses to check disks and lag"
        )
        warnings[warning] = "kvctl liveness"
    for member in members:
        if member.recently_degraded and not member.degraded:
            warnings[f"{member.name} was degraded, and leads again once it has stayed well"] = RECENT_EVENTS
        if member.cordoned:
            uncordon = f"kvctl node uncordon {_node_argument(member.name)}"
            warnings[f"{member.name} is cordoned; to let it lead, run {uncordon}"] = uncordon
    return warnings


def _slowness(statuses: Mapping[str, cluster_pb2.StatusResponse]) -> dict[str, bool]:
    """Describe the delays that the nodes have measured, worst first. Each maps to True if it is severe."""
    from kvapi.v1 import observability_pb2 as pb
    from kvcommon.history import SEVERE

    advice = {
        pb.EPISODE_CAUSE_DISK: "check the disk, or raise health.slow_disk_ms if that is normal",
        pb.EPISODE_CAUSE_EVENT_LOOP: "give it more CPU time or less work",
        pb.EPISODE_CAUSE_CPU_QUOTA: "raise its CPU limit",
        pb.EPISODE_CAUSE_NETWORK: "check the link, or raise health.slow_network_ms if that is normal",
    }
    found = [(name, episode) for name, status in statuses.items() for episode in status.episodes]
    return {
        f"{name} has {episode.description}: {advice.get(episode.cause, 'see its log')}": episode.severity
        >= SEVERE
        for name, episode in sorted(found, key=lambda entry: -entry[1].severity)
    }


def _retention_warnings(
    statuses: Mapping[str, cluster_pb2.StatusResponse], leaders: Mapping[int, _Leader]
) -> list[str]:
    """Describe the shards that forget, or will soon forget, deletions that absent members have not seen."""
    led = [
        shard
        for number, leader in sorted(leaders.items())
        for shard in statuses[leader.name].shards
        if shard.shard == number and shard.tombstone_retention_ratio >= RETENTION_WARNING_RATIO
    ]

    def subject(shards: Sequence[cluster_pb2.ShardStatus]) -> str:
        members = sorted({name for shard in shards for name in shard.awaited_members})
        numbers = numbers_text([shard.shard for shard in shards])
        return f"the memory of deletions for {', '.join(members)} in shard{'s' * (len(shards) > 1)} {numbers}"

    warnings = []
    if exhausted := [shard for shard in led if shard.tombstone_retention_ratio >= 1]:
        warnings.append(
            f"{subject(exhausted)} is exhausted, so their eventual writes may be quarantined: "
            "reconnect or remove these members"
        )
    if filling := [shard for shard in led if shard.tombstone_retention_ratio < 1]:
        percent = int(100 * max(shard.tombstone_retention_ratio for shard in filling))
        warnings.append(
            f"{subject(filling)} is {percent}% used: reconnect or remove these members, or raise "
            "eventual.tombstone_retention_s and eventual.tombstone_size_bytes_max"
        )
    return warnings


def _quarantine_warnings(statuses: Mapping[str, cluster_pb2.StatusResponse]) -> list[str]:
    """Report the quarantined writes according to the most up-to-date replica of each shard."""
    replicas = [shard for status in statuses.values() for shard in status.shards]
    replicas.sort(key=lambda replica: replica.applied_index)
    count = sum({replica.shard: replica.quarantined for replica in replicas}.values())
    if not count:
        return []
    return [
        f"the quarantine holds {count_text(count, 'eventual write')} that took no effect: "
        "run kvctl quarantine export, and then kvctl quarantine discard"
    ]


def _state_problem(
    name: str, response: cluster_pb2.StatusResponse, state: str, leaders: Mapping[int, _Leader]
) -> Findings:
    """Describe the most serious reason why a node does not serve normally, if there is one."""
    if response.damaged_shards:
        shards = numbers_text(response.damaged_shards)
        return {f"{name} has corrupt rows in shard {shards}: see its log": f"{REPLICAS} -o wide"}
    if response.out_of_space:
        return {f"{name} is out of disk space and rejects writes": SIZES}
    if response.store_full and state == "RECOVERING":
        return {
            f"{name} is full ({used_text(response)} in use) and has not caught up: if this persists, "
            "give it more space, or replace it with an empty node that has room for the data and one "
            "more copy of a shard (kvctl node replace)": SIZES
        }
    if response.store_full:
        reason = response.store_full_reason or (
            f"{name} is full ({used_text(response)} in use) and rejects new data: delete keys, or add space"
        )
        return {reason: SIZES}
    if state != "ACTIVE":
        return {f"{name} is {state}, not ACTIVE": f"kvctl events --node {_node_argument(name)}"}
    # On an idle shard, a partitioned replica has no lag, so also check which leader it follows.
    wrong_leader = [
        replica.shard
        for replica in response.shards
        if replica.shard in leaders and replica.leader != leaders[replica.shard].name
    ]
    if wrong_leader:
        return {
            f"{name} does not follow the leader of shard{'s' * (len(wrong_leader) > 1)} "
            f"{numbers_text(wrong_leader)}": REPLICAS
        }
    return {}


def evaluate_health(
    topology: cluster_pb2.TopologyResponse,
    responses: Mapping[str, cluster_pb2.StatusResponse | CliError],
    heard: Mapping[str, cluster_pb2.Member] | None = None,
) -> Health:
    """Evaluate the cluster's health from each node's status and each leader's report of follower lag.

    `heard` has the members that did not respond to kvctl but do to their peers, as behind a port-forward.
    """
    from kvapi.v1 import kv_pb2, message_pb2

    heard = heard or {}
    addresses = {member.name: member.address for member in topology.members}
    responses = {name: _check_identity(name, response) for name, response in responses.items()}
    leaders = _leaders(successes(responses))
    problems = _address_problems(topology, responses)
    members = [*heard.values(), *(status.node for status in successes(responses).values())]
    problems |= {
        degraded_text(member): f"kvctl stats --node {_node_argument(member.name)} --duration 10"
        for member in members
        if member.degraded
    }
    warnings = dict.fromkeys(topology.warnings, NODES) | _member_warnings(members, heard)
    warnings |= dict.fromkeys(_retention_warnings(successes(responses), leaders), NODES)
    warnings |= dict.fromkeys(_quarantine_warnings(successes(responses)), "kvctl quarantine export")
    warnings |= split_advice(topology, successes(responses))
    nodes: list[dict[str, Any]] = []
    for name, response in responses.items():
        lags = {number: leader.lag[name] for number, leader in leaders.items() if name in leader.lag}
        row = {"name": name, "address": addresses[name], "state": "", "leads": 0, "shards": 0}
        nodes.append(row | {"lag": max(lags.values(), default=0)})
        if isinstance(response, CliError):
            nodes[-1]["failure"] = NOT_FROM_HERE if name in heard else response.label
            if name not in heard:
                problems[f"{name}: {response.message}"] = _step_after_failure(name, addresses[name], response)
            continue
        state = enum_name(message_pb2.NodeState, response.node.state)
        leads = sum(shard.role == kv_pb2.ROLE_LEADER for shard in response.shards)
        nodes[-1].update(state=state, leads=leads, shards=len(response.shards))
        if warning := response.certificate_warning:
            is_critical = response.certificate_critical or response.certificate_expires_s <= 0
            certificates = f"kvctl cert list {shlex.quote(topology.cluster_id)}"
            (problems if is_critical else warnings)[f"{name}: {warning}"] = certificates
        problems |= _state_problem(name, response, state, leaders)
        for number, lag in lags.items():
            if lag > LAG_ENTRIES_MAX:
                problems[f"{name} is {lag:,} entries behind the leader of shard {number}"] = REPLICAS
    slowness = _slowness(successes(responses))
    problems |= {text: RECENT_LATENCY for text, is_severe in slowness.items() if is_severe}
    warnings = {text: RECENT_LATENCY for text, is_severe in slowness.items() if not is_severe} | warnings
    statuses = successes(responses).values()
    if split := next((status.split_restore for status in statuses if status.split_restore), ""):
        # The responses describe different clusters, so the other findings would be misleading.
        problems = {split: NODES}
    elif any(status.restoring for status in statuses):
        restored = f"the cluster was restored, and accepts writes once all replicas are in place; see {NODES}"
        problems[restored] = NODES
    led = {*leaders, *(placement.shard for placement in topology.shards if placement.leader in heard)}
    if leaderless := [placement.shard for placement in topology.shards if placement.shard not in led]:
        subject = f"shard{'s' * (len(leaderless) > 1)} {numbers_text(leaderless)}"
        problems[f"{subject} {'have' if len(leaderless) > 1 else 'has'} no leader"] = REPLICAS
    can_spare_a_node = all(len(shard.replicas) >= FAULT_TOLERANT_REPLICAS_MIN for shard in topology.shards)
    steps = problems | warnings
    return Health(nodes, list(problems), can_spare_a_node, list(warnings), leaderless, list(slowness), steps)

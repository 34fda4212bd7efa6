"""Checks that this node is a member of the running cluster, and would find the cluster after losing its disk.

`cluster.members` lists the seed addresses that a starting node contacts. It need not be the same on all
nodes.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvcommon.member_names import node_of
from kvnode.config.settings import Config
from kvnode.doctor.finding import Finding, problem, warning
from kvnode.doctor.peers import is_member, responding_members
from kvnode.doctor.probe import ProbeFailure, ProbeOutcome, ProbeResult
from kvnode.doctor.target import Target
from kvnode.membership.bootstrap import unconfigured_peers
from kvnode.protocol.placement.cluster_map import ClusterMap

MEMBERSHIP = "membership"
ADDRESSES = "addresses"


def check_running(target: Target, own: ProbeOutcome, cluster: ProbeResult | None) -> list[Finding]:
    """Check the membership of a running node from `own`, the probe of its port.

    For a stopped node, `kvnode.doctor.data_dir` reads the membership from the data directory.
    """
    config = target.config
    if isinstance(own, ProbeResult) and is_member(config, config.node.name, own):
        if own.split_restore:
            found, _, repair = own.split_restore.partition(". ")
            return [problem(MEMBERSHIP, found, repair)]
        return [
            *check_seed_addresses(config, own.members),
            *check_member_addresses(config, (cluster or own).members),
        ]
    findings = check_member_addresses(config, cluster.members) if cluster is not None else []
    if isinstance(own, ProbeFailure) and own.is_new and target.pid:
        findings += check_can_join(config, cluster)
    return findings


def check_can_join(config: Config, cluster: ProbeResult | None) -> list[Finding]:
    """Check that this node, whose data directory is empty, can join the cluster.

    `cluster` is the probe result of any member, or None if none responded.
    """
    me = config.node.name
    address = config.node.advertise
    if cluster is None or me in cluster.invited:
        return []
    if me not in cluster.members:
        found = (
            f"{config.cluster.id} has no member {me}: its data directory is empty, so it serves nothing "
            "until it is added"
        )
        return [problem(MEMBERSHIP, found, f"To add it, run: kvctl node add {me}={address}")]
    found = f"{me} is a member with another data directory, and serves nothing with this empty one"
    advice = f"Correct node.data_dir. If the original directory is lost, run: kvctl node replace {me}"
    return [problem(MEMBERSHIP, found, advice)]


def check_seed_addresses(config: Config, members: Mapping[str, str]) -> list[Finding]:
    """Warn if this node would contact none of the other `members` after losing its disk."""
    me = config.node.name
    others = unconfigured_peers(config, members)
    if not others:
        return []
    found = (
        f"cluster.members names only {me}, but the cluster also has {', '.join(others)}: with an empty "
        f"disk, {me} would bootstrap a second cluster with the same id and report existing keys as missing"
    )
    lines = ", ".join(f'{name} = "{members[name]}"' for name in others)
    return [warning(MEMBERSHIP, found, f"Add the other members to [cluster.members]: {lines}")]


def check_member_addresses(config: Config, members: Mapping[str, str]) -> list[Finding]:
    """Compare the addresses in `cluster.members` with those in the cluster map, given as `members`."""
    findings = []
    for name, configured in config.cluster.addresses.items():
        if members.get(name, configured) == configured:
            continue
        setting = f"{config.cluster.setting_of(name)}.{name}"
        found = f"the cluster map has {name} at {members[name]}, but {setting} is {configured}"
        advice = (
            f"If {name} has moved, the map is updated once {name} is running and a peer has reached it at "
            f"{configured}. Otherwise correct {setting}"
        )
        findings.append(warning(ADDRESSES, found, advice))
    return findings


def check_reachability(config: Config, answers: Mapping[str, ProbeOutcome]) -> list[Finding]:
    """Report nodes that are running but that peers cannot reach. `answers` has the probes by node name."""
    callers: dict[tuple[str, str], list[str]] = {}
    for name, answer in responding_members(config, answers).items():
        for peer in answer.unreachable:
            callers.setdefault(peer, []).append(name)
    return [
        problem(
            ADDRESSES,
            f"{name} is running, but {', '.join(names)} cannot reach it at {address}",
            f"Check the firewall, the port mapping and node.advertise of {name}",
        )
        for (name, address), names in callers.items()
    ]


def members_of(cluster_map: ClusterMap | None) -> dict[str, str]:
    """Return the "host:port" of each member by name, or an empty dict if there is no cluster map."""
    members = cluster_map.members if cluster_map is not None else ()
    return {node_of(member.name): member.address for member in members}

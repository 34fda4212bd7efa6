"""This node and the cluster that runs: does that know it, and would the node find it again with an empty disk?

`cluster.members` is whom an empty or starting node asks, and need not be the same everywhere.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvnode.config.settings import Config
from kvnode.doctor.finding import Finding, problem, warning
from kvnode.doctor.peers import is_member
from kvnode.doctor.probe import ProbeFailure, ProbeResult
from kvnode.doctor.target import Target
from kvnode.membership.bootstrap import unconfigured_peers
from kvnode.protocol.placement.cluster_map import ClusterMap, node_of

MEMBERSHIP = "membership"
ADDRESSES = "addresses"


def check_running(
    subject: Target, own: ProbeResult | ProbeFailure, cluster: ProbeResult | None
) -> list[Finding]:
    """Of a node that runs, by what is said at its port, `own`; of one that does not its data directory tells."""
    config = subject.config
    if isinstance(own, ProbeResult) and is_member(config, config.node.name, own):
        if own.split_restore:
            found, _, repair = own.split_restore.partition(". ")
            return [problem(MEMBERSHIP, found, repair)]
        return [*judge_way_back(config, own.members), *judge_addresses(config, (cluster or own).members)]
    findings = judge_addresses(config, cluster.members) if cluster is not None else []
    if isinstance(own, ProbeFailure) and own.is_new and subject.pid:
        findings += judge_newcomer(config, cluster)
    return findings


def judge_newcomer(config: Config, cluster: ProbeResult | None) -> list[Finding]:
    """What `cluster`, the word of one of its nodes, means for this one, whose data directory is empty; None: nobody answers."""
    me = config.node.name
    address = config.node.advertise
    if cluster is None or me in cluster.invited:
        return []
    if me not in cluster.members:
        found = f"{config.cluster.id} has no member {me}: with its empty data directory it serves nothing until it is taken in"
        return [problem(MEMBERSHIP, found, f"To take it in: kvctl node add {me}={address}")]
    found = f"{me} is a member with another data directory: with this empty one it serves nothing"
    return [
        problem(
            MEMBERSHIP, found, f"Correct node.data_dir; or, if the other one is lost: kvctl node replace {me}"
        )
    ]


def judge_way_back(config: Config, members: Mapping[str, str]) -> list[Finding]:
    """Whether this node, a member beside these, would ask any of them if its disk were lost."""
    me = config.node.name
    others = unconfigured_peers(config, members)
    if not others:
        return []
    found = (
        f"cluster.members names only {me}, and the cluster has {', '.join(others)}, too: with an empty disk {me} would found a "
        "second cluster under the same id, and answer that keys do not exist"
    )
    lines = ", ".join(f'{name} = "{members[name]}"' for name in others)
    return [warning(MEMBERSHIP, found, f"Name the others in [cluster.members], too: {lines}")]


def judge_addresses(config: Config, members: Mapping[str, str]) -> list[Finding]:
    """Compare the addresses in `cluster.members` with `members`, those of the cluster map."""
    findings = []
    for name, configured in config.cluster.members.items():
        if members.get(name, configured) == configured:
            continue
        found = f"the cluster map has {name} at {members[name]}, cluster.members.{name} is {configured}"
        advice = (
            f"If {name} has moved, the map follows once {name} runs and a peer has called it at {configured}. Otherwise "
            f"correct cluster.members.{name}"
        )
        findings.append(warning(ADDRESSES, found, advice))
    return findings


def judge_reachability(config: Config, answers: Mapping[str, ProbeResult | ProbeFailure]) -> list[Finding]:
    """Report the nodes that run but cannot be called, according to the answers of this node and its peers, by name."""
    callers: dict[tuple[str, str], list[str]] = {}
    for name, answer in answers.items():
        if isinstance(answer, ProbeResult) and is_member(config, name, answer):
            for peer in answer.unreachable:
                callers.setdefault(peer, []).append(name)
    return [
        problem(
            ADDRESSES,
            f"{name} runs, but {', '.join(names)} cannot call it at {address}",
            f"Check the firewall, the port mapping and node.advertise of {name}",
        )
        for (name, address), names in callers.items()
    ]


def members_of(cluster_map: ClusterMap | None) -> dict[str, str]:
    """Name and "host:port" of those that a data directory knows; None: it knows nobody."""
    return {node_of(one.name): one.address for one in cluster_map.members} if cluster_map is not None else {}

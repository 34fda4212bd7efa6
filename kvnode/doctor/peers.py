"""Checks that each address in `cluster.members` leads to the expected node, and that the clocks agree.

A refused connection is only a warning, because the peer may not have been started yet. An unreachable host or
a different service is a problem. The running cluster decides who is a member, so `cluster.members` may be
incomplete or differ between nodes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from kvnode import __version__
from kvnode.cluster_version import UPGRADE_GUIDE
from kvnode.config.settings import Config
from kvnode.doctor.certificates import credentials_of
from kvnode.doctor.finding import Finding, ok, problem, skipped, warning
from kvnode.doctor.probe import ProbeFailure, ProbeOutcome, ProbeResult, probe_node
from kvnode.doctor.settings import ignored_shards

CLOCKS = "clocks of peers"


def check_peers(config: Config, answers: Mapping[str, ProbeOutcome]) -> list[Finding]:
    """Return the findings about the peers and their clocks. `answers` has the probes by configured name."""
    if not answers:
        return [skipped("peers", "cluster.members lists no other node")]
    cluster = cluster_of(config, answers)
    findings = []
    for name, answer in answers.items():
        if cluster is not None and name not in cluster.members:
            reason = f"the cluster has no member {name}, so nothing depends on it"
            findings.append(skipped(f"peer {name}", f"{config.cluster.addresses[name]}: {reason}"))
        else:
            findings.append(assess_peer(config, name, answer))
    return [*findings, assess_clocks(config.clock.skew_ms_max, responding_members(config, answers))]


def responding_members(config: Config, answers: Mapping[str, ProbeOutcome]) -> dict[str, ProbeResult]:
    """Return the probes that reached the expected member of the configured cluster."""
    return {
        name: answer
        for name, answer in answers.items()
        if isinstance(answer, ProbeResult) and is_member(config, name, answer)
    }


def cluster_of(config: Config, answers: Mapping[str, ProbeOutcome]) -> ProbeResult | None:
    """Return the probe result of any member of the configured cluster, or None if none responded."""
    return next(iter(responding_members(config, answers).values()), None)


def is_member(config: Config, name: str, answer: ProbeOutcome) -> bool:
    """Return True if the probe reached the member `name` of the configured cluster."""
    return isinstance(answer, ProbeResult) and (answer.cluster_id, answer.name) == (config.cluster.id, name)


def running_peers(config: Config) -> list[str]:
    """Probe the other configured nodes, and return the names of those that are running in this cluster."""
    return list(responding_members(config, asyncio.run(probe_nodes(config, config.peer_addresses))))


async def probe_nodes(config: Config, addresses: Mapping[str, str]) -> dict[str, ProbeOutcome]:
    """Probe the addresses concurrently with this node's credentials, and return the results by name."""
    credentials = credentials_of(config)
    probes = [
        probe_node(address, config.node.transport, credentials=credentials) for address in addresses.values()
    ]
    return dict(zip(addresses, await asyncio.gather(*probes), strict=True))


def assess_peer(config: Config, name: str, answer: ProbeOutcome) -> Finding:
    """Return the finding for the probe of the peer `name`."""
    address = config.cluster.addresses[name]
    title = f"peer {name}"
    where = f"{address}: "
    setting = f"{config.cluster.setting_of(name)}.{name}"
    if isinstance(answer, ProbeFailure):
        found = where + answer.reason
        if answer.is_new:
            return ok(title, found)
        if answer.advice:
            return problem(title, found, answer.advice)
        if answer.is_refused:
            return warning(title, found, f"Start {name}. If it is already running, correct {setting}")
        if answer.is_not_kvnode:
            advice = f"Check whether the node hangs or another service uses that port, or correct {setting}"
            return problem(title, found, advice)
        return problem(title, found, f"Correct {setting}, or check the network and its firewalls")
    if answer.cluster_id != config.cluster.id:
        found = f"{where}node {answer.name} of cluster {answer.cluster_id}, not of {config.cluster.id}"
        advice = f"Correct {setting} or cluster.id: nodes of different clusters reject each other"
        return problem(title, found, advice)
    if answer.name != name:
        return problem(title, f"{where}the node there is {answer.name}, not {name}", f"Correct {setting}")
    what = f"{where}kvnode {answer.version}, round trip {answer.round_trip * 1000:.1f} ms"
    if answer.version.startswith("0.1."):
        advice = f"Install the release that the peer runs. To upgrade the cluster, see {UPGRADE_GUIDE}"
        return problem(title, f"{what}; it cannot form a cluster with {__version__}", advice)
    if config.cluster.is_shards_ignored(answer.shards, answer.earlier_shards):
        return ignored_shards(title, config, answer.shards, where)
    if answer.version != __version__:
        advice = "Different releases work together during a rolling upgrade"
        return ok(title, f"{what}; this host has {__version__}", advice)
    return ok(title, what)


def assess_clocks(skew_ms_max: int, answers: Mapping[str, ProbeResult]) -> Finding:
    """Check the peers' clock offsets against `skew_ms_max`, after subtracting the measurement uncertainty."""
    if not answers:
        return skipped(CLOCKS, "no peer responded")
    offsets = []
    worst = 0.0
    for name, answer in answers.items():
        ahead_ms = answer.clock_ahead * 1000
        uncertainty_ms = answer.round_trip * 1000 / 2 + 1
        offsets.append(f"{name} {ahead_ms:+.0f} ms (±{uncertainty_ms:.0f})")
        worst = max(worst, abs(ahead_ms) - uncertainty_ms)
    what = f"{', '.join(offsets)}; clock.skew_ms_max is {skew_ms_max}"
    advice = "Check that a time service is running on each host: `timedatectl`, `chronyc tracking`"
    if worst > skew_ms_max:
        return problem(CLOCKS, f"{what}: peers reject the eventual writes of the node that is ahead", advice)
    if worst > skew_ms_max / 2:
        return warning(CLOCKS, f"{what}: an offset exceeds half of that limit", advice)
    return ok(CLOCKS, what)

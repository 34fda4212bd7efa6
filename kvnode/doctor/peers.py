"""The nodes of `cluster.members`: does each address lead to the member that the configuration says, and do the clocks agree?

Owns the judgement of their answers. That nobody listens at a peer is a warning, since it may not have been started yet; that
its host cannot be reached, or somebody else answers, is a problem. The list need not be that of other nodes, nor name every
member: who is one is said by the cluster that runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from kvnode import __version__
from kvnode.config.settings import Config
from kvnode.doctor.certificates import credentials_of
from kvnode.doctor.finding import Finding, ok, problem, skipped, warning
from kvnode.doctor.probe import ProbeFailure, ProbeResult, ask

CLOCKS = "clocks of peers"


def judge_peers(config: Config, answers: Mapping[str, ProbeResult | ProbeFailure]) -> list[Finding]:
    """What the peers' answers, by configured name, say about reaching them and about the time."""
    if not answers:
        return [skipped("peers", "cluster.members names nobody else")]
    cluster = cluster_of(config, answers)
    findings = [
        skipped(
            f"peer {name}",
            f"{config.cluster.members[name]}: the cluster has no member {name}, so nothing depends on it",
        )
        if cluster is not None and name not in cluster.members
        else judge_peer(config, name, answer)
        for name, answer in answers.items()
    ]
    told = {
        name: answer
        for name, answer in answers.items()
        if isinstance(answer, ProbeResult) and is_member(config, name, answer)
    }
    return [*findings, judge_clocks(config.clock.skew_ms_max, told)]


def cluster_of(config: Config, answers: Mapping[str, ProbeResult | ProbeFailure]) -> ProbeResult | None:
    """The word of one of its nodes, by configured name, about the configured cluster; None: none of them answers."""
    return next(
        (
            one
            for name, one in answers.items()
            if isinstance(one, ProbeResult) and is_member(config, name, one)
        ),
        None,
    )


def is_member(config: Config, name: str, answer: ProbeResult | ProbeFailure) -> bool:
    """Whether it is the member `name` of the configured cluster who answers."""
    return isinstance(answer, ProbeResult) and (answer.cluster_id, answer.name) == (config.cluster.id, name)


def running_peers(config: Config) -> list[str]:
    """Ask the other configured nodes, and return those that answer as members of a cluster with this id."""
    others = {name: address for name, address in config.cluster.members.items() if name != config.node.name}
    credentials = credentials_of(config)

    async def ask_all() -> list[ProbeResult | ProbeFailure]:
        return await asyncio.gather(
            *(ask(one, config.node.transport, credentials=credentials) for one in others.values())
        )

    return [
        name
        for name, answer in zip(others, asyncio.run(ask_all()), strict=True)
        if is_member(config, name, answer)
    ]


def judge_peer(config: Config, name: str, answer: ProbeResult | ProbeFailure) -> Finding:
    """Whether `answer` is that of the member `name`."""
    address = config.cluster.members[name]
    title = f"peer {name}"
    where = f"{address}: "
    if isinstance(answer, ProbeFailure):
        if answer.is_new:
            return ok(title, where + answer.reason)
        if answer.advice:
            return problem(title, where + answer.reason, answer.advice)
        if answer.is_refused:
            return warning(
                title, where + answer.reason, f"Start {name}, or correct its address here if it runs"
            )
        if answer.is_other:
            advice = (
                f"See what runs there: a node that hangs is silent, too. Or correct cluster.members.{name}"
            )
            return problem(title, where + answer.reason, advice)
        return problem(
            title,
            where + answer.reason,
            f"Correct cluster.members.{name}, or see to the network and its firewalls",
        )
    if answer.cluster_id != config.cluster.id:
        found = f"{where}node {answer.name} of cluster {answer.cluster_id}, not of {config.cluster.id}"
        return problem(
            title,
            found,
            f"Correct cluster.members.{name} or cluster.id: nodes of two clusters refuse each other",
        )
    if answer.name != name:
        found = f"{where}answers as {answer.name}"
        return problem(title, found, f"Correct cluster.members.{name}")
    if answer.shards != config.cluster.shards:
        found = f"{where}the cluster has {answer.shards} shards, cluster.shards is {config.cluster.shards}"
        return problem(title, found, "Correct [cluster] here")
    what = f"{where}kvnode {answer.version}, answers in {answer.round_trip * 1000:.1f} ms"
    if answer.version != __version__:
        return ok(
            title, f"{what}; this is {__version__}", "Different releases work together while an upgrade rolls"
        )
    return ok(title, what)


def judge_clocks(skew_ms_max: int, answers: Mapping[str, ProbeResult]) -> Finding:
    """Whether the peers' clocks are near enough to this one's; what a round trip leaves open counts for them."""
    if not answers:
        return skipped(CLOCKS, "no peer answers")
    shown = []
    worst = 0.0
    for name, answer in answers.items():
        ahead_ms = answer.clock_ahead * 1000
        open_ms = answer.round_trip * 1000 / 2 + 1
        shown.append(f"{name} {ahead_ms:+.0f} ms (±{open_ms:.0f})")
        worst = max(worst, abs(ahead_ms) - open_ms)
    what = f"{', '.join(shown)}; clock.skew_ms_max is {skew_ms_max}"
    advice = "See on each host whether a time service runs: `timedatectl`, `chronyc tracking`"
    if worst > skew_ms_max:
        return problem(CLOCKS, f"{what}: eventual writes of the node ahead are refused by the others", advice)
    if worst > skew_ms_max / 2:
        return warning(CLOCKS, f"{what}: more than half of that", advice)
    return ok(CLOCKS, what)

"""`kvctl health`: whether the cluster could lose a node now; what a rolling restart waits for between two nodes.

Owns the judgement, as a function of what the nodes say about themselves, and how it looks. Never changes anything.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.format import enum_name, numbers_text
from kvctl.cli.format_status import used_text
from kvctl.cli.options import CLUSTER, Context, app, command
from kvctl.cli.output import Part, Result, spinner
from kvctl.cli.table import Table

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2

LAG_ENTRIES_MAX = 1_000
"""A follower may be so many entries behind its leader and count as caught up: under load some are always on their way."""
SPARING_MIN = 3
"""Replicas of a shard of which any one may be stopped."""
POLL_INTERVAL_S = 0.2


class Health(NamedTuple):
    """What the nodes' words amount to."""

    nodes: list[dict[str, Any]]
    """name, address, state ("" without an answer), leads, shards, behind: entries of its worst replica, as leaders say.
    A node without an answer also has failure, which says why."""
    problems: list[str]
    """Sentences; none: healthy."""
    can_spare_a_node: bool = False
    """Whether the others are a majority in every shard while one node is stopped, as far as the number of replicas goes."""
    warnings: Sequence[str] = ()
    """Sentences about what needs attention, but does not endanger a rolling restart."""


@command(app, "health", panel=CLUSTER)
def health(
    call: Context,
    wait: Annotated[
        float, typer.Option("--wait", min=0, metavar="SECONDS", help="Wait for it, up to this long.")
    ] = 0.0,
) -> Result:
    """Say whether all nodes are ACTIVE, all shards led, and all replicas caught up. Exit code 4 if not.

    While it is so, one node may be stopped without an outage: ask before each step of a rolling restart.
    """
    until = time.monotonic() + wait
    found = ask(call)
    if found.problems and wait:
        with spinner("Waiting for a healthy cluster …", call.as_json):
            while found.problems and time.monotonic() < until:
                time.sleep(POLL_INTERVAL_S)
                found = ask(call)
    data = {
        "healthy": not found.problems,
        "problems": found.problems,
        "warnings": list(found.warnings),
        "nodes": found.nodes,
    }
    return Result(data, parts_of(found), ExitCode.UNAVAILABLE if found.problems else ExitCode.OK)


def ask(call: Context) -> Health:
    """Ask every node about itself, and judge. Nobody's answer is a finding, too."""
    from kvapi.v1 import cluster_pb2

    with call.admin() as admin:
        try:
            shape = admin.topology()
        except CliError as failure:
            if failure.code is not ExitCode.UNAVAILABLE:
                raise
            return Health([], [failure.message])
        request = cluster_pb2.StatusRequest()
        answers = admin.every(
            lambda stub, timeout_s: stub.Status.future(request, timeout=timeout_s), shape.members
        )
    return judge(shape, {member.name: answer for member, answer in answers.items()})


def _own(name: str, answer: cluster_pb2.StatusResponse | CliError) -> cluster_pb2.StatusResponse | CliError:
    """A lost node's successor answers at its address, but not for it."""
    if isinstance(answer, CliError) or answer.node.name in ("", name):
        return answer
    if answer.node.name.partition("~")[0] != name.partition("~")[0]:
        told = f"{answer.node.name} answers at its address in the cluster map: kvctl node list"
        return CliError(ExitCode.UNAVAILABLE, "NOT_A_MEMBER", told)
    told = f"is lost, and {answer.node.name} is taking its place: kvctl node list"
    return CliError(ExitCode.UNAVAILABLE, "NOT_A_MEMBER", told)


def _address_problems(
    shape: cluster_pb2.TopologyResponse, answers: Mapping[str, cluster_pb2.StatusResponse | CliError]
) -> list[str]:
    """Describe the members whose address in the map is outdated, and those that call their peers but cannot be called."""
    problems = [
        f"{member.name} advertises {member.advertised_address}, but the cluster map has {member.address}: the map changes "
        "once a peer has called it at the new address and shard 0 has a leader"
        for member in shape.members
        if member.advertised_address
    ]
    callers: dict[tuple[str, str], list[str]] = {}
    for name, answer in answers.items():
        for peer in () if isinstance(answer, CliError) else sorted(answer.unreachable_peers.items()):
            callers.setdefault(peer, []).append(name)
    for (name, address), names in callers.items():
        problems.append(
            f"{name} runs, but {', '.join(names)} cannot call it at {address}: check its firewall, port mapping and "
            "node.advertise"
        )
    return problems


def judge(
    shape: cluster_pb2.TopologyResponse, answers: Mapping[str, cluster_pb2.StatusResponse | CliError]
) -> Health:
    """What is wrong, by the word of each node about itself and of each leader about its followers."""
    from kvapi.v1 import kv_pb2, message_pb2

    addresses = {member.name: member.address for member in shape.members}
    answers = {name: _own(name, answer) for name, answer in answers.items()}
    leaders: dict[int, tuple[int, str, Mapping[str, int]]] = {}
    for name, answer in answers.items():
        for shard in () if isinstance(answer, CliError) else answer.shards:
            # (A leader that was cut off may still think that it leads: the later term counts.)
            if shard.role == kv_pb2.ROLE_LEADER and shard.term >= leaders.get(shard.shard, (0, "", {}))[0]:
                leaders[shard.shard] = (shard.term, name, shard.lag)
    problems = _address_problems(shape, answers)
    warnings: list[str] = []
    nodes: list[dict[str, Any]] = []
    for name, answer in answers.items():
        lags = {number: lag[name] for number, (_, _, lag) in leaders.items() if name in lag}
        row = {"name": name, "address": addresses[name], "state": "", "leads": 0, "shards": 0}
        nodes.append(row | {"behind": max(lags.values(), default=0)})
        if isinstance(answer, CliError):
            problems.append(f"{name}: {answer.message}")
            nodes[-1]["failure"] = answer.label
            continue
        state = enum_name(message_pb2.NodeState, answer.node.state)
        leads = sum(shard.role == kv_pb2.ROLE_LEADER for shard in answer.shards)
        nodes[-1].update(state=state, leads=leads, shards=len(answer.shards))
        # (Where nothing is written nobody falls behind, also who is cut off.)
        astray = [
            one.shard for one in answer.shards if one.shard in leaders and one.leader != leaders[one.shard][1]
        ]
        if warning := answer.certificate_warning:
            is_critical = answer.certificate_critical or answer.certificate_expires_s <= 0
            (problems if is_critical else warnings).append(f"{name}: {warning}")
        if answer.damaged_shards:
            problems.append(
                f"{name} has damaged rows in shard {numbers_text(answer.damaged_shards)}: see its log"
            )
        elif answer.out_of_space:
            problems.append(f"{name} has no space: it refuses writes")
        elif answer.store_full and state == "RECOVERING":
            problems.append(
                f"{name} is full ({used_text(answer)} in use) and has not caught up: if this lasts, give it more space, or "
                "replace it with an empty node that has room for the data and one more copy of a shard (kvctl node replace)"
            )
        elif answer.store_full:
            problems.append(
                f"{name} is full ({used_text(answer)} in use) and rejects new data: delete keys, or add space"
            )
        elif state != "ACTIVE":
            problems.append(f"{name} is {state}, not ACTIVE")
        elif astray:
            problems.append(
                f"{name} does not follow the leader of shard{'s' * (len(astray) > 1)} {numbers_text(astray)}"
            )
        for number, lag in lags.items():
            if lag > LAG_ENTRIES_MAX:
                problems.append(f"{name} is {lag:,} entries behind the leader of shard {number}")
    statuses = [answer for answer in answers.values() if not isinstance(answer, CliError)]
    if split := next((status.split_restore for status in statuses if status.split_restore), ""):
        problems = [
            split
        ]  # The nodes' answers are about different clusters, so the other findings would mislead.
    elif any(status.restoring for status in statuses):
        problems.append("it was restored, and takes writes when all copies are there: kvctl node list")
    if alone := [place.shard for place in shape.shards if place.shard not in leaders]:
        problems.append(
            f"shard{'s' * (len(alone) > 1)} {numbers_text(alone)} {'have' if len(alone) > 1 else 'has'} no leader"
        )
    return Health(
        nodes, problems, all(len(place.replicas) >= SPARING_MIN for place in shape.shards), warnings
    )


def parts_of(found: Health) -> list[Part]:
    """One row a node, then the verdict."""
    parts: list[Part] = []
    if found.nodes:
        rows: list[list[object]] = []
        for node in found.nodes:
            leads = f"{node['leads']}/{node['shards']}" if node["state"] else ""
            rows.append(
                [
                    node["name"],
                    node["address"],
                    node["state"] or node["failure"],
                    leads,
                    f"{node['behind']:,}",
                ]
            )
        parts.append(Table(["node", "address", "state", "leads", "behind"], rows, right="leads behind"))
    parts += [f"warning: {warning}" for warning in found.warnings]
    if not found.problems:
        spare = ": one node may be stopped without an outage"
        few = f"; but a shard has fewer than {SPARING_MIN} replicas: it stops while one of their nodes is stopped"
        parts.append("healthy" + (spare if found.can_spare_a_node else few))
    return [*parts, *found.problems]

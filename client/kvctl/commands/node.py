"""`kvctl node list | add | replace | drain | remove | copies | compact`: who belongs to the cluster.

Owns how a change of members looks. What is allowed, and what moves where, the cluster decides.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvctl.cli.completion import complete_node
from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.format import as_plain, enum_name, size_text
from kvctl.cli.options import CLUSTER, Answers, Context, app, command, parse_endpoints
from kvctl.cli.output import Notice, Result, spinner
from kvctl.cli.table import Table
from kvctl.node_config import config_of

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2

POLL_INTERVAL_S = 0.2
PROGRESS_INTERVAL_S = 2.0
PLANS = ("", "drained", "removed")
"""What a member's plan makes of it in the end."""

NodeArgument = Annotated[
    str, typer.Argument(metavar="NODE", help="The node's name.", autocompletion=complete_node)
]
WaitOption = Annotated[
    bool, typer.Option("--wait", "-w", help="Wait until everything has moved, and show how far it is.")
]
CopiesOption = Annotated[
    int, typer.Option("--copies", min=0, max=7, help="Copies of each shard from now on.")
]

group = typer.Typer(no_args_is_help=True, help="Take nodes in, replace them, and let them go.")
app.add_typer(group, name="node", rich_help_panel=CLUSTER)


def _nodes(call: Context) -> cluster_pb2.NodesResponse:
    """As the leader of shard 0 knows it, or any node if that one does not answer."""
    from kvapi.v1 import cluster_pb2

    with call.admin() as admin:
        shape = admin.topology()
        addresses = {member.name: member.address for member in shape.members}
        leader = addresses.get(shape.shards[0].leader if shape.shards else "")
        if leader:
            admin.endpoints = [leader, *(one for one in admin.endpoints if one != leader)]
        return admin.any(lambda stub, timeout_s: stub.Nodes(cluster_pb2.NodesRequest(), timeout=timeout_s))[1]


def _numbers(shards: list[int]) -> str:
    return ",".join(map(str, shards)) or "-"


def _table(answer: cluster_pb2.NodesResponse) -> Result:
    from kvapi.v1 import message_pb2

    rows = []
    for node in answer.nodes:
        moving = [*(f"+{shard}" for shard in node.arriving), *(f"-{shard}" for shard in node.leaving)]
        plan = f"being {PLANS[node.plan]}" if node.plan else ""
        state = enum_name(message_pb2.NodeState, node.member.state)
        rows.append(
            [
                *(
                    node.member.name,
                    node.member.address,
                    state,
                    node.zone or "-",
                    _numbers(list(node.shards)),
                ),
                *(_numbers(list(node.leads)), " ".join(moving) or "-", node.waits_for or plan or "-"),
            ]
        )
    headers = ["node", "address", "state", "zone", "holds", "leads", "moves", "note"]
    title = f"Epoch {answer.epoch}, {answer.copies} copies wanted"
    under_way = f"{answer.moving} shards are moving" if answer.moving > 1 else "one shard is moving"
    title += f", {under_way}" if answer.moving else ", nothing moves"
    notes = [Notice(answer.waits_for)] if answer.waits_for else []
    if answer.level < answer.level_max:
        notes.append(
            Notice(
                "an upgrade is not finished: once all nodes run the new release for good, kvctl node finish-upgrade"
            )
        )
    wide = "" if any(node.zone for node in answer.nodes) else "zone"
    return Result(as_plain(answer), [Table(headers, rows, title, wide=wide), *notes])


@command(group, "list")
def list_nodes(call: Context) -> Result:
    """Show the nodes: what each holds and leads, what moves, and what that waits for."""
    answer = _nodes(call)
    _fill_leads(call, answer)
    return _table(answer)


def _fill_leads(call: Context, answer: cluster_pb2.NodesResponse) -> None:
    """By each node's own word: nobody knows who leads a shard that he does not hold."""
    from kvapi.v1 import cluster_pb2, kv_pb2

    request = cluster_pb2.StatusRequest()
    with call.admin() as admin:
        members = [node.member for node in answer.nodes if node.member.address]
        statuses = admin.every(
            lambda stub, timeout_s: stub.Status.future(request, timeout=timeout_s), members
        )
    leads = {
        status.node.name: [shard.shard for shard in status.shards if shard.role == kv_pb2.ROLE_LEADER]
        for status in statuses.values()
        if not isinstance(status, CliError)
    }
    for node in answer.nodes:
        node.leads[:] = leads.get(node.member.name, [])


def _change(
    call: Context, request: cluster_pb2.ChangeMembersRequest, wait: bool, is_done: Callable[..., bool]
) -> Answers:
    """Have it decided, then show how far it is."""
    with call.admin() as admin:
        _, answer = admin.any(lambda stub, timeout_s: stub.ChangeMembers(request, timeout=timeout_s))
    yield Result(as_plain(answer), [answer.decided, *map(Notice, answer.warnings)])
    if not wait:
        return
    began = time.monotonic()
    told = ""
    with spinner("Shards are moving …", call.as_json):
        while not is_done(now := _nodes(call)) or now.moving:
            on_its_way = [
                f"{node.member.name} +{_numbers(list(node.arriving))}" for node in now.nodes if node.arriving
            ]
            leaving = [
                f"{node.member.name} -{_numbers(list(node.leaving))}" for node in now.nodes if node.leaving
            ]
            progress = "; ".join([*on_its_way, *leaving]) or now.waits_for
            if progress != told and not call.as_json:
                told = progress
                yield (
                    Result(parts=[Notice(f"{time.monotonic() - began:5.1f} s  {progress}")])
                    if progress
                    else Result(parts=[])
                )
            if call.timeout_given_s and time.monotonic() - began > call.timeout_given_s:
                raise CliError(
                    ExitCode.UNAVAILABLE, "DEADLINE_EXCEEDED", f"not done after {call.timeout_given_s:g} s: {progress}",
                    "it goes on by itself: kvctl node list",
                )  # fmt: skip
            time.sleep(POLL_INTERVAL_S)
    yield Result(parts=[Notice(f"done after {time.monotonic() - began:.1f} s")])


def _is_settled(name: str) -> Callable[[cluster_pb2.NodesResponse], bool]:
    """Whether the node is a member that has come, and has nothing to wait for."""
    return lambda now: any(_is(node, name) and not node.waits_for for node in now.nodes)


def _is(node: cluster_pb2.NodeShards, name: str) -> bool:
    """Whether a name means this member: that of the node means each of its lives."""
    return name in (node.member.name, node.member.name.partition("~")[0])


def _is_gone(name: str) -> Callable[[cluster_pb2.NodesResponse], bool]:
    return lambda now: not any(_is(node, name) for node in now.nodes)


def _is_replaced(name: str, by: str) -> Callable[[cluster_pb2.NodesResponse], bool]:
    """Whether only one life of the node is left, and has come; or none, where another node takes its place."""
    if by not in ("", name):
        return _is_gone(name)
    return lambda now: [node.waits_for for node in now.nodes if _is(node, name.partition("~")[0])] == [""]


@command(group, "add")
def add(
    call: Context,
    node: Annotated[
        str, typer.Argument(metavar="NODE=HOST:PORT", help="Its name, and where the others reach it.")
    ],
    config: Annotated[
        Path | None, typer.Option("--config", help="Write the new node's configuration to this file.")
    ] = None,
    wait: WaitOption = False,
) -> Answers:
    """Take a node in: it joins when it starts, gets its part of the shards, and serves once it has them.

    A drained node takes shards again.
    """
    from kvapi.v1 import cluster_pb2
    from kvcommon.credentials import Credentials

    name, _, address = node.partition("=")
    if not name:
        raise usage(f"{node!r} names no node", "for example: kvctl node add n4=10.0.0.4:7401")
    if "@" in name:
        raise usage(f"{name!r} is not a node's name", "for example: kvctl node add n4=10.0.0.4:7401")
    if address:
        parse_endpoints(address, name)
    if config is not None:
        if not address:
            raise usage(
                "the configuration needs the node's address",
                f"for example: kvctl node add {name}=10.0.0.4:7401",
            )
        with call.admin() as admin:
            shape = admin.topology()
        members = {member.name.partition("~")[0]: member.address for member in shape.members} | {
            name: address
        }
        own = Credentials.of_environment()
        has_tls = bool(own.ca_certs)
        text = config_of(
            name,
            shape.cluster_id,
            len(shape.shards),
            members,
            has_tls,
            trust_domain=own.required_trust_domain,
        )
        config.write_text(text)
    request = cluster_pb2.ChangeMembersRequest(add=cluster_pb2.AddNode(name=name, address=address))
    return _change(call, request, wait, _is_settled(name))


@command(group, "replace")
def replace(
    call: Context,
    node: NodeArgument,
    by: Annotated[
        str, typer.Option("--by", metavar="NODE", help="Another node, instead of one with the same name.")
    ] = "",
    wait: WaitOption = False,
) -> Answers:
    """Give a lost node's shards to the node that waits with an empty data directory.

    The one command after a lost disk: start the node again with an empty data directory, then this.
    """
    from kvapi.v1 import cluster_pb2

    request = cluster_pb2.ChangeMembersRequest(replace=cluster_pb2.ReplaceNode(name=node, by=by))
    return _change(call, request, wait, _is_replaced(node, by))


@command(group, "drain")
def drain(call: Context, node: NodeArgument, copies: CopiesOption = 0, wait: WaitOption = False) -> Answers:
    """Move everything off a node that lives. It stays a member; `kvctl node add` gives it shards again."""
    from kvapi.v1 import cluster_pb2

    request = cluster_pb2.ChangeMembersRequest(drain=cluster_pb2.DrainNode(name=node, copies=copies))
    return _change(
        call, request, wait, lambda now: not any(one.shards for one in now.nodes if _is(one, node))
    )


@command(group, "remove")
def remove(call: Context, node: NodeArgument, copies: CopiesOption = 0, wait: WaitOption = False) -> Answers:
    """Move everything off a node, dead or alive, and forget it. One that lives stops by itself."""
    from kvapi.v1 import cluster_pb2

    request = cluster_pb2.ChangeMembersRequest(remove=cluster_pb2.RemoveNode(name=node, copies=copies))
    return _change(call, request, wait, _is_gone(node))


@command(group, "compact")
def compact(
    call: Context,
    node: Annotated[
        str,
        typer.Argument(
            metavar="[NODE]", help="The node's name. Default: all nodes.", autocompletion=complete_node
        ),
    ] = "",
) -> Answers:
    """Return the free pages of the store's file to the file system, one node at a time. The nodes keep serving.

    A node needs free disk space for a copy of the bytes in use. Writes do not need this command: they reuse free pages.
    """
    from kvctl.remote import compaction
    from kvctl.remote.admin import Member

    with call.admin() as admin:
        members = [Member(one.name, one.address) for one in admin.members()[1].members]
        chosen = [one for one in members if node in ("", one.name, one.name.partition("~")[0])]
        if not chosen:
            raise usage(f"there is no node {node}; the nodes are {', '.join(one.name for one in members)}")
        for member in chosen:
            shown_at = time.monotonic()
            for status in compaction.compact(admin, member):
                progress = status.compaction
                if not progress.running:
                    sizes = {"before_bytes": progress.before_bytes, "after_bytes": status.store_size_bytes}
                    change = " to ".join(map(size_text, sizes.values()))
                    yield Result({"node": member.name, **sizes}, [f"{member.name}: compacted from {change}"])
                elif not call.as_json and time.monotonic() >= shown_at + PROGRESS_INTERVAL_S:
                    shown_at = time.monotonic()
                    copied = f"{size_text(progress.copied_bytes)} of {size_text(progress.total_bytes)}"
                    yield Result(parts=[Notice(f"{member.name}: copied {copied}")])


@command(group, "finish-upgrade")
def finish_upgrade(call: Context) -> Answers:
    """Say that all nodes run the new release for good: they write what only it understands from now on.

    Until then each node can go back to the release before. Afterwards none can.
    """
    from kvapi.v1 import cluster_pb2

    request = cluster_pb2.ChangeMembersRequest(finish_upgrade=cluster_pb2.FinishUpgrade())
    return _change(call, request, False, lambda now: now.level == now.level_max)


@command(group, "copies")
def copies(
    call: Context,
    count: Annotated[int, typer.Argument(min=1, max=7, metavar="COPIES", help="Copies of each shard.")],
    wait: WaitOption = False,
) -> Answers:
    """Say how many copies each shard shall have; as many as the nodes can give are made at once."""
    from kvapi.v1 import cluster_pb2

    return _change(
        call, cluster_pb2.ChangeMembersRequest(copies=count), wait, lambda now: now.copies == count
    )

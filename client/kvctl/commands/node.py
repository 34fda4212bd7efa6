"""The `kvctl node` commands, which list and change the cluster's membership.

The cluster validates each change and decides which replicas move. These commands submit the change and show
its progress.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvcommon.member_names import is_named, node_of
from kvctl.cli.completion import node_argument
from kvctl.cli.errors import CliError, ExitCode, successes, usage
from kvctl.cli.format import count_text, message_json, size_text
from kvctl.cli.format_status import degraded_text, member_state_text, plan_text
from kvctl.cli.moves import POLL_INTERVAL_S, PROGRESS_INTERVAL_S, read_nodes, shards_text, wait_for_moves
from kvctl.cli.options import (
    CLUSTER,
    Context,
    Results,
    command,
    command_group,
    parse_endpoints,
    timeout_option,
)
from kvctl.cli.output import Notice, Result, spinner
from kvctl.cli.table import Table
from kvctl.node_config import render_config
from kvctl.split_advice import advice_after_add, running_text

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2

    Predicate = Callable[[cluster_pb2.NodesResponse], bool]


NodeArgument = Annotated[str, node_argument("NODE", "Name of the node.")]
WaitOption = Annotated[
    bool, typer.Option("--wait", "-w", help="Wait until all replicas have moved, and show the progress.")
]
WaitTimeout = Annotated[
    float | None, timeout_option("Timeout for each request (default: 5) and for --wait (default: no limit).")
]
ReplicationFactorOption = Annotated[
    int, typer.Option("--replication-factor", min=0, max=7, help="Also set the number of replicas per shard.")
]

group = command_group("node", CLUSTER, "Add, replace, cordon, drain and remove nodes.")


class Direction(StrEnum):
    """A kind of change that `kvctl node sync` makes."""

    ADD = "add"
    REMOVE = "remove"


def _table(response: cluster_pb2.NodesResponse) -> Result:
    rows = []
    for node in response.nodes:
        moving = [*(f"+{shard}" for shard in node.arriving), *(f"-{shard}" for shard in node.leaving)]
        state = member_state_text(node.member)
        rows.append(
            [
                node.member.name,
                node.member.address,
                state,
                node.zone or "-",
                shards_text(node.shards),
                shards_text(node.leads),
                " ".join(moving) or "-",
                plan_text(node) or "-",
            ]
        )
    headers = ["node", "address", "state", "zone", "shards", "leads", "moves", "note"]
    moves = count_text(response.moving, "shard") if response.moving else "no shards"
    title = f"Epoch {response.epoch}, replication factor {response.copies}, {moves} moving"
    notes = [response.waits_for] if response.waits_for else []
    if response.leader_zone:
        title += f", leaders prefer zone {response.leader_zone}"
    notes += [degraded_text(node.member) for node in response.nodes if node.member.degraded]
    notes += response.warnings
    if response.split_target:
        notes.append(running_text(response.split_target))
    if response.level < response.level_max:
        notes.append(
            "an upgrade is not finished: once all nodes run the new release and no rollback is needed, "
            "run kvctl node finish-upgrade"
        )
    wide = "" if any(node.zone for node in response.nodes) else "zone"
    return Result(
        message_json(response),
        [Table(headers, rows, title, wide=wide), *map(Notice, notes)],
        members=[node.member.name for node in response.nodes],
    )


@command(group, "list")
def list_nodes(context: Context) -> Result:
    """List the nodes with the shards that they host and lead, and any replica moves in progress."""
    response = read_nodes(context)
    _fill_leads(context, response)
    return _table(response)


def _fill_leads(context: Context, response: cluster_pb2.NodesResponse) -> None:
    """Fill in the shards that each node leads. A node knows only the leaders of shards that it hosts."""
    from kvapi.v1 import kv_pb2, message_pb2

    with context.admin() as admin:
        statuses = admin.statuses([node.member for node in response.nodes if node.member.address])
    leads = {
        status.node.name: [shard.shard for shard in status.shards if shard.role == kv_pb2.ROLE_LEADER]
        for status in successes(statuses).values()
    }
    for node in response.nodes:
        if node.member.name in leads:  # Otherwise the node is down, or unreachable from here.
            node.leads[:] = leads[node.member.name]
        elif node.member.state != message_pb2.NODE_STATE_ACTIVE:
            del node.leads[:]


def _change(context: Context, wait: bool, is_done: Predicate, **change: Any) -> Results:
    """Submit a membership change. With `wait`, yield progress until `is_done` holds and no replica moves."""
    with context.admin() as admin:
        response = admin.change_members(**change)
        if "add" in change:
            response.warnings.extend(advice_after_add(admin, response.epoch))
    yield Result(message_json(response), [response.decided, *map(Notice, response.warnings)])
    if wait:
        yield from wait_for_moves(context, is_done, response.warnings if "drain" in change else None)


def _is_settled(name: str) -> Predicate:
    """Return a predicate that holds once the node has joined and is not waiting for anything."""
    return lambda current: any(_matches(node, name) and not node.waits_for for node in current.nodes)


def _matches(node: cluster_pb2.NodeShards, name: str) -> bool:
    """Return True if `name` refers to this member. A name without ~N also matches replacements."""
    return is_named(node.member.name, name)


def _is_drained(name: str) -> Predicate:
    return lambda current: (
        not any(node.shards or node.leaving for node in current.nodes if _matches(node, name))
    )


def _is_gone(name: str) -> Predicate:
    return lambda current: not any(_matches(node, name) for node in current.nodes)


def _is_lost_member_gone(name: str) -> Predicate:
    """Return a predicate like `_is_gone`, which ignores a successor that has the same node name."""
    from kvapi.v1.cluster_pb2 import MEMBER_PLAN_REMOVE

    return lambda current: (
        not any(
            node.plan == MEMBER_PLAN_REMOVE or (node.member.name == name and not node.waits_for)
            for node in current.nodes
            if _matches(node, name)
        )
    )


def _is_replaced(name: str, by: str) -> Predicate:
    """Return a predicate that holds once the lost member is gone and any same-name replacement has joined."""
    if by not in ("", name):
        return _is_gone(name)
    return lambda current: [node.waits_for for node in current.nodes if _matches(node, node_of(name))] == [""]


@command(group, "add", timeout=WaitTimeout)
def add(
    context: Context,
    node: Annotated[
        str,
        typer.Argument(
            metavar="NODE=HOST:PORT", help="Name of the node and the address at which its peers reach it."
        ),
    ],
    config: Annotated[
        Path | None, typer.Option("--config", help="Write the new node's configuration to this file.")
    ] = None,
    wait: WaitOption = False,
) -> Results:
    """Add a node to the cluster.

    The node joins when it starts, receives its share of the shards, and then begins to serve. Adding a
    drained node makes it host shards again.
    """
    from kvcommon.credentials import Credentials

    name, _, address = node.partition("=")
    if not name:
        raise usage(f"{node!r} has no node name", "for example: kvctl node add n4=10.0.0.4:7401")
    if "@" in name:
        raise usage(f"{name!r} is not a valid node name", "for example: kvctl node add n4=10.0.0.4:7401")
    if address:
        parse_endpoints(address, name)
    if config is not None:
        if not address:
            raise usage(
                "--config requires the node's address", f"for example: kvctl node add {name}=10.0.0.4:7401"
            )
        with context.admin() as admin:
            topology = admin.topology()
        members = {node_of(member.name): member.address for member in topology.members}
        members[name] = address
        credentials = Credentials.of_environment()
        has_tls = bool(credentials.ca_certs)
        text = render_config(
            name,
            topology.cluster_id,
            0,  # A node that joins takes the number of shards from the cluster.
            members,
            has_tls,
            trust_domain=credentials.required_trust_domain,
        )
        config.write_text(text, "utf-8")
    return _change(context, wait, _is_settled(name), add={"name": name, "address": address})


@command(group, "replace", timeout=WaitTimeout)
def replace(
    context: Context,
    node: NodeArgument,
    by: Annotated[
        str,
        typer.Option(
            "--by",
            metavar="NODE",
            help="Use this node as the replacement, instead of one with the same name.",
        ),
    ] = "",
    wait: WaitOption = False,
) -> Results:
    """Replace a node that has lost its data.

    After a disk failure, start the node with an empty data directory, then run this command. The empty node
    takes over the lost node's shards.
    """
    return _change(context, wait, _is_replaced(node, by), replace={"name": node, "by": by})


@command(group, "drain", timeout=WaitTimeout)
def drain(
    context: Context,
    node: NodeArgument,
    replication_factor: ReplicationFactorOption = 0,
    wait: WaitOption = False,
) -> Results:
    """Move all replicas off a running node.

    The node stays a member. Use kvctl node add to make it host shards again.
    """
    return _change(context, wait, _is_drained(node), drain={"name": node, "copies": replication_factor})


@command(group, "cordon")
def cordon(
    context: Context,
    node: NodeArgument,
    wait: Annotated[
        float,
        typer.Option(
            "--wait", min=0, metavar="SECONDS", help="Wait up to this long until it leads no shard."
        ),
    ] = 0.0,
) -> Results:
    """Keep leaders off a node, for example during maintenance.

    The node keeps its replicas and still votes. It leads a shard only if no other node can. The setting
    survives restarts, until kvctl node uncordon.
    """
    yield from _change(context, False, lambda current: True, cordon={"name": node, "cordoned": True})
    if not wait:
        return
    deadline = time.monotonic() + wait
    with spinner("Leaders are moving …", context.as_json):
        while leads := _shards_led_by(context, node):
            if time.monotonic() >= deadline:
                raise CliError(
                    ExitCode.UNAVAILABLE,
                    "DEADLINE_EXCEEDED",
                    f"{node} still leads shards {shards_text(leads)} after {wait:g} s",
                    "it hands them over when another replica is healthy and caught up; see kvctl health",
                )
            time.sleep(POLL_INTERVAL_S)
    yield Result(parts=[Notice(f"{node} leads no shard")])


def _shards_led_by(context: Context, name: str) -> list[int]:
    response = read_nodes(context)
    _fill_leads(context, response)
    return [shard for node in response.nodes if _matches(node, name) for shard in node.leads]


@command(group, "uncordon")
def uncordon(context: Context, node: NodeArgument) -> Results:
    """Let a cordoned node lead shards again."""
    return _change(context, False, lambda current: True, cordon={"name": node, "cordoned": False})


@command(group, "leader-zone")
def leader_zone(
    context: Context,
    zone: Annotated[str, typer.Argument(metavar="[ZONE]", help="The zone, as in node.zone.")] = "",
    clear: Annotated[bool, typer.Option("--clear", help="Prefer no zone.")] = False,
) -> Results:
    """Let the nodes of one zone lead, for example the zone of the clients.

    Other nodes take over while that zone's nodes are down, degraded or cordoned.
    """
    if bool(zone) == clear:
        raise usage("give either a zone or --clear", "for example: kvctl node leader-zone eu-west-1a")
    return _change(context, False, lambda current: True, leader_zone=zone)


@command(group, "remove", timeout=WaitTimeout)
def remove(
    context: Context,
    node: NodeArgument,
    replication_factor: ReplicationFactorOption = 0,
    wait: WaitOption = False,
    lost: Annotated[
        bool, typer.Option("--lost", help="Do not wait for a node that has stopped during its removal.")
    ] = False,
) -> Results:
    """Move all replicas off a node and remove it from the cluster.

    A running node hands off its eventual writes, and shuts down when it has been removed. If you remove a
    node that is down, the eventual writes that only it has are lost.
    """
    is_done = _is_lost_member_gone(node) if lost else _is_gone(node)
    return _change(context, wait, is_done, remove={"name": node, "copies": replication_factor, "lost": lost})


@command(group, "sync")
def sync(
    context: Context,
    nodes: Annotated[
        list[str], typer.Argument(metavar="NODE=HOST:PORT...", help="All nodes that should be members.")
    ],
    only: Annotated[
        Direction | None, typer.Option("--only", help="Only add nodes, or only remove nodes.")
    ] = None,
    wait: Annotated[
        float,
        typer.Option(
            "--wait",
            min=0,
            metavar="SECONDS",
            help="Time limit for the cluster to start and make the changes.",
        ),
    ] = 600,
) -> Results:
    """Add the listed nodes that are not members, and remove the members that are not listed.

    Members are removed one at a time, and the command ends when they are gone. It waits for added nodes
    only if a removal needs them. It never replaces a node that has lost its data, and does not undo a drain.
    """
    wanted = {}
    for name, _, address in (node.partition("=") for node in nodes):
        if not name or not address or name in wanted:
            raise usage(
                "each node needs a unique name and an address",
                "for example: n1=10.0.0.1:7401 n2=10.0.0.2:7401",
            )
        wanted[name] = parse_endpoints(address, name)[0]
    deadline = time.monotonic() + wait
    reported = ""
    while True:
        try:
            step = next_sync_step(read_nodes(context), wanted, only)
            if step is None:
                yield Result({"nodes": list(wanted)}, [Notice("no further changes are needed")])
                return
            if isinstance(step, str):
                obstacle = step
            else:
                obstacle = "the last change is not visible yet"
                yield from _change(context, False, lambda current: True, **step)
        except CliError as error:
            # The cluster may still be starting, and every change is safe to repeat.
            if error.code not in (ExitCode.UNAVAILABLE, ExitCode.OUTCOME_UNKNOWN):
                raise
            step = obstacle = error.message
        if isinstance(step, str) and step != reported and not context.as_json:
            reported = step
            yield Result(parts=[Notice(f"waiting: {step}")])
        if time.monotonic() >= deadline:
            raise CliError(
                ExitCode.UNAVAILABLE,
                "DEADLINE_EXCEEDED",
                f"not done after {wait:g} s: {obstacle}",
                "accepted changes continue in the background; see kvctl node list, and repeat the command",
            )
        time.sleep(POLL_INTERVAL_S)


def next_sync_step(
    current: cluster_pb2.NodesResponse, wanted: Mapping[str, str], only: Direction | None
) -> dict[str, dict[str, str]] | str | None:
    """Return the next change for `kvctl node sync`, or what it waits for, or None if it is done."""
    from kvapi.v1.cluster_pb2 import MEMBER_PLAN_REMOVE

    # The list also has the nodes that ask to join. Only those have both a uid and a reason to wait.
    members = [node for node in current.nodes if not (node.member.uid and node.waits_for)]
    staying = [node for node in members if node.plan != MEMBER_PLAN_REMOVE]
    missing = [name for name in wanted if not any(_matches(node, name) for node in staying)]
    surplus = [node for node in members if not any(_matches(node, name) for name in wanted)]
    if only is Direction.ADD:
        surplus = []
    if surplus and len(wanted) < current.copies:
        raise CliError(
            ExitCode.REFUSED,
            "CHANGE_REFUSED",
            f"the replication factor is {current.copies}, but only {len(wanted)} nodes would be left",
            "keep more nodes, or first run kvctl node replication-factor",
        )
    if missing and only is not Direction.REMOVE:
        return {"add": {"name": missing[0], "address": wanted[missing[0]]}}
    invited = [node for node in staying if node.waits_for and node not in surplus]
    if surplus and invited and len(wanted) - len(invited) < current.copies:
        return f"{invited[0].member.name} must join before a member can be removed: start it"
    for node in surplus:
        if node.plan == MEMBER_PLAN_REMOVE:
            progress = f"{node.member.name} still has {count_text(len(node.shards), 'shard')}"
            return "; ".join(filter(None, (progress, current.waits_for)))
    return {"remove": {"name": surplus[-1].member.name}} if surplus else None


@command(group, "compact")
def compact(
    context: Context,
    node: Annotated[str, node_argument("[NODE]", "Node to compact (default: all nodes).")] = "",
) -> Results:
    """Return the store's free pages to the file system, one node at a time.

    The nodes keep serving. Each needs enough free disk space for a copy of its live data. Writes reuse free
    pages even without compaction.
    """
    from kvctl.remote import compaction
    from kvctl.remote.admin import Member

    with context.admin() as admin:
        members = [Member(member.name, member.address) for member in admin.members()[1].members]
        chosen = [member for member in members if not node or is_named(member.name, node)]
        if not chosen:
            raise usage(
                f"there is no node {node}; the nodes are {', '.join(member.name for member in members)}"
            )
        for member in chosen:
            shown_at = time.monotonic()
            for status in compaction.compact(admin, member):
                progress = status.compaction
                if not progress.running:
                    sizes = {"before_bytes": progress.before_bytes, "after_bytes": status.store_size_bytes}
                    change = " to ".join(map(size_text, sizes.values()))
                    yield Result({"node": member.name, **sizes}, [f"{member.name}: compacted from {change}"])
                elif not context.as_json and time.monotonic() >= shown_at + PROGRESS_INTERVAL_S:
                    shown_at = time.monotonic()
                    copied = f"{size_text(progress.copied_bytes)} of {size_text(progress.total_bytes)}"
                    yield Result(parts=[Notice(f"{member.name}: copied {copied}")])


@command(group, "finish-upgrade")
def finish_upgrade(context: Context) -> Results:
    """Finalize a rolling upgrade, which enables the features of the new release.

    Until then, every node can be rolled back to the previous release. Afterwards, no node can.
    """
    return _change(context, False, lambda current: current.level == current.level_max, finish_upgrade={})


@command(group, "replication-factor", timeout=WaitTimeout)
def set_replication_factor(
    context: Context,
    count: Annotated[int, typer.Argument(min=1, max=7, metavar="COUNT", help="Replicas per shard.")],
    wait: WaitOption = False,
) -> Results:
    """Set the number of replicas per shard.

    If there are too few nodes, the remaining replicas are created when more nodes are added.
    """
    return _change(context, wait, lambda current: current.copies == count, copies=count)

"""The `kvctl fault` commands, which inject link, disk and clock faults for game days.

This module chooses the nodes to call and formats the results. `kvctl.remote.faults` makes the calls.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvcommon.member_names import member_named
from kvctl.cli.completion import node_argument
from kvctl.cli.errors import NO_ANSWER, CliError, usage
from kvctl.cli.format import message_json
from kvctl.cli.format_faults import ends_in, fault_text
from kvctl.cli.options import CLUSTER, Context, command, command_group
from kvctl.cli.output import Notice, Result
from kvctl.cli.table import Table

if TYPE_CHECKING:
    from kvapi.v1 import fault_pb2
    from kvctl.remote.faults import FaultClient

FOR_S_DEFAULT = 60.0
FOR_S_MAX = 3600.0
CALL_TIMEOUT_S_MIN = 0.5

Rows = list[tuple[str, "fault_pb2.InjectedFault"]]
"""Faults, each with the name of its node."""


class Direction(StrEnum):
    """The values of --direction."""

    BOTH = "both"
    OUT = "out"
    IN = "in"


NodeArgument = Annotated[str, node_argument("NODE", "Name of the node, as shown by kvctl liveness.")]
ForOption = Annotated[
    float, typer.Option("--for", min=0.001, max=FOR_S_MAX, metavar="SECONDS", help="Duration of the fault.")
]
DelayOption = Annotated[
    int,
    typer.Option("--delay", min=0, max=60_000, metavar="MS", help="Delay to add to each message or write."),
]


@dataclass
class Nodes:
    """The cluster's nodes. Records those that are unreachable or have fault injection disabled."""

    client: FaultClient
    addresses: dict[str, str]
    unreachable: dict[str, CliError] = field(default_factory=dict)
    disabled: dict[str, CliError] = field(default_factory=dict)

    def address(self, name: str) -> str:
        """Return a node's address. Raise a usage error for an unknown name."""
        if name not in self.addresses:
            raise usage(
                f"{name!r} is not a node of this cluster", f"the nodes are {', '.join(self.addresses)}"
            )
        return self.addresses[name]

    def try_call(self, name: str, rpc: Callable[[str], Any]) -> Any:
        """Return a node's response, or record the node as unreachable and return None."""
        from kvctl.remote.admin import NODE_UNREACHABLE_REASONS

        try:
            return rpc(self.address(name))
        except CliError as failure:
            if failure.reason not in NODE_UNREACHABLE_REASONS:
                raise
            self.unreachable[name] = failure
            return None

    def check_reachable(self, names: Iterable[str]) -> list[str]:
        """Return the reachable nodes among `names`.

        This check runs before any fault is injected. It raises `CliError` if a node has fault injection
        disabled, or if no node responds.
        """
        names = list(dict.fromkeys(names))
        found = [name for name in names if self.try_call(name, self.client.active) is not None]
        if not found:
            raise self.unreachable[names[0]]
        return found

    def inject(self, name: str, fault: fault_pb2.InjectedFault, for_s: float) -> Rows:
        """Inject a fault and return its result row, or no row if the node is unreachable."""
        response = self.try_call(name, lambda address: self.client.inject(address, fault, for_s))
        return [] if response is None else [(name, response)]

    def inject_between(
        self, pairs: list[tuple[str, str]], make: Callable[..., fault_pb2.InjectedFault], for_s: float
    ) -> Rows:
        """Inject a link fault in both directions between each pair of nodes.

        Each node applies the fault to its outgoing traffic, so that every request, including a forwarded one,
        is affected exactly once. If one node is unreachable, the other applies it in both directions.
        """
        reachable = self.check_reachable(name for pair in pairs for name in pair)
        rows = []
        for first, other in pairs:
            both = first in reachable and other in reachable
            for node, peer in ((first, other), (other, first)):
                if node in reachable:
                    rows += self.inject(node, make(peer, direction="out" if both else "both"), for_s)
        return rows

    def collect(self, names: list[str], rpc: Callable[[str], Any]) -> Rows:
        """Call each node, and return the faults that the calls return.

        Raises `CliError` if fault injection is disabled on every node that responded.
        """
        from kvctl.remote.faults import DISABLED

        rows = []
        for name in names:
            try:
                rows += [(name, fault) for fault in self.try_call(name, rpc) or ()]
            except CliError as failure:
                if failure.reason != DISABLED:
                    raise
                self.disabled[name] = failure
        if self.disabled and len(self.disabled) + len(self.unreachable) == len(names):
            raise list(self.disabled.values())[-1]
        return rows

    def skipped(self) -> dict[str, str]:
        """Return the reason why each skipped node was skipped, by node name."""
        reasons = {}
        for name, failure in self.unreachable.items():
            if failure.label != NO_ANSWER:
                reasons[name] = failure.message
            else:
                reasons[name] = "timed out" if failure.reason == "DEADLINE_EXCEEDED" else "unreachable"
        return reasons | dict.fromkeys(self.disabled, "fault injection is disabled (faults.enabled = false)")


@contextmanager
def open_nodes(context: Context) -> Iterator[Nodes]:
    """Yield the nodes of the selected cluster, with an open fault client."""
    from kvctl.remote.faults import FaultClient

    with context.admin() as admin:
        _, known = admin.members()
    addresses = {member.name: member.address for member in known.members}
    with FaultClient(max(CALL_TIMEOUT_S_MIN, context.timeout_s / (2 * max(1, len(addresses))))) as client:
        yield Nodes(client, addresses)


group = command_group("fault", CLUSTER, "Inject temporary link, disk and clock faults, for game days.")


@command(group, "link")
def link(
    context: Context,
    node: NodeArgument,
    peer: Annotated[
        str, node_argument("[PEER]", "Node at the other end of the link (default: all other nodes).")
    ] = "",
    drop_all: Annotated[bool, typer.Option("--drop-all", help="Drop every message.")] = False,
    loss: Annotated[
        float, typer.Option("--loss", min=0, max=1, help="Probability of dropping each message.")
    ] = 0.0,
    delay: DelayOption = 0,
    jitter: Annotated[
        int,
        typer.Option(
            "--jitter", min=0, max=60_000, metavar="MS", help="Maximum random delay to add on top of --delay."
        ),
    ] = 0,
    direction: Annotated[
        Direction,
        typer.Option("--direction", help="Affect only the traffic that NODE sends (out) or receives (in)."),
    ] = Direction.BOTH,
    for_: ForOption = FOR_S_DEFAULT,
) -> Result:
    """Drop or delay messages between two nodes. Client connections are not affected.

    kvctl fault link n1 n2 --drop-all --for 30

    kvctl fault link n1 n2 --delay 50 --jitter 10

    kvctl fault link n1 --loss 0.2 --direction out
    """
    from kvctl.remote.faults import link_fault

    if drop_all and loss:
        raise usage("--drop-all and --loss cannot be combined", "--drop-all is the same as --loss 1")
    if not (drop_all or loss or delay or jitter):
        raise usage("no link fault was specified", "pass --drop-all, --loss, --delay or --jitter")
    if node == peer:
        raise usage(f"NODE and PEER must differ, but both are {node}")

    def make(to: str, direction: Any) -> fault_pb2.InjectedFault:
        return link_fault(
            to, loss=1.0 if drop_all else loss, delay_ms=delay, jitter_ms=jitter, direction=direction
        )

    with open_nodes(context) as nodes:
        node = member_named(node, nodes.addresses)
        peer = member_named(peer, nodes.addresses)
        for name in (node, peer or node):
            nodes.address(name)
        peers = [peer] if peer else [name for name in nodes.addresses if name != node]
        if direction is Direction.BOTH:
            rows = nodes.inject_between([(node, other) for other in peers], make, for_)
        else:
            nodes.check_reachable([node])
            rows = nodes.inject(node, make(peer, direction=direction.value), for_)
        return injected_result(nodes, rows)


@command(group, "partition")
def partition(
    context: Context,
    first: Annotated[str, typer.Argument(metavar="NODE,...", help="Nodes on one side.")],
    other: Annotated[
        str, typer.Argument(metavar="[NODE,...]", help="Nodes on the other side (default: all other nodes).")
    ] = "",
    for_: ForOption = FOR_S_DEFAULT,
) -> Result:
    """Drop all messages between two groups of nodes. A node in neither group still reaches both.

    kvctl fault partition n1,n2 n3 --for 30

    kvctl fault partition n1
    """
    from kvctl.remote.faults import drop_all

    with open_nodes(context) as nodes:
        left = _group(first, nodes)
        right = _group(other, nodes) if other else [name for name in nodes.addresses if name not in left]
        if both := [name for name in left if name in right]:
            raise usage(f"{', '.join(both)} cannot be on both sides")
        if not right:
            raise usage(
                "the other side of the partition is empty", f"the nodes are {', '.join(nodes.addresses)}"
            )
        pairs = list(itertools.product(left, right))
        return injected_result(nodes, nodes.inject_between(pairs, drop_all, for_))


def _group(text: str, nodes: Nodes) -> list[str]:
    names = list(
        dict.fromkeys(member_named(part.strip(), nodes.addresses) for part in text.split(",") if part.strip())
    )
    for name in names:
        nodes.address(name)
    if not names:
        raise usage("one side of the partition is empty", "for example kvctl fault partition n1,n2 n3")
    return names


@command(group, "disk")
def disk(
    context: Context,
    node: NodeArgument,
    delay: DelayOption = 0,
    full: Annotated[bool, typer.Option("--full", help="Fail writes as if the disk were full.")] = False,
    fail: Annotated[bool, typer.Option("--fail", help="Fail the next sync, which stops the node.")] = False,
    for_: ForOption = FOR_S_DEFAULT,
) -> Result:
    """Make a node's WAL disk slow, full or faulty. --delay applies to each write and each sync.

    kvctl fault disk n1 --delay 200 --for 30

    kvctl fault disk n1 --full
    """
    from kvctl.remote.faults import disk_fault

    if not (delay or full or fail):
        raise usage("no disk fault was specified", "pass --delay, --full or --fail")
    return _inject_one(context, node, disk_fault(delay_ms=delay, full=full, fail=fail), for_)


@command(group, "clock")
def clock(
    context: Context,
    node: NodeArgument,
    offset: Annotated[
        int,
        typer.Option(
            "--offset", metavar="MS", help="Offset to add to the clock; a negative value sets it back."
        ),
    ] = 0,
    rate: Annotated[
        float, typer.Option("--rate", min=0.5, max=2, help="Speed of the clock; 1.01 gains 10 ms per second.")
    ] = 1.0,
    for_: ForOption = FOR_S_DEFAULT,
) -> Result:
    """Skew a node's wall clock.

    Timestamps that the node issued while its clock was ahead remain ahead after the fault ends.

    kvctl fault clock n1 --offset 5000

    kvctl fault clock n1 --offset -200 --rate 1.01
    """
    from kvctl.remote.faults import clock_fault

    if not offset and (math.isnan(rate) or rate == 1.0):
        raise usage("no clock fault was specified", "pass --offset or --rate")
    return _inject_one(context, node, clock_fault(offset_ms=offset, rate=rate), for_)


def _inject_one(context: Context, node: str, fault: fault_pb2.InjectedFault, for_s: float) -> Result:
    with open_nodes(context) as nodes:
        node = member_named(node, nodes.addresses)
        nodes.check_reachable([node])
        return injected_result(nodes, nodes.inject(node, fault, for_s))


@command(group, "list")
def list_(context: Context) -> Result:
    """List the active faults on all nodes.

    Nodes that are unreachable or have fault injection disabled are listed too.
    """
    with open_nodes(context) as nodes:
        return faults_result(nodes, nodes.collect(list(nodes.addresses), nodes.client.active))


@command(group, "heal")
def heal(
    context: Context,
    node: Annotated[str, node_argument("[NODE]", "Node to heal (default: all nodes).")] = "",
    fault_id: Annotated[
        str, typer.Option("--id", help="Heal only this fault of NODE, as shown by kvctl fault list.")
    ] = "",
) -> Result:
    """End faults early: on all nodes, on one node, or a single fault.

    kvctl fault heal

    kvctl fault heal n1 --id 3
    """
    if fault_id and not node:
        raise usage("--id requires a NODE", "for example kvctl fault heal n1 --id 3")
    with open_nodes(context) as nodes:
        node = member_named(node, nodes.addresses)
        names = [node] if node else list(nodes.addresses)
        rows = nodes.collect(names, lambda address: nodes.client.heal(address, fault_id))
        if node and not rows and (failure := nodes.unreachable.get(node)):
            raise failure
    skipped = nodes.skipped()
    healed = [f"healed  {name}  {fault.id}  {fault_text(fault)}" for name, fault in rows]
    nothing = "there was nothing to heal" + (" on the reachable nodes" if nodes.unreachable else "")
    notes = [Notice(f"{name}: {reason}", terminal_only=True) for name, reason in skipped.items()]
    data = {"healed": [fault_json(name, fault) for name, fault in rows], "skipped": skipped}
    return Result(data, [*(healed or [nothing]), *notes], members=list(nodes.addresses))


def fault_json(node: str, fault: fault_pb2.InjectedFault) -> dict[str, Any]:
    """Return a fault as JSON values."""
    kind = fault.WhichOneof("fault") or "unknown"
    what = {kind: message_json(getattr(fault, kind))} if kind != "unknown" else {}
    times = {"duration_ms": fault.duration_ms, "remaining_ms": fault.remaining_ms}
    return {"node": node, "id": fault.id, "kind": kind, **what, **times}


def injected_result(nodes: Nodes, rows: Rows) -> Result:
    """Return the result for newly injected faults. Raise `CliError` if no node responded."""
    if not rows:
        raise next(iter(nodes.unreachable.values()))
    return faults_result(nodes, rows)


def faults_result(nodes: Nodes, rows: Rows) -> Result:
    """Return a result that lists faults and skipped nodes."""
    skipped = nodes.skipped()
    table = [[name, fault.id, fault_text(fault), ends_in(fault)] for name, fault in rows]
    table += [[name, "", reason, ""] for name, reason in skipped.items()]
    data = {"faults": [fault_json(name, fault) for name, fault in rows], "skipped": skipped}
    return Result(data, [Table(["node", "id", "fault", "ends in"], table)], members=list(nodes.addresses))

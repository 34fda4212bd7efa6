"""`kvctl locate | members | topology | transfer | superseded | events`: the cluster as operators see it.

Owns how `kvapi.v1.Cluster`'s answers look. Keys and values are `kvctl.commands.keys`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from kvctl.cli.completion import complete_node, complete_shard
from kvctl.cli.errors import CliError, check_name, usage
from kvctl.cli.format import as_plain, duration_text, enum_name, hlc_time, time_text
from kvctl.cli.options import CLUSTER, Context, LimitOption, app, command
from kvctl.cli.output import Result, note
from kvctl.cli.table import Table

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvctl.remote.admin import Admin

KeyArgument = Annotated[str, typer.Argument(metavar="KEY", help="The key.")]


def _lead_first(admin: Admin, shape: cluster_pb2.TopologyResponse, shard: int) -> None:
    """Ask a shard's leader first from now on, then its other replicas; an unknown shard: whoever is there."""
    addresses = {member.name: member.address for member in shape.members}
    place = next((place for place in shape.shards if place.shard == shard), None)
    if place is not None:
        names = sorted(place.replicas, key=lambda name: name != place.leader)
        admin.endpoints = [addresses[name] for name in names if name in addresses] or admin.endpoints


@command(app, "locate", takes_bytes=True, panel=CLUSTER)
def locate(call: Context, key: KeyArgument) -> Result:
    """Show where a key lives: its shard, the shard's leader, the replicas."""
    from kvapi.v1 import cluster_pb2

    request = cluster_pb2.LocateRequest(key=call.encoding.decode(key, "KEY"))
    with call.admin() as admin:
        _, answer = admin.any(lambda stub, timeout_s: stub.Locate(request, timeout=timeout_s))
    shown = call.encoding.encode(request.key)
    rows = [[shown, answer.shard, answer.leader or "none", ", ".join(answer.replicas), answer.epoch]]
    headers = ["key", "shard", "leader", "replicas", "epoch"]
    table = Table(headers, rows, right="shard epoch", wide="epoch", data="key")
    return Result(call.encoding.json_field("key", request.key) | as_plain(answer), [table])


@command(app, "members", panel=CLUSTER)
def members(call: Context) -> Result:
    """Show the members, as one node sees them."""
    from kvapi.v1 import message_pb2

    with call.admin() as admin:
        address, answer = admin.members()
    rows = [
        [
            *(
                member.name,
                member.address,
                enum_name(message_pb2.NodeState, member.state),
                member.incarnation,
            ),
            *(f"{member.phi:.2f}", duration_text(member.last_heard_ms / 1000), member.uid),
        ]
        for member in answer.members
    ]
    headers = ["node", "address", "state", "incarnation", "phi", "last heard", "uid"]
    title = f"As {address} sees it, epoch {answer.epoch}"
    table = Table(headers, rows, title, right="incarnation phi last heard", wide="uid")
    return Result({"as_seen_by": address, **as_plain(answer)}, [table])


@command(app, "topology", panel=CLUSTER)
def topology(call: Context) -> Result:
    """Show the shard map: each shard's leader, term and replicas."""
    with call.admin() as admin:
        answer = admin.topology()
    rows = [
        [shard.shard, shard.leader or "none", shard.term, ", ".join(shard.replicas)]
        for shard in sorted(answer.shards, key=lambda shard: shard.shard)
    ]
    title = f"Cluster {answer.cluster_id}, epoch {answer.epoch}, hash {answer.key_hash}"
    return Result(
        as_plain(answer), [Table(["shard", "leader", "term", "replicas"], rows, title, right="shard term")]
    )


@command(app, "transfer", panel=CLUSTER)
def transfer(
    call: Context,
    shard: Annotated[
        int, typer.Argument(min=0, metavar="SHARD", help="The shard.", autocompletion=complete_shard)
    ],
    to: Annotated[
        str,
        typer.Argument(
            metavar="[NODE]",
            help="The new leader; default: the most advanced follower.",
            autocompletion=complete_node,
        ),
    ] = "",
) -> Result:
    """Hand a shard's leadership to another node."""
    from kvapi.v1 import cluster_pb2

    request = cluster_pb2.TransferLeadershipRequest(shard=shard, to=to)
    with call.admin() as admin:
        shape = admin.topology()
        _lead_first(admin, shape, shard)  # only the leader can hand it over
        place = next((place for place in shape.shards if place.shard == shard), None)
        leads_already = place is not None and to != "" and place.leader == to
        _, answer = admin.any(lambda stub, timeout_s: stub.TransferLeadership(request, timeout=timeout_s))
    leads_already = leads_already and answer.leader == to
    text = f"{answer.leader} leads shard {shard} in term {answer.term}"
    if leads_already:
        text = f"{answer.leader} leads it already: shard {shard}, term {answer.term}"
    return Result({"shard": shard, **as_plain(answer), "led_already": leads_already}, [text])


@command(app, "superseded", takes_bytes=True, panel=CLUSTER)
def superseded(
    call: Context,
    shard: Annotated[
        int | None, typer.Option("--shard", min=0, help="Only this shard.", autocompletion=complete_shard)
    ] = None,
    limit: LimitOption = 100,
) -> Result:
    """List eventual writes that took no effect: which, why, and what won."""
    from kvapi.v1 import cluster_pb2, kv_pb2

    total = 0
    writes = []
    with call.admin() as admin:
        shape = admin.topology()
        if shard is not None and shard >= len(shape.shards):
            raise usage(f"there is no shard {shard}", f"the shards are 0 to {len(shape.shards) - 1}")
        for place in shape.shards:
            if shard is not None and place.shard != shard:
                continue
            _lead_first(
                admin, shape, place.shard
            )  # each shard at its leader: nothing counts twice, the latest is there
            request = cluster_pb2.SupersededRequest(shard=place.shard, limit=limit)
            _, answer = admin.any(
                lambda stub, timeout_s, request=request: stub.Superseded(request, timeout=timeout_s)  # type: ignore[misc]
            )
            total += answer.total
            writes += answer.writes
    writes = sorted(writes, key=lambda write: -write.hlc)[:limit]
    plain = [
        call.encoding.json_field("key", write.key) | as_plain(write) | {"time": hlc_time(write.hlc)}
        for write in writes
    ]
    rows = [
        [
            *(
                hlc_time(write.hlc),
                write.shard,
                call.encoding.encode(write.key),
                write.operation_id,
                write.revision,
            ),
            *(enum_name(kv_pb2.SupersededReason, write.reason), write.superseded_by or "unknown"),
        ]
        for write in writes
    ]
    headers = ["written", "shard", "key", "operation", "revision", "reason", "superseded by"]
    title = f"{total} superseded since the shards were created"
    right = "shard revision superseded by"
    wide = "shard operation revision"
    return Result(
        {"total": total, "writes": plain}, [Table(headers, rows, title, right=right, wide=wide, data="key")]
    )


@command(app, "events", panel=CLUSTER)
def events(
    call: Context,
    node: Annotated[
        str, typer.Option("--node", help="Only of this node.", autocompletion=complete_node)
    ] = "",
    limit: LimitOption = 100,
) -> Result:
    """Show who changed state, when and why: the failure detectors' durable records."""
    from kvapi.v1 import cluster_pb2, message_pb2

    request = cluster_pb2.EventsRequest(node=node, limit=limit)
    with call.admin() as admin:
        answers = admin.every(lambda stub, timeout_s: stub.Events.future(request, timeout=timeout_s))
    check_name("node", node, [member.name for member in answers])
    for member, answer in answers.items():
        if isinstance(answer, CliError):
            note(f"without {member.name}'s own record: {answer.message}")
    seen = [
        (event, member.name)
        for member, answer in answers.items()
        if not isinstance(answer, CliError)
        for event in answer.events
    ]
    seen = sorted(seen, key=lambda row: -row[0].at_ms)[:limit]
    plain = [
        {"observer": observer, "time": time_text(event.at_ms), **as_plain(event)} for event, observer in seen
    ]
    state = message_pb2.NodeState
    rows = [
        [
            *(time_text(event.at_ms), event.node, enum_name(state, getattr(event, "from"))),
            *(enum_name(state, event.to), observer, event.incarnation, event.why),
        ]
        for event, observer in seen
    ]
    headers = ["when", "node", "from", "to", "seen by", "incarnation", "why"]
    return Result({"events": plain}, [Table(headers, rows, right="incarnation", wide="from incarnation")])

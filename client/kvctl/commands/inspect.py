"""Commands that inspect the cluster or move leadership.

These are `kvctl locate`, `liveness`, `topology`, `transfer-leader`, `superseded` and `events`.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from kvcommon.member_names import is_named, member_named
from kvcommon.times import time_text
from kvctl.cli.completion import ShardOption, complete_node, complete_shard, node_argument
from kvctl.cli.errors import CliError, check_name
from kvctl.cli.format import duration_text, enum_name, hlc_time, message_json, numbers_text
from kvctl.cli.format_status import member_state_text
from kvctl.cli.options import CLUSTER, Context, LimitOption, app, command
from kvctl.cli.output import Notice, Part, Result, note
from kvctl.cli.table import Table
from kvctl.cli.time_args import Bounds
from kvctl.remote.store import open_client
from kvctl.trace_sources import SinceOption, UntilOption, bounds_of

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2

KeyArgument = Annotated[str, typer.Argument(metavar="KEY", help="Key to locate.")]


@command(app, "locate", takes_bytes=True, panel=CLUSTER)
def locate(context: Context, key: KeyArgument) -> Result:
    """Show the shard that holds a key, with its leader and replicas."""
    name = context.encoding.decode(key, "KEY")
    with open_client(context) as client:
        response = client.locate(name)
    shown = context.encoding.encode(name)
    rows = [[shown, response.shard, response.leader or "none", ", ".join(response.replicas), response.epoch]]
    headers = ["key", "shard", "leader", "replicas", "epoch"]
    table = Table(headers, rows, right="shard epoch", wide="epoch", data="key")
    return Result(context.encoding.json_field("key", name) | asdict(response), [table])


@command(app, "liveness", panel=CLUSTER)
def liveness(context: Context) -> Result:
    """Show the state of each member, according to one node's failure detector."""
    with context.admin() as admin:
        address, response = admin.members()
    rows = [
        [
            member.name,
            member.address,
            member_state_text(member),
            member.incarnation,
            f"{member.phi:.2f}",
            duration_text(member.last_heard_ms / 1000),
            member.uid,
        ]
        for member in response.members
    ]
    headers = ["node", "address", "state", "incarnation", "phi", "last heard", "uid"]
    title = f"As seen by {address}, epoch {response.epoch}"
    table = Table(headers, rows, title, right="incarnation phi last heard", wide="uid")
    return Result({"as_seen_by": address, **message_json(response)}, [table], members=_names(response))


def _names(response: cluster_pb2.MembersResponse | cluster_pb2.TopologyResponse) -> list[str]:
    return [member.name for member in response.members]


@command(app, "topology", panel=CLUSTER)
def topology(context: Context) -> Result:
    """Show the shard map: each shard's leader, term and replicas."""
    with context.admin() as admin:
        response = admin.topology()
    rows = [
        [shard.shard, shard.leader or "none", shard.term, ", ".join(shard.replicas)]
        for shard in sorted(response.shards, key=lambda shard: shard.shard)
    ]
    title = f"Cluster {response.cluster_id}, epoch {response.epoch}, hash {response.key_hash}"
    table = Table(["shard", "leader", "term", "replicas"], rows, title, right="shard term")
    return Result(message_json(response), [table, *map(Notice, response.warnings)], members=_names(response))


@command(app, "transfer-leader", panel=CLUSTER)
def transfer_leader(
    context: Context,
    shard: Annotated[
        int, typer.Argument(min=0, metavar="SHARD", help="Shard number.", autocompletion=complete_shard)
    ],
    to: Annotated[str, node_argument("[NODE]", "New leader (default: the most up-to-date follower).")] = "",
) -> Result:
    """Transfer a shard's leadership to another node."""
    from kvapi.v1 import cluster_pb2

    request = cluster_pb2.TransferLeadershipRequest(shard=shard, to=to)
    with context.admin() as admin:
        shard_map = admin.topology()
        admin.prefer_leader(shard_map, shard)  # Only the leader can transfer leadership.
        response = admin.at_leader(
            lambda stub, timeout_s: stub.TransferLeadership(request, timeout=timeout_s)
        )
    to = member_named(to, _names(shard_map))
    terms = (response.term, 0)  # A node without a replica of the shard reports term 0.
    led_before = any(at.shard == shard and at.leader == to and at.term in terms for at in shard_map.shards)
    already_leader = to != "" and led_before and response.leader == to
    verb = "already leads" if already_leader else "leads"
    text = f"{response.leader} {verb} shard {shard} in term {response.term}"
    return Result(
        {"shard": shard, **message_json(response), "already_leader": already_leader},
        [text],
        members=_names(shard_map),
    )


@command(app, "superseded", takes_bytes=True, panel=CLUSTER)
def superseded(context: Context, shard: ShardOption = None, limit: LimitOption = 100) -> Result:
    """List the eventual writes that had no effect, with the reason and the write that superseded each.

    STRONG_WRITE: the key had a strong write that the client had not seen. LATER_WRITE: another eventual write
    had seen this one, or was concurrent and had a higher timestamp. HORIZON: the write was older than the
    deletions that the shard remembers; see kvctl quarantine export.
    """
    from kvctl.activity.superseded import fetch_superseded

    with context.admin() as admin:
        found = fetch_superseded(admin, limit, shard, context.namespace)
    data = [
        context.encoding.json_field("key", write.key)
        | {name: value for name, value in asdict(write).items() if name != "key"}
        | {"time": hlc_time(write.hlc)}
        for write in found.writes
    ]
    rows = [
        [
            hlc_time(write.hlc),
            write.shard,
            context.encoding.encode(write.key),
            write.operation_id,
            write.revision,
            write.reason,
            write.superseded_by or "unknown",
        ]
        for write in found.writes
    ]
    headers = ["written", "shard", "key", "operation", "revision", "reason", "superseded by"]
    title = f"{found.total} superseded since the shards were created"
    if context.namespace:
        title += ", in all namespaces"
    table = Table(
        headers,
        rows,
        title,
        right="shard revision superseded by",
        wide="shard operation revision",
        data="key",
    )
    parts: list[Part] = [table]
    if found.missing_shards:
        parts.append(Notice(f"no replica responded for these shards: {numbers_text(found.missing_shards)}"))
    return Result({"total": found.total, "writes": data, "missing_shards": found.missing_shards}, parts)


EVENTS_MAX = 100_000
"""More events than any node keeps."""


@command(app, "events", panel=CLUSTER)
def events(
    context: Context,
    node: Annotated[
        str,
        typer.Option(
            "--node", help="Show only the state changes of this node.", autocompletion=complete_node
        ),
    ] = "",
    limit: LimitOption = 100,
    since: SinceOption = "",
    until: UntilOption = "",
) -> Result:
    """Show the changes of node states, and the periods in which nodes were slow, newest first."""
    from kvapi.v1 import cluster_pb2, message_pb2
    from kvctl.history import read_history

    bounds = bounds_of(since, until) or Bounds()
    request = cluster_pb2.EventsRequest(node=node, limit=EVENTS_MAX if until else limit)
    with context.admin() as admin:
        responses = admin.every(lambda stub, timeout_s: stub.Events.future(request, timeout=timeout_s))
        admin.restart_timeout()
        history = read_history(admin, bounds, intervals_max=1)
    check_name("node", node, [member.name for member in responses])
    seen = []
    for member, response in responses.items():
        if isinstance(response, CliError):
            note(f"the events recorded by {member.name} are missing: {response.message}")
        else:
            seen += [
                (event, member.name) for event in response.events if bounds.overlaps(event.at_ms, event.at_ms)
            ]
    for text in history.notes():
        note(text)
    episodes = [each for each in history.episodes if not node or is_named(each.node, node)][:limit]
    seen = sorted(seen, key=lambda row: -row[0].at_ms)[:limit]
    data = [
        {"observer": observer, "time": time_text(event.at_ms), **message_json(event)}
        for event, observer in seen
    ]
    state = message_pb2.NodeState
    rows = [
        [
            time_text(event.at_ms),
            event.node,
            enum_name(state, getattr(event, "from")),
            enum_name(state, event.to),
            observer,
            event.incarnation,
            event.why,
        ]
        for event, observer in seen
    ]
    headers = ["time", "node", "from", "to", "seen by", "incarnation", "reason"]
    table = Table(headers, rows, right="incarnation", wide="from incarnation")
    names = {name for event, observer in seen for name in (event.node, observer)}
    parts: list[Part] = [table]
    if episodes:
        causes = [
            [
                time_text(each.episode.from_ms),
                duration_text((each.episode.to_ms - each.episode.from_ms) / 1000),
                each.text,
            ]
            for each in episodes
        ]
        parts += ["", Table(["time", "for", "what was slow or failed"], causes, right="for")]
    return Result(
        {"events": data, "episodes": [each.to_json() for each in episodes]}, parts, members=sorted(names)
    )

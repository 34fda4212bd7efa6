"""Decides which tombstones and watermarks a shard can garbage-collect. The leader checks once a second.

A tombstone is collected once every live replica has applied it and no live node has an older pending eventual
write. An older write that arrives afterwards is superseded (`Rows.gc_threshold`).

The watermarks of a node's earlier incarnations are retired once the node reports that all their writes are
sequenced. That report is true, because a node keeps a pending write until its entry is committed, even if its
replica is removed.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvapi.v1 import replication_pb2
from kvnode.protocol.eventual.pending import PendingWrites
from kvnode.protocol.raft.core import Raft
from kvnode.protocol.raft.progress import Progress
from kvnode.shard.state_machine import StateMachine
from kvnode.types import Index, NodeName, Origin


class FollowerReport:
    """The state of a follower's own pending eventual writes, as of its latest append response."""

    def __init__(self, base_min: Index, incarnation_min: int) -> None:
        self.base_min = base_min
        """None of these writes has a lower base index."""
        self.incarnation_min = incarnation_min
        """All writes of the follower's earlier incarnations are sequenced."""


def _report(progress: Progress) -> FollowerReport:
    context = progress.context
    return context if isinstance(context, FollowerReport) else FollowerReport(0, 0)


def due(
    raft: Raft,
    machine: StateMachine,
    holder: PendingWrites,
    live: Sequence[NodeName],
    count_max: int,
    waits_for_pending: bool,
) -> list[replication_pb2.Command]:
    """Return the garbage collection commands to propose, without timestamps.

    `live` names the live nodes that have a replica, including a removed one that still hands off its writes.
    If `waits_for_pending` is False, the commands may cause pending eventual writes to be superseded.
    """
    commands = []
    if machine.rows.tombstones:
        followers = [p for peer, p in raft.progress.items() if peer in live]
        floors = [min(p.applied, _report(p).base_min) for p in followers]
        # A removed replica gets no appends, so it cannot report how old its pending writes are.
        floors += [0 for name in live if name != raft.me and name not in raft.progress]
        up_to = min(
            [holder.own_floor(machine.applied), machine.eventual.blocked.floor(machine.applied), *floors]
        )
        if not waits_for_pending:
            # A deletion in steps blocks writes until its end, and needs the tombstones' space before then.
            is_deleting = any(each.deletion is not None for each in machine.keyspaces.by_name.values())
            floor = machine.applied if is_deleting else machine.eventual.blocked.floor(machine.applied)
            up_to = min([floor, *(p.applied for p in followers)])
        horizon = machine.rows.oldest_tombstones(count_max, up_to)
        if horizon:
            commands.append(replication_pb2.Command(collect=replication_pb2.CollectCommand(horizon=horizon)))
    oldest_pending = [Origin(holder.me.node, holder.oldest_pending_incarnation())]
    oldest_pending += [
        Origin(peer, _report(progress).incarnation_min) for peer, progress in raft.progress.items()
    ]
    for first in oldest_pending:
        if machine.eventual.sequenced.has_before(first):
            retire = replication_pb2.RetireCommand(node=first.node, incarnation=first.incarnation - 1)
            commands.append(replication_pb2.Command(retire=retire))
    return commands

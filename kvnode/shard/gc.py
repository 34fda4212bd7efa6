"""Decides which tombstones and watermarks a shard can garbage-collect. The leader checks once a second.

A tombstone leaves the rows that ranges scan after two checks, whichever members are absent. It is forgotten
once it is at or below every member's **floor**, and is archived until then. A floor is an index that all
pending and future eventual writes of the member have seen (invariant 11).

A floor must hold across a crash, but a replica does not persist its commit index. Each entry of garbage
collection therefore announces a committed index, and a restarted replica finds the latest one in its log.

The watermarks of a node's earlier incarnations are retired once the node reports that all their writes are
sequenced. That report is true, because a node keeps a pending write until its entry is committed, even if its
replica is removed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvnode.codec.messages import CollectCommand, Command, RetireCommand
from kvnode.protocol.eventual.pending import PendingWrites
from kvnode.protocol.raft.core import Raft
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.raft.progress import Progress
from kvnode.shard.state_machine import StateMachine
from kvnode.types import Index, NodeName, Origin

_COLLECT_SIZE_BYTES_MAX: Final = 64
"""An entry with an announcement is smaller, so larger ones need not be decoded."""


class FollowerReport:
    """The state of a follower's pending eventual writes, as of its latest append response."""

    def __init__(self, floor: Index, incarnation_min: int) -> None:
        self.floor = floor
        self.incarnation_min = incarnation_min
        """All writes of the follower's earlier incarnations are sequenced."""


def _report(progress: Progress) -> FollowerReport:
    context = progress.context
    return context if isinstance(context, FollowerReport) else FollowerReport(0, 0)


def announced_in(log: RaftLog, applied: Index) -> Index:
    """Return the latest committed index that a recovered log announces, or `applied` if that is higher."""
    for index in range(log.last_index, applied, -1):
        data = log.entry(index).data
        collect = Command.decode(data).collect if len(data) <= _COLLECT_SIZE_BYTES_MAX else None
        if collect is not None and collect.committed:
            return max(applied, collect.committed)
    return applied


def floors(
    raft: Raft, machine: StateMachine, holder: PendingWrites, others: Sequence[NodeName]
) -> dict[NodeName, Index]:
    """Return the floor of each member that may hold eventual writes, as the shard's leader knows it.

    `others` may include members whose replica was removed. They get no appends, so they report no floor.
    """
    found = dict.fromkeys(others, 0)
    for peer, progress in raft.progress.items():
        found[peer] = _report(progress).floor
    found[raft.me] = min(holder.floor(machine.announced), machine.eventual.blocked.floor(machine.applied))
    return found


def due(
    raft: Raft, machine: StateMachine, holder: PendingWrites, forget: Index, count_max: int, forced: Index
) -> list[Command]:
    """Return the commands to propose, without timestamps. They forget tombstones up to the index `forget`."""
    commands: list[Command] = []
    rows = machine.rows
    forget = max(forget, rows.archive.forgotten)
    if rows.tombstones or rows.archive.end_of_oldest(1, forget) or forced < rows.archive.forced:
        horizon = rows.oldest_tombstones(count_max, machine.announced)
        collect = CollectCommand(horizon=horizon, forget=forget, limit=count_max, committed=machine.applied)
        collect.forced = None if forced == rows.archive.forced else forced
        commands.append(Command(collect=collect))
    oldest_pending = [Origin(holder.me.node, holder.oldest_pending_incarnation())]
    oldest_pending += [
        Origin(peer, _report(progress).incarnation_min) for peer, progress in raft.progress.items()
    ]
    for first in oldest_pending:
        if machine.eventual.sequenced.has_before(first):
            retire = RetireCommand(node=first.node, incarnation=first.incarnation - 1)
            commands.append(Command(retire=retire))
    return commands

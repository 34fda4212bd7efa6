"""The checks that wrap a node's coroutines. The other checks are compiled, so they must not have any."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvapi.v1 import backup_peer_pb2

from .quorums import quorum_time

if TYPE_CHECKING:
    from kvnode.node import Node

    from .machine import SimNode
    from .world import World


def watch_backups(world: World, sim: SimNode, node: Node) -> None:
    """Check the node's responses in both rounds of a backup (invariant 26)."""
    participant = node.serving.backup_participant
    on_hold = participant.handlers[backup_peer_pb2.PauseCommitsRequest]
    on_release = participant.handlers[backup_peer_pb2.ResumeCommitsRequest]

    async def hold_and_check(request: backup_peer_pb2.PauseCommitsRequest) -> Any:
        new_leaders = [
            shard
            for shard, replica in node.replicas.items()
            if replica.is_leader and replica.raft.commit < replica.raft.term_start_index
        ]
        response = await on_hold(request)
        if shards := [shard for shard in response.shards if shard in new_leaders]:
            world.violate(
                "a backup is taken from a leader that has committed in its term", f"{sim.name}: {shards}"
            )
        return response

    async def release_and_check(request: backup_peer_pb2.ResumeCommitsRequest) -> Any:
        released_at = node.loop.time()
        before = {shard: replica.raft.configuration for shard, replica in node.replicas.items()}
        response = await on_release(request)
        for shard in sorted(response.applied):
            raft = node.replicas[shard].raft
            if raft.settings.leader_lease or raft.configuration != before[shard]:
                continue
            acked_at = {raft.me: released_at} | {
                peer: progress.acked_at for peer, progress in raft.progress.items()
            }
            if quorum_time(raft.configuration, acked_at) < released_at:
                world.violate("a majority confirms the leaders of a backup", f"{sim.name}, shard {shard}")
        return response

    for handlers in (participant.handlers, node.peer_handler._handlers):
        handlers[backup_peer_pb2.PauseCommitsRequest] = hold_and_check
        handlers[backup_peer_pb2.ResumeCommitsRequest] = release_and_check

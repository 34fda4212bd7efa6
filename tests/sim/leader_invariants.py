"""Invariants of leader leases and backups, and that every replica would accept its shard's leader.

A client would notice a violation only after a rare chain of events, so each check targets the first wrong
step. The checks change no state and draw no random numbers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvapi.v1 import backup_peer_pb2, election_pb2
from kvnode.codec.messages import ShardHeartbeat
from kvnode.protocol.raft import leader, validation
from kvnode.types import NodeName, Seconds, Shard, Term

from .quorums import quorum_time

if TYPE_CHECKING:
    from kvnode.node import Node
    from kvnode.shard.ready import Ready
    from kvnode.shard.replica import Replica

    from .machine import SimNode
    from .world import World

ROUNDING_S = 1e-6


class LeaderInvariants:
    """Checks the leader invariants during one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._heard_at: dict[tuple[Shard, Term, NodeName], Seconds] = {}
        """The true time at which each follower last received a heartbeat of a term."""
        self._transferred: set[tuple[Shard, Term]] = set()

    def watch_replica(self, sim: SimNode, replica: Replica) -> None:
        """Check the replica on each call of `ready`."""
        raft: Any = replica.raft
        on_heartbeat = raft.on_heartbeat
        ready = replica.ready

        def on_heartbeat_and_note(sender: NodeName, lead: ShardHeartbeat, now: Seconds) -> Any:
            self._heard_at[replica.shard, lead.term, sim.name] = self._world.loop.now
            return on_heartbeat(sender, lead, now)

        def ready_and_check(now: Seconds) -> Ready:
            if replica.is_leader and raft.settings.leader_lease:
                self._check_lease(sim, replica, now)
            self._check_accepts_leader(sim, replica)
            return ready(now)

        raft.on_heartbeat = on_heartbeat_and_note
        replica.ready = ready_and_check  # type: ignore[method-assign]

    def _check_lease(self, sim: SimNode, replica: Replica, now: Seconds) -> None:
        """Check the lease by which the leader would serve a strong read that arrived now."""
        raft = replica.raft
        if any(isinstance(send.message, election_pb2.TimeoutNowRequest) for send in raft.out_send):
            self._transferred.add((replica.shard, raft.term))
        if sim.group is None or not leader.holds_lease(raft, now):
            return
        where = f"{sim.name}, shard {replica.shard}, term {raft.term}"
        if (replica.shard, raft.term) in self._transferred:
            self._world.violate("a lease ends when a transfer's TimeoutNow is sent", where)
        for peer, progress in raft.progress.items():
            heard_at = self._heard_at.get((replica.shard, raft.term, peer), 0.0)
            counted_from = sim.group.true_time(progress.acked_at)
            if progress.acked_round and counted_from > heard_at + ROUNDING_S:
                message = (
                    f"{where}: counted from {counted_from:.6f} s, "
                    f"but {peer} last received a heartbeat at {heard_at:.6f} s"
                )
                self._world.violate("a lease begins no later than its followers' last heartbeat", message)

    def _check_accepts_leader(self, sim: SimNode, replica: Replica) -> None:
        """Check that the replica would not reject its leader's messages as invalid, however far it lags."""
        name, term = self._world.checker.leading.get(replica.shard, ("", 0))
        if term > replica.raft.term and (reason := validation.validate_leader(replica.raft, name, term)):
            self._world.violate(
                "a replica accepts the leader of a later term", f"{sim.name}, term {term}: {reason}"
            )

    def watch_backups(self, sim: SimNode, node: Node) -> None:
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
                self._world.violate(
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
                    self._world.violate(
                        "a majority confirms the leaders of a backup", f"{sim.name}, shard {shard}"
                    )
            return response

        for handlers in (participant.handlers, node.peer_handler._handlers):
            handlers[backup_peer_pb2.PauseCommitsRequest] = hold_and_check
            handlers[backup_peer_pb2.ResumeCommitsRequest] = release_and_check

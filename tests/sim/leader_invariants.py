"""Checks from inside what leaders promise about leases and backups, and that every replica would accept its leader.

A client sees these faults only after a rare chain of events, so each check looks at the first wrong step. The checks change
nothing and draw no random numbers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvapi.v1 import cuts_pb2, election_pb2, failure_detection_pb2
from kvnode.protocol.raft import leader, validation
from kvnode.types import NodeName, Seconds, Shard, Term

from .quorums import heard_by_majority

if TYPE_CHECKING:
    from kvnode.node import Node
    from kvnode.protocol.ready import Ready
    from kvnode.shard.replica import Replica

    from .machine import SimNode
    from .world import World

ROUNDING_S = 1e-6


class LeaderPromises:
    """The checks of one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._heard_at: dict[tuple[Shard, Term, NodeName], Seconds] = {}
        """The true time at which each follower last received a heartbeat of a term."""
        self._handed_over: set[tuple[Shard, Term]] = set()

    def watch_replica(self, sim: SimNode, replica: Replica) -> None:
        """Check the replica after each of its turns."""
        raft: Any = replica.raft
        on_lead = raft.on_lead
        ready = replica.ready

        def on_lead_and_note(sender: NodeName, lead: failure_detection_pb2.ShardLead, now: Seconds) -> Any:
            self._heard_at[replica.shard, lead.term, sim.name] = self._world.loop.now
            return on_lead(sender, lead, now)

        def ready_and_check(now: Seconds) -> Ready:
            if replica.is_leader and raft.settings.leader_lease:
                self._check_lease(sim, replica, now)
            self._check_accepts_leader(sim, replica)
            return ready(now)

        raft.on_lead = on_lead_and_note
        replica.ready = ready_and_check  # type: ignore[method-assign]

    def _check_lease(self, sim: SimNode, replica: Replica, now: Seconds) -> None:
        """Check the lease by which the leader would serve a strong read that arrived now."""
        raft = replica.raft
        if any(isinstance(send.message, election_pb2.TimeoutNowRequest) for send in raft.out_send):
            self._handed_over.add((replica.shard, raft.term))
        if sim.group is None or not leader.holds_lease(raft, now):
            return
        where = f"{sim.name}, shard {replica.shard}, term {raft.term}"
        if (replica.shard, raft.term) in self._handed_over:
            self._world.violate("a lease ends when a transfer's TimeoutNow is sent", where)
        for peer, progress in raft.progress.items():
            heard_at = self._heard_at.get((replica.shard, raft.term, peer), 0.0)
            counted_from = sim.group.true_time(progress.acked_at)
            if progress.acked_round and counted_from > heard_at + ROUNDING_S:
                message = f"{where}: counted from {counted_from:.6f} s, but {peer} last heard it at {heard_at:.6f} s"
                self._world.violate("a lease begins no later than its followers' promise", message)

    def _check_accepts_leader(self, sim: SimNode, replica: Replica) -> None:
        """Check that the replica would not reject a message of its shard's leader as invalid, however far behind it is."""
        name, term = self._world.witness.leading.get(replica.shard, ("", 0))
        if term > replica.raft.term and (why := validation.validate_leader(replica.raft, name, term)):
            self._world.violate(
                "a replica accepts the leader of a later term", f"{sim.name}, term {term}: {why}"
            )

    def watch_backups(self, sim: SimNode, node: Node) -> None:
        """Check the node's answers to the two rounds of a backup (invariant 26)."""
        cuts = node.serving.backup_participant
        on_hold = cuts.handlers[cuts_pb2.HoldRequest]
        on_release = cuts.handlers[cuts_pb2.ReleaseRequest]

        async def hold_and_check(request: cuts_pb2.HoldRequest) -> Any:
            new_leaders = [
                shard
                for shard, one in node.replicas.items()
                if one.is_leader and one.raft.commit < one.raft.term_start_index
            ]
            response = await on_hold(request)
            if shards := [shard for shard in response.shards if shard in new_leaders]:
                self._world.violate(
                    "a backup is taken from a leader that has committed in its term", f"{sim.name}: {shards}"
                )
            return response

        async def release_and_check(request: cuts_pb2.ReleaseRequest) -> Any:
            released_at = node.loop.time()
            before = {shard: replica.raft.configuration for shard, replica in node.replicas.items()}
            response = await on_release(request)
            for shard in sorted(response.applied):
                raft = node.replicas[shard].raft
                if raft.settings.leader_lease or raft.configuration != before[shard]:
                    continue
                moments = {raft.me: released_at} | {
                    peer: progress.acked_at for peer, progress in raft.progress.items()
                }
                if heard_by_majority(raft.configuration, moments) < released_at:
                    self._world.violate(
                        "a majority confirms the leaders of a backup", f"{sim.name}, shard {shard}"
                    )
            return response

        for handlers in (cuts.handlers, node.peer_handler._handlers):
            handlers[cuts_pb2.HoldRequest] = hold_and_check
            handlers[cuts_pb2.ReleaseRequest] = release_and_check

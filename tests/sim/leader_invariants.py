"""Invariants of leader leases, and that every replica would accept its shard's leader.

A client would notice a violation only after a rare chain of events, so each check targets the first wrong
step. The checks change no state and draw no random numbers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvapi.v1 import election_pb2
from kvnode.codec.messages import ShardHeartbeat
from kvnode.protocol.raft import leader, validation
from kvnode.types import NodeName, Seconds, Shard, Term

if TYPE_CHECKING:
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
            self._heard_at[replica.shard, lead.term, sim.name] = self._world.loop.scheduler.now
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

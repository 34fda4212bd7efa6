"""Invariants of a replica's votes, its failed proposals and its watch event buffer.

A client would notice a violation only after a rare chain of events, so each check targets the first wrong
step. The checks change no state and draw no random numbers.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from kvapi.v1 import election_pb2
from kvnode.codec.messages import ShardHeartbeat
from kvnode.errors import NoLeader
from kvnode.types import Entry, Index, NodeName, Seconds, Shard, Term

if TYPE_CHECKING:
    from kvnode.shard.proposals import PendingProposal
    from kvnode.shard.ready import Ready
    from kvnode.shard.replica import Replica

    from .machine import SimNode
    from .world import World

EntryId = tuple[Shard, Index, Term]


class ReplicaInvariants:
    """Checks the replica invariants during one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._is_applied: dict[EntryId, bool] = {}
        """True for an entry that a replica has applied, False for one that its proposer reported as failed.
        """

    def watch_replica(self, sim: SimNode, replica: Replica) -> None:
        """Install the checks in a replica."""
        where = f"{sim.name}, shard {replica.shard}"
        self._watch_votes(where, replica.raft)
        self._watch_proposals(where, replica)
        self._watch_history(where, replica.machine.events)

    def _watch_votes(self, where: str, raft: Any) -> None:
        """Check the votes in new elections.

        A wrong grant breaks a lease, and a wrong refusal blocks elections.
        """
        on_heartbeat = raft.on_heartbeat
        on_request_vote = raft.on_request_vote
        promised_until = -math.inf

        def on_heartbeat_and_note(sender: NodeName, lead: ShardHeartbeat, now: Seconds) -> Any:
            nonlocal promised_until
            follows = on_heartbeat(sender, lead, now)
            if follows and not lead.without_lease:
                promised_until = now + raft.settings.election_timeout_min
            return follows

        def on_request_vote_and_check(
            request: election_pb2.RequestVoteRequest, token: object, now: Seconds
        ) -> None:
            is_new_election = not request.pre_vote and request.term > raft.term
            own_log = max((raft.log.last_term, raft.log.last_index), raft.floor)
            is_eligible = (
                request.last_log_term,
                request.last_log_index,
            ) >= own_log and not raft.has_live_leader(now)
            on_request_vote(request, token, now)
            if not is_new_election:
                return
            message = f"{where}: candidate {request.message.from_node}, term {request.term}"
            if raft.vote != request.message.from_node or raft.term != request.term:
                if is_eligible:
                    self._world.violate(
                        "a replica without a leader votes for the first eligible candidate", message
                    )
            elif now < promised_until and not request.leadership_transfer:
                self._world.violate("no vote while a leader's lease relies on the voter", message)

        raft.on_heartbeat = on_heartbeat_and_note
        raft.on_request_vote = on_request_vote_and_check

    def _watch_proposals(self, where: str, replica: Any) -> None:
        """Check that no replica applies a proposal that failed with `NoLeader`, which is a definite error."""
        add = replica.proposals.add
        apply = replica.machine.apply
        ready = replica.ready
        proposed: dict[object, EntryId] = {}

        def settle(entry: EntryId, is_applied: bool) -> None:
            if self._is_applied.setdefault(entry, is_applied) != is_applied:
                message = f"{where}: entry {entry[1]} of term {entry[2]}"
                self._world.violate("a proposal that failed definitely is never applied", message)

        def add_and_note(index: Index, proposal: PendingProposal) -> None:
            if proposal.token is not None:
                proposed[proposal.token] = (replica.shard, index, proposal.term)
            add(index, proposal)

        def apply_and_check(entry: Entry) -> Any:
            settle((replica.shard, entry.index, entry.term), True)
            return apply(entry)

        def ready_and_check(now: Seconds) -> Ready:
            due: Ready = ready(now)
            for reply in due.replies:
                entry = proposed.pop(reply.token, None)
                if entry is not None and isinstance(reply.result, NoLeader):
                    settle(entry, False)
            return due

        replica.proposals.add = add_and_note
        replica.machine.apply = apply_and_check
        replica.ready = ready_and_check

    def _watch_history(self, where: str, events: Any) -> None:
        """Check that a watch cannot resume from before an evicted event (invariant 17)."""
        forget = events.evict

        def forget_and_check(size_bytes: int, up_to: Index) -> Any:
            before = list(events.positions)
            freed = forget(size_bytes, up_to)
            dropped = before[: len(before) - len(events.positions)]
            if dropped and events.reaches(dropped[-1] - 1):
                self._world.violate(
                    "a watch resumes only where the history is complete", f"{where}: floor {events.floor}"
                )
            return freed

        events.evict = forget_and_check

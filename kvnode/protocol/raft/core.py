"""The Raft state of one shard: term, vote, log, commit index and role, and the dispatch of events.

The core does not apply entries, do I/O or read a clock. Every event carries `now`, and randomness comes from
the injected generator. The modules `follower`, `candidate` and `leader` hold the behaviour of each role.

Invariants, numbered as in docs/guarantees.md:

- 1: A response that depends on the term, the vote or entries is sent only after they are durable.
- 2: An entry is committed only when it is durable on a majority, and only through an entry of the leader's
  own term. It is applied only when it is also durable on this node.
- 3: A strong read is released only after an entry of this term is committed and a majority has acknowledged a
  heartbeat round that started after the read arrived.
- 4: A leader that no majority responds to steps down. A replica starts an election only after winning a
  pre-vote, or when the leader transfers leadership to it.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvapi.v1 import election_pb2
from kvnode.codec.messages import ShardAck, ShardAppend, ShardAppendResult, ShardHeartbeat
from kvnode.invariant import InvariantViolated, invariant
from kvnode.protocol.raft import candidate, follower, leader, leader_history
from kvnode.protocol.raft.configuration import Configuration, Configurations
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.raft.messages import OutgoingRequest, OutgoingResponse
from kvnode.protocol.raft.progress import Mode, Progress
from kvnode.protocol.raft.role import Role
from kvnode.types import Entry, HardState, Index, NodeName, Seconds, Shard, Term

CAMPAIGNS_SKIPPED_MAX: Final = 4
"""The election timeouts that a replica skips before each campaign while a majority cannot call it.

It campaigns eventually, because the others may be unable to lead for reasons it cannot see, such as full
disks.
"""


@dataclass(frozen=True, slots=True)
class RaftSettings:
    """Raft's tuning parameters. Durations are in seconds, and docs/protocols/election.md explains them."""

    election_timeout_min: Seconds = 0.8
    """The earliest time to campaign. A voter that heard its leader this recently rejects other candidates."""
    election_timeout_max: Seconds = 1.6
    """The latest time to campaign. A leader steps down after this long without responses from a majority."""
    campaign_step: Seconds = 0.12
    """The delay between the campaigns of successive replicas after the leader's node is declared FAILED."""
    probe_retry: Seconds = 0.5
    """The time after which an unanswered probe is sent again."""
    rebalance_after: Seconds = 5.0
    """The time for which the preferred leader must be healthy to get leadership back. 0 disables this."""
    leader_lease: bool = False
    clock_drift_max: float = 0.01
    append_size_bytes_max: int = 1024 * 1024
    append_ahead_entries_max: int = 4096
    """The maximum number of unacknowledged entries in flight to one follower."""
    reads_wal: bool = False
    """True if a leader asks its driver for compacted entries before it resorts to a snapshot."""

    @property
    def transfer_within(self) -> Seconds:
        """The time that a transfer's target has to catch up. Proposals wait during this time."""
        return self.election_timeout_min / 4


class Raft:
    """The Raft state machine of one replica.

    Call the `on_*` methods, then drain the `out_*` lists, `hard_state_due()` and `entries_due()`.
    """

    def __init__(
        self,
        shard: Shard,
        me: NodeName,
        configuration: Configuration,
        log: RaftLog,
        hard_state: HardState,
        settings: RaftSettings,
        rng: random.Random,
        term_start: Callable[[], bytes],
        now: Seconds,
        applied: Index = 0,
        floor: tuple[Term, Index] = (0, 0),
    ) -> None:
        """Create a follower from its recovered state.

        Args:
            configuration: The configuration in effect at index `applied`. The log may hold later ones.
            term_start: Returns the data of a new leader's first entry.
            floor: The last term and index of an earlier replica of this shard that was removed from this
                node. The replica votes as if it still had that log.
        """
        self.shard = shard
        self.me = me
        self.log = log
        self.floor = floor
        self.configurations = Configurations(applied, configuration, log.slice(log.first_index, 1 << 62))
        self.configuration = self.configurations.last
        """The configuration in effect, which is the last one in the log."""
        self.voters = self.configuration.electorate
        """All voters, including the outgoing ones of a joint configuration."""
        self.sides = self.configuration.sides
        """The groups of voters that each need their own majority."""
        self.settings = settings
        self.rng = rng
        self.term_start = term_start
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.commit: Index = max(log.offset, min(hard_state.commit, log.last_index))
        self.role = Role.FOLLOWER
        self.leader: NodeName = ""
        # A restarted voter does not know when it last heard a leader. It assumes just now, which honours any
        # leader lease that relies on it.
        self.leader_heard_at: Seconds = now if hard_state.term else float("-inf")
        self.leader_node_failed = False
        self.term_without_lease: Term | None = None
        """The latest term whose leader has announced that it uses no leader lease."""
        self.last_leader = leader_history.LastLeader(now)
        self.commits_paused = False
        """While this is set, the leader does not advance the commit index."""
        self.is_frozen = False
        """True during the handover of a split. Appointed leaders may then replace this group at any time."""
        self.disk_stalled = False
        self._stepped_down_for_disk = False
        """True from a step-down because of a stall until another leader is known."""
        self.disk_full = False
        self.leaving = False
        self.is_unreachable = False
        """True if a majority of the voters cannot call this node and one of them could lead."""
        self.is_avoided = False
        """True if this node is degraded or cordoned. It lets the other voters campaign first."""
        self._campaigns_skipped = 0
        self.votes: dict[NodeName, bool] = {}
        self.progress: dict[NodeName, Progress] = {}
        self.reads: list[leader.PendingRead] = []
        self.term_start_index: Index = 0
        self.transfer: leader.Transfer | None = None
        self.timeout_now_sent = False
        """True once this leader has sent TimeoutNow in its current term."""
        self.preferred: NodeName = ""
        self.preferred_healthy_since: Seconds | None = None
        self.campaigns = 0
        """The number of elections started since startup."""
        self.wins = 0
        """The number of elections won since startup."""
        self.commit_broadcast_at: Seconds | None = None
        self._needed_after: Index = 0
        self.out_send: list[OutgoingRequest] = []
        self.out_answers: list[OutgoingResponse] = []
        self.out_reads: list[leader.ReadReady] = []
        self.out_snapshot_to: list[NodeName] = []
        self.out_window_for: list[NodeName] = []
        self.out_leaderships: list[leader_history.Leadership] = []
        self.append_wanted: dict[NodeName, None] = {}
        self.round_wanted = False
        self._durable_term = self.term
        self._hard_state_saved = HardState(self.term, self.vote, 0)
        self._entries_saved: Index = log.last_index
        self.deadline: Seconds = 0.0
        self.reset_election_deadline(now)

    # ---- persistence ---------------------------------------------------------------------------------------

    def hard_state_due(self) -> HardState | None:
        """Return the hard state if the term or the vote has changed since the last call."""
        if self.term == self._hard_state_saved.term and self.vote == self._hard_state_saved.vote:
            return None
        # A restart applies the entries up to this index, so it covers only durable ones (invariant 2).
        self._hard_state_saved = HardState(self.term, self.vote, self.applicable)
        return self._hard_state_saved

    def entries_due(self) -> list[Entry]:
        """Return the entries that have not yet been returned for writing."""
        if self._entries_saved >= self.log.last_index:
            return []
        due = self.log.slice(self._entries_saved + 1, 1 << 62)
        self._entries_saved = self.log.last_index
        return due

    def on_durable(self, index: Index, term: Term, hard_term: Term, now: Seconds) -> None:
        """Record that the entries up to (index, term) and the hard state of `hard_term` are durable."""
        self._durable_term = max(self._durable_term, hard_term)
        if index:
            self.log.on_durable(index, term)
            if self.role is Role.LEADER:
                leader.maybe_commit(self, now)
        if self.role is Role.CANDIDATE:
            # The candidate's own vote counts only once it is durable (invariant 1).
            candidate.maybe_win(self, now)

    @property
    def applicable(self) -> Index:
        """The highest index that may be applied: committed, and durable on this node (invariant 2)."""
        return min(self.commit, self.log.stable)

    @property
    def needed_after(self) -> Index:
        """The index after which some replica may still need entries. Safety does not depend on it.

        A follower has it from the leader's heartbeats. As a new leader, it assumes that index for the
        replicas that have not responded yet.
        """
        if self.role is not Role.LEADER:
            return self._needed_after
        lowest = self.applicable
        for progress in self.progress.values():
            lowest = min(lowest, progress.snapshot_index or progress.match or self._needed_after)
        self._needed_after = lowest
        return lowest

    def lag(self, peer: NodeName) -> int:
        """Return the number of entries that a follower lacks, for reports. Safety must rely on `match`.

        A new leader has no match for a voter until that voter accepts an append. It counts from the index
        that its predecessor knew for the slowest replica, or from a lower one that a rejection has revealed.
        Counting from the probe alone would report no lag for a voter that is down.
        """
        progress = self.progress[peer]
        index = progress.match
        if not index and peer in self.voters:
            index = min(self._needed_after, progress.next - 1)
        return self.log.last_index - index

    def replicates(self, peer: NodeName) -> bool:
        """Return True if the peer's log is known to match this leader's, so that appends can be pipelined."""
        progress = self.progress.get(peer)
        return progress is not None and progress.mode is Mode.REPLICATE

    @property
    def term_durable(self) -> bool:
        """True if the current term is durable."""
        return self._durable_term >= self.term

    # ---- roles ---------------------------------------------------------------------------------------------

    def become_follower(self, term: Term, leader_name: NodeName, now: Seconds) -> None:
        """Become a follower in `term`. The vote is cleared only if the term increases."""
        invariant(term >= self.term, f"shard {self.shard}: the term decreases from {self.term} to {term}")
        was_leader = self.role is Role.LEADER
        if term > self.term:
            self.term = term
            self.vote = ""
        if leader_name != self.leader:
            leader_history.on_leader_forgotten(self)
            self.leader_node_failed = False
        self.role = Role.FOLLOWER
        self.leader = leader_name
        self.votes.clear()
        if was_leader:
            leader_history.on_deposed(self, leader.quorum_heard_at(self, now))
            leader.on_deposed(self)
        self.reset_election_deadline(now)

    def step_down(self, now: Seconds) -> None:
        """Stop leading without changing the term, which ends pending reads and any transfer."""
        self.become_follower(self.term, "", now)

    def reset_election_deadline(self, now: Seconds) -> None:
        """Draw a randomized election timeout (section 3.4).

        The preferred leader draws from the first quarter.
        """
        settings = self.settings
        spread = settings.election_timeout_max - settings.election_timeout_min
        if self.voters and self.voters[0] == self.me:
            spread /= 4
        # A candidate votes for itself, so it must not campaign before its own stickiness ends
        # (`has_live_leader`).
        self.deadline = (
            now + settings.election_timeout_min * (1 + settings.clock_drift_max) + self.rng.random() * spread
        )

    def schedule_first_campaign(self, now: Seconds) -> None:
        """Set the time of a new shard's first campaign. Call this once, before running.

        The only voter campaigns at once. In term 0 there has been no leader, so no leader lease relies on its
        stickiness. With several voters, the others give the preferred leader time to win.

        The bootstrapping node starts its timers up to a second before the other nodes, and would otherwise
        win most shards. Two election timeouts cover that delay and one failed attempt. Safety does not depend
        on this, because a timer may always be late.
        """
        if self.term > 0 or not self.voters:
            return
        if self.voters[0] != self.me:
            self.deadline += 2 * self.settings.election_timeout_max
        elif len(self.voters) == 1:
            self.deadline = now

    def has_live_leader(self, now: Seconds) -> bool:
        """Return True if this replica leads, or heard its leader so recently that it rejects other
        candidates.
        """
        if self.role is Role.LEADER:
            return True
        return now < self.sticky_until(is_released=self.is_released)

    @property
    def is_released(self) -> bool:
        """True if stickiness may end early, because the leader's node is FAILED and no leader lease relies on
        it.
        """
        return self.leader_node_failed and self.term_without_lease == self.term

    def sticky_until(self, *, is_released: bool) -> Seconds:
        """Return the time at which leader stickiness ends.

        A released voter still waits half of the period, so that the other voters can notice the failure too.
        """
        stickiness = self.settings.election_timeout_min * (1 + self.settings.clock_drift_max)
        return self.leader_heard_at + (stickiness / 2 if is_released else stickiness)

    # ---- events --------------------------------------------------------------------------------------------

    def on_time(self, now: Seconds) -> None:
        """Run the timers that are due. It is safe to call this before `deadline`."""
        if self.role is Role.LEADER:
            leader.on_time(self, now)
        elif now >= self.deadline:
            if not self.may_campaign:
                self.reset_election_deadline(now)
            elif self._campaigns_skipped < self._campaigns_to_skip:
                self._campaigns_skipped += 1
                self.reset_election_deadline(now)
            else:
                self._campaigns_skipped = 0
                self._stepped_down_for_disk = False
                candidate.become_pre_candidate(self, now)
                if now < (usual := self.sticky_until(is_released=False)) and self.role is Role.PRE_CANDIDATE:
                    # Try again at the usual time, in case the other voters are not released.
                    follower.campaign_early(self, self.last_leader.name, usual)

    @property
    def _campaigns_to_skip(self) -> int:
        return (
            CAMPAIGNS_SKIPPED_MAX
            if self.is_unreachable
            else int(self.is_avoided or self._stepped_down_for_disk)
        )

    @property
    def may_campaign(self) -> bool:
        """True if this replica can vote for itself, its disk accepts writes, and its node is not stopping."""
        has_own_vote = self.me in self.voters and (self.log.last_term, self.log.last_index) >= self.floor
        return has_own_vote and not (self.disk_stalled or self.disk_full or self.leaving)

    def on_leaving(self, now: Seconds) -> None:
        """Stop campaigning because the node is shutting down. The replica still leads, follows and votes.

        Otherwise it could win back a leadership that it has just transferred, or accept one from a leader
        that does not know of the shutdown. The shard would then have no leader for an election timeout after
        the exit.
        """
        self.leaving = True
        if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            self.become_follower(self.term, "", now)

    def on_disk_full(self, full: bool) -> None:
        """Record whether the disk is full.

        A leader stays leader, because reads need no disk space. The node transfers leadership to a follower
        that has space.
        """
        self.disk_full = full

    def on_disk_stalled(self, stalled: bool, now: Seconds) -> None:
        """Record whether disk writes are stalled. A leader with a stalled disk steps down (invariant 6).

        It asks a follower to campaign at once. It also lets the others campaign first, because a very slow
        disk looks well between two writes.
        """
        self.disk_stalled = stalled
        if stalled and self.role is Role.LEADER:
            self._stepped_down_for_disk = leader.name_successor(self)
            self.step_down(now)

    def on_node_failed(self, node: NodeName, now: Seconds) -> None:
        """Campaign early if the leader's node is declared FAILED.

        This may also shorten stickiness (`is_released`).
        """
        if node == self.leader and self.role is Role.FOLLOWER:
            self.leader_node_failed = True
            follower.campaign_early(self, node, max(now, self.sticky_until(is_released=self.is_released)))
        leader_history.on_node_failed(self, node)

    def on_request_vote(self, request: election_pb2.RequestVoteRequest, token: object, now: Seconds) -> None:
        """Handle a vote or pre-vote request."""
        candidate.on_request_vote(self, request, token, now)

    def on_vote(self, voter: NodeName, answer: election_pb2.RequestVoteResponse, now: Seconds) -> None:
        """Handle a vote or pre-vote response."""
        if answer.term > self.term and not (answer.pre_vote and answer.granted):
            self.become_follower(answer.term, "", now)
            return
        candidate.on_vote(self, voter, answer, now)

    def on_timeout_now(self, request: election_pb2.TimeoutNowRequest, now: Seconds) -> bool:
        """Handle a leadership transfer to this replica (section 3.10). Return True if it campaigns."""
        campaigns = request.term == self.term and self.role is Role.FOLLOWER and self.may_campaign
        if campaigns:
            candidate.become_candidate(self, now, transfer=True)
        return campaigns

    def on_append(self, sender: NodeName, append: ShardAppend, token: object, now: Seconds) -> None:
        """Handle an AppendEntries request."""
        if append.term < self.term:
            # Omit the index, because this rejection says nothing about the logs. By the time it arrives, its
            # receiver may be leader again in the very term that it carries.
            self.out_answers.append(
                OutgoingResponse(token, ShardAppendResult(shard=self.shard, term=self.term))
            )
            return
        self._follow(sender, append.term, now)
        follower.on_append(self, append, token)

    def on_append_result(self, sender: NodeName, result: ShardAppendResult, now: Seconds) -> None:
        """Handle an AppendEntries response."""
        if result.term > self.term:
            self.become_follower(result.term, "", now)
        elif self.role is Role.LEADER and result.term == self.term and sender in self.progress:
            leader.on_append_result(self, sender, result, now)

    def on_heartbeat(self, sender: NodeName, lead: ShardHeartbeat, now: Seconds) -> bool:
        """Handle a leader's heartbeat.

        Return True if this replica follows that leader and the term is durable.
        """
        if lead.term < self.term:
            return False
        self._follow(sender, lead.term, now)
        self.term_without_lease = lead.term if lead.without_lease else None
        self._needed_after = lead.needed_after
        follower.on_commit(self, min(lead.commit, lead.match))
        return self.term_durable

    def on_heartbeat_ack(
        self,
        sender: NodeName,
        ack: ShardAck,
        round_: int,
        sent_at: Seconds,
        now: Seconds,
    ) -> None:
        """Handle a follower's response to the heartbeat that was sent at `sent_at`."""
        if ack.term > self.term:
            self.become_follower(ack.term, "", now)
        elif self.role is Role.LEADER and ack.accepted and ack.term == self.term and sender in self.progress:
            leader.on_heartbeat_ack(self, sender, round_, sent_at, now)
            if ack.has_lost_log:
                leader.on_log_discarded(self, sender)

    def on_snapshot_installed(self, index: Index, term: Term, configuration: Configuration) -> None:
        """Reset the log to a durably installed snapshot that ends at (index, term) with `configuration`."""
        self.log.reset(index, term)
        self.configurations = Configurations(
            index, configuration, self.log.slice(self.log.first_index, 1 << 62)
        )
        self._on_configured()
        self.commit = max(self.commit, index)
        self._entries_saved = min(max(self._entries_saved, index), self.log.last_index)

    def on_snapshot_offered(self, sender: NodeName, term: Term, now: Seconds) -> bool:
        """Return True if a snapshot from `sender` should be accepted, and follow `sender` if so."""
        if term < self.term:
            return False
        self._follow(sender, term, now)
        return True

    def truncate(self, first_removed: Index) -> None:
        """Remove the entries from `first_removed` on, which conflict with the leader's.

        None may be committed.
        """
        invariant(
            first_removed > self.commit,
            f"shard {self.shard}: cannot truncate at entry {first_removed}, which is committed "
            f"(the commit index is {self.commit})",
        )
        self.log.truncate(first_removed)
        self._entries_saved = min(self._entries_saved, self.log.last_index)
        if self.configurations.on_truncated(first_removed):
            self._on_configured()

    def append(self, entries: list[Entry]) -> None:
        """Append entries. A configuration among them takes effect before it commits (section 4.1)."""
        self.log.append(entries)
        if self.configurations.on_appended(entries):
            self._on_configured()

    def _on_configured(self) -> None:
        self.configuration = self.configurations.last
        self.voters = self.configuration.electorate
        self.sides = self.configuration.sides

    def _follow(self, sender: NodeName, term: Term, now: Seconds) -> None:
        if term == self.term and (self.role is Role.LEADER or self.leader not in ("", sender)):
            raise InvariantViolated(
                f"shard {self.shard}: {sender} and {self.leader} both lead in term {term}"
            )
        if term > self.term or self.role is not Role.FOLLOWER or self.leader != sender:
            self.become_follower(term, sender, now)
            leader_history.on_followed(self, now)
        else:
            self.leader_node_failed = False
            self.reset_election_deadline(now)
        self._campaigns_skipped = 0
        self._stepped_down_for_disk = False
        self.leader_heard_at = now

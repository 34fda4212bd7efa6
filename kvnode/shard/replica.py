"""One shard's replica on one node: combines Raft, the pending eventual writes and the state machine.

The replica tracks which local request waits for which log index, and determines each request's outcome. It
does no I/O and never blocks. `Ready` lists what the driver must do for it. Data flows in one direction:
proposal -> Raft -> WAL (written by the driver) -> state machine -> reply.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, Protocol

from kvapi.v1 import replication_pb2
from kvnode import limits, rules
from kvnode.codec.messages import (
    CollectCommand,
    Command,
    KeyspaceCollectCommand,
    KeyspaceDeletion,
    KeyspaceStepCommand,
    SequenceCommand,
    ShardAppend,
    ShardAppendResult,
    ShardHeartbeat,
)
from kvnode.errors import CorruptRow, KvnodeError, NoLeader, OutcomeUnknown
from kvnode.invariant import InvariantViolated, invariant
from kvnode.protocol.eventual.pending import UNLIMITED, PendingWrites
from kvnode.protocol.eventual.seen import NOTHING_SEEN, Seen, including, union
from kvnode.protocol.eventual.watermarks import EVERYTHING
from kvnode.protocol.eventual.write import NO_TTL, Ttl, Write
from kvnode.protocol.lease_clock import LeaseClock, LeaseTimeEstimate
from kvnode.protocol.raft import leader, leader_history
from kvnode.protocol.raft.configuration import ENTRY_CONFIGURATION, Configuration
from kvnode.protocol.raft.core import Raft, RaftSettings
from kvnode.protocol.raft.decoded import DecodedCommands
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.raft.messages import OutgoingResponse
from kvnode.protocol.raft.role import Role
from kvnode.protocol.waiter import Waiter
from kvnode.shard import gc
from kvnode.shard.apply_result import ApplyResult, Retired, Sequenced
from kvnode.shard.budget import Budget, WorkMeter, write_cost
from kvnode.shard.event_buffer import EventBuffer
from kvnode.shard.failed_entry import MarkEntry, describe_failure
from kvnode.shard.pending_rows import FlushRow, PendingWriteRows
from kvnode.shard.placement import Table
from kvnode.shard.proposals import PendingProposal, Proposals
from kvnode.shard.ready import DurablePosition, Ready, Reply
from kvnode.shard.row_layout import DATA
from kvnode.shard.sequencer import Sequencer
from kvnode.shard.space_budget import ENTRY_OVERHEAD_BYTES, SpaceBudget
from kvnode.shard.staleness import StalenessTracker
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Change, Entry, HardState, Hlc, Index, NodeName, Origin, Seconds, Shard, Term

UNKNOWN_AFTER: Final[Seconds] = 2.0
"""The time after which a deposed leader reports the outcome of its pending proposals as unknown."""
QUORUM_AGE_UNKNOWN: Final = (1 << 64) - 1
"""The `ShardHeartbeat.quorum_age_ms` of a leader that has not yet committed an entry of its term.

Such a leader's commit index may be behind its predecessor's, so it gives no bound on staleness.
"""
_NOTHING: Final = ()


class Lookahead(Protocol):
    """Loads the rows of a replica's entries into the page cache. `runtime.prefetch` implements it."""

    @property
    def is_waiting(self) -> bool:
        """True while rows are being loaded. The replica is woken afterwards."""

    def advance(self) -> Index:
        """Start loading for the next entries. Return the last index that needs no more disk reads."""

    def is_cached(self, key: bytes) -> bool:
        """Return True if the row with this key can be read without waiting for the disk."""


class Replica:
    """A shard's replica. The driver calls `propose`, `read` and the `on_*` methods, then `ready`."""

    def __init__(
        self,
        shard: Shard,
        me: Origin,
        voters: Sequence[NodeName],
        table: Table,
        log: RaftLog,
        hard_state: HardState,
        settings: RaftSettings,
        handoff_after: Seconds,
        gather_for: Seconds,
        rng: random.Random,
        clock: Callable[[], Hlc],
        now: Seconds,
        on_configured: Callable[[Replica], None],
        floor: tuple[Term, Index] = (0, 0),
        meter: WorkMeter | None = None,
        monotonic: Callable[[], Seconds] = float,
        decoded: DecodedCommands | None = None,
    ) -> None:
        """Create a replica from its recovered state.

        Args:
            voters: The shard's voters, unless its log or its table holds a configuration.
            handoff_after: Seconds after which other nodes' pending writes are forwarded to the peers.
            gather_for: Seconds for which the leader batches eventual writes into one entry.
            on_configured: Called with the replica when its configuration changes.
            floor: The end of the log of an earlier replica of this shard on this node, as in `Raft`.
            meter: The node's total, to which the replica adds its work.
            monotonic: The clock of `now`. Reads use it to hide expired keys, and no entry depends on it.
            decoded: The node's cache of validated commands.
        """
        self.shard = shard
        self.me = me
        self.clock = clock
        self.machine = StateMachine(table, meter, decoded)
        # Flushed entries are committed, even if the last hard state has a lower commit index.
        hard_state = hard_state._replace(commit=max(hard_state.commit, self.machine.applied))
        if hard_state.term < self.machine.applied_term:  # A split has created the shard in that term.
            hard_state = HardState(self.machine.applied_term, "", hard_state.commit)
        self._first_voters = tuple(voters)
        self.raft = Raft(
            shard,
            me.node,
            self._configuration(),
            log,
            hard_state,
            settings,
            rng,
            self._term_start,
            now,
            applied=self.machine.applied,
            floor=floor,
        )
        self.pending_writes = PendingWrites(
            shard, me, limits.PENDING_EVENTUAL_PER_SHARD_MAX, handoff_after, settings.clock_drift_max
        )
        self._known_commit = gc.announced_in(log, self.applied)
        """An index that is known to be committed, although this replica may lack its entry."""
        self.awaits_leader_until: Seconds = now + settings.election_timeout_min if hard_state.term else 0.0
        """After a restart, eventual writes wait this long for a leader's commit index. It is 0 afterwards.

        They would otherwise count as older than everything that happened while the node was down.
        """
        self.monotonic = monotonic
        self.lease_time_estimate = LeaseTimeEstimate(
            self.applied, self.machine.expiry.lease_time_ms, now, settings.clock_drift_max
        )
        self.flushed: Index = self.machine.applied
        self.proposals = Proposals()
        self._on_configured = on_configured
        self._configured = self.raft.configuration
        self.installing = False
        """True while a snapshot is being installed. The log must not change during that time."""
        self.awaits_repair = False
        """True after the replica has requested a snapshot for repair. It applies nothing until then."""
        self._deposed_at: Seconds | None = None
        self._sequencer = Sequencer(self.pending_writes, self.machine, gather_for, self._work_of)
        self._has_new_pending = False
        self._replies: list[Reply] = []
        self._accepted: list[Reply] = []
        self._eventual_due: list[Write] = []
        self.waiters = ShardWaiters(self.applied)
        self.staleness_tracker = StalenessTracker()
        self.lease_clock = LeaseClock()
        self._led_term: Term = 0
        self._history_collected_at: Index = 0
        self._deletions_continued_at: Index = 0
        self._shrunk_at: Index = 0
        self._all_applied: tuple[Term, Seconds] = (0, 0.0)
        """The term and time at which this replica, as leader, had last applied every committed entry."""
        self._pending_rows = PendingWriteRows()
        self._mark: MarkEntry | None = None
        self._marked_up_to: Index = 0
        self.space_budget: SpaceBudget | None = None
        """Limits the entries and eventual writes that the replica accepts and sequences. None means no limit.
        """
        self.space_allowance = 0
        """The `Command.space_allowance` for an entry that is proposed now."""
        self.may_apply = True
        """False if `ready` must leave committed entries for a later call."""
        self.may_sequence = True
        """False if `ready` must leave pending eventual writes for a later call."""
        self.lookahead: Lookahead | None = None
        """None means that all rows are cached."""

    def _term_start(self) -> bytes:
        command = replication_pb2.Command(hlc=self.clock())
        command.term_start.SetInParent()
        return command.SerializeToString()

    def _configuration(self) -> Configuration:
        """Return the shard's configuration as of the applied index."""
        known = self.machine.placement.configuration
        return Configuration(self._first_voters) if known is None else Configuration.of(known)

    # ---- status --------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """True if this replica believes that it is the leader."""
        return self.raft.role is Role.LEADER

    @property
    def takes_proposals(self) -> bool:
        """True if this replica is the leader, and neither a transfer nor a split's handover holds it."""
        return self.takes_maps and not self.raft.is_frozen

    @property
    def takes_maps(self) -> bool:
        """True if this replica may propose a cluster map, which changes no data."""
        return self.is_leader and self.raft.transfer is None

    @property
    def is_damaged(self) -> bool:
        """True if the replica applies no entries until a snapshot has repaired it."""
        return self.awaits_repair or self.machine.rows.corruption is not None

    @property
    def applied(self) -> Index:
        """The index of the last applied entry."""
        return self.machine.applied

    @property
    def caught_up(self) -> bool:
        """True if, at some time since startup, the replica had applied every entry committed at that time."""
        return self.staleness_tracker.at is not None or self._applied_term_start

    @property
    def _applied_term_start(self) -> bool:
        """True if this replica is the leader and has applied everything that earlier leaders committed."""
        return self.is_leader and self.applied >= self.raft.term_start_index

    @property
    def unflushed_pending_bytes(self) -> int:
        """The size of the pending eventual writes that the next flush will add to the store."""
        return self.pending_writes.size_bytes_after(self._pending_rows.stored_up_to)

    def lease_time_ms(self) -> int:
        """Return the lease time for an entry proposed now. Every entry that sets a TTL must carry it."""
        return self.lease_clock.read(self.raft.term)

    # ---- local requests ------------------------------------------------------------------------------------

    def propose(
        self, proposals: Sequence[tuple[Waiter[ApplyResult] | None, bytes]], is_map: bool = False
    ) -> None:
        """Append (waiter, command) pairs to the log.

        Reply with the definite error `NoLeader` if that is not allowed.
        """
        if not (self.takes_maps if is_map else self.takes_proposals):
            self._replies.extend(Reply(token, self._no_leader()) for token, _ in proposals)
            return
        index = leader.propose(self.raft, [data for _, data in proposals])
        for token, _ in proposals:
            replaced = self.proposals.take(index)
            if replaced is not None:
                # A proposal of an earlier term was overwritten at this index, but another replica may still
                # commit it (Ongaro 2014, figure 3.7).
                self._replies.append(Reply(replaced.token, self._unknown()))
            self.proposals.add(index, PendingProposal(self.raft.term, token))
            index += 1

    def configure(self, configuration: Configuration, now: Seconds) -> None:
        """Propose a configuration, which takes effect at once.

        Call this only if `leader.may_configure` is true.
        """
        command = replication_pb2.Command(hlc=self.clock(), configure=configuration.to_command())
        leader.configure(self.raft, command.SerializeToString(), now)

    def read(self, token: Waiter[Index], now: Seconds) -> None:
        """Start a ReadIndex read. The reply is the read index, sent once this replica has applied it."""
        if not self.is_leader:
            self._replies.append(Reply(token, self._no_leader()))
            return
        leader.on_read(self.raft, token, now)

    def fail_waiters(self, error: KvnodeError, is_last_word: bool) -> None:
        """Fail the requests that wait for peers, because this node is stopping.

        A leader still learns the outcome of its proposals, so it keeps them and its reads unless
        `is_last_word` is set.
        """
        self._replies.extend(self.waiters.released_by_stop(error))
        if is_last_word:
            for read in self.raft.reads:
                self._replies.append(Reply(read.token, error))
            self.raft.reads.clear()
        if is_last_word or not self.is_leader:
            self._fail_proposals(lambda index, proposal: True)

    def accept(
        self,
        key: bytes,
        change: Change,
        above: Hlc,
        token: Waiter[Write],
        now: Seconds,
        traceparent: str = "",
        ttl: Ttl = NO_TTL,
        seen: Seen = NOTHING_SEEN,
        is_pinned: bool = False,
    ) -> None:
        """Accept a local client's eventual write, with a timestamp higher than `above`.

        The write is ordered after what its client has `seen`, and after everything that this replica knows.
        The reply is the `Write`, sent once it is durable on this node.
        """
        version = self.machine.rows.version(key)
        hlc = max(self.clock(), above + 1, version.hlc + 1 if version else 0)
        committed = max(seen.committed, self._known_commit, self.raft.commit)
        after = seen.after
        for pending in self._latest_pending_at(key):
            hlc = max(hlc, pending.hlc + 1)
            # Coalescing relies on this: the write wins wherever its origin's previous one would.
            committed = max(committed, pending.base, pending.seen.committed)
            after = union(after, pending.seen.after)
            if pending.origin != self.me:
                after = including(after, pending.origin, pending.sequence)
        log = self.raft.log
        seen = Seen(committed if committed > self.applied else 0, after)
        if log.last_index > committed:
            seen = Seen(seen.committed, after, log.last_index, log.last_term)
        write = self.pending_writes.accept(
            key, change, hlc, self.applied, now, traceparent, ttl, seen, is_pinned
        )
        self._record(write)
        self._accepted.append(Reply(token, write))

    def _record(self, write: Write) -> None:
        self._eventual_due.append(write)
        if self.space_budget is not None:
            self.space_budget.on_recorded(write.size_bytes)

    def _latest_pending_at(self, key: bytes) -> list[Write]:
        """Return each origin's last write of the key that is blocked or pending."""
        writes = [*self.machine.eventual.blocked.at_key(key), *self.pending_writes.held_at_key(key)]
        self.machine.meter.total += len(writes) // limits.PENDING_LISTED_PER_UNIT
        return list({write.origin: write for write in writes}.values()) if len(writes) > 1 else writes

    def _no_leader(self) -> NoLeader:
        name = self.raft.leader
        where = f"the leader is {name}" if name and name != self.me.node else "there is no leader now"
        return NoLeader(
            f"shard {self.shard}: {self.me.node} is not the leader, {where}; try again", shard=self.shard
        )

    # ---- from peers ----------------------------------------------------------------------------------------

    def on_append(self, sender: NodeName, append: ShardAppend, token: object, now: Seconds) -> None:
        """Handle a leader's append.

        Reject it during a snapshot installation, or if it has entries and the disk is full.
        """
        self._known_commit = max(self._known_commit, append.commit)
        if self.installing:
            result = ShardAppendResult(shard=self.shard, term=self.raft.term, out_of_space=True)
            self.raft.out_answers.append(OutgoingResponse(token, result))
            return
        if self.raft.disk_full and append.entries:
            self._reject_for_space(sender, append, token, now)
            return
        is_shortened = self._shorten(append)
        self.raft.on_append(sender, append, token, now)
        if is_shortened:
            result = self.raft.out_answers[-1].message
            result.out_of_space = result.success
            # A snapshot can replace only committed entries.
            is_stuck = self.raft.disk_full or self.is_damaged
            result.wants_snapshot = result.success and is_stuck and append.commit > result.index

    def _reject_for_space(self, sender: NodeName, append: ShardAppend, token: object, now: Seconds) -> None:
        """Reject the entries, so that the leader tries again later, but take the commit index."""
        del append.entries[:]
        self.raft.on_append(sender, append, token, now)
        result = self.raft.out_answers[-1].message
        if result.success:
            result.success = False
            result.index = 0
            result.out_of_space = True

    def _shorten(self, append: ShardAppend) -> bool:
        """Remove the new entries for which the node has no space. Return True if there were any."""
        last_index = self.raft.log.last_index
        known = last_index - append.previous_index
        if self.space_budget is None or not 0 <= known < len(append.entries) or append.term < self.raft.term:
            return False
        count = known + self.space_budget.entries_to_take(
            self.shard, append.entries[known:], append.commit - last_index, append.term
        )
        if count == len(append.entries):
            return False
        del append.entries[count:]
        return True

    def on_append_result(self, sender: NodeName, result: ShardAppendResult, now: Seconds) -> None:
        """Handle a follower's response to an append, including the fields that `_complete` added to it."""
        progress = self.raft.progress.get(sender)
        if progress is not None and result.term == self.raft.term:
            progress.context = gc.FollowerReport(result.eventual_floor, result.unplaced_life)
            # Watchers on the follower see an entry only after the follower learns that it is committed.
            progress.eager_commit = result.watched
            if self.space_budget is not None and result.success:
                self.space_budget.on_peer_disk_space(sender, result.room_bytes)
        self.raft.on_append_result(sender, result, now)

    def on_eventual(self, batch: replication_pb2.EventualBatch, token: object, now: Seconds) -> None:
        """Store a peer's eventual writes.

        Once they are durable, respond with the highest sequence number stored.
        """
        origin = Origin(batch.node, batch.incarnation)
        held = self.machine.eventual.sequenced[origin]
        if held != EVERYTHING:
            if self.raft.disk_full:
                batch = replication_pb2.EventualBatch(
                    node=batch.node, incarnation=batch.incarnation, sequenced=batch.sequenced
                )
            space_budget = self.space_budget
            growth_bytes_max = UNLIMITED if space_budget is None else space_budget.bytes_to_hold(self.shard)
            # The leader must accept a write of any size, or that write would block its origin forever.
            writes = self.pending_writes.on_batch(batch, held, now, growth_bytes_max, self.is_leader)
            if space_budget is not None:
                space_budget.on_admitted(sum(write.growth_bytes for write in writes))
            for write in writes:
                self._record(write)
            held = self.pending_writes.held(origin)
        answer = replication_pb2.EventualHeld(
            shard=self.shard,
            node=origin.node,
            incarnation=origin.incarnation,
            held=held,
            sequenced=self.machine.eventual.sequenced[origin],
        )
        self.raft.out_answers.append(OutgoingResponse(token, answer))

    def make_heartbeat(self, peer: NodeName, now: Seconds) -> ShardHeartbeat:
        """Return this leader's heartbeat for a follower."""
        raft = self.raft
        # Until it commits an entry of its term, a leader's commit index may be lower than what its
        # predecessor acknowledged.
        known = leader.has_committed_in_term(raft)
        quorum_age = now - leader.quorum_heard_at(raft, now)
        progress = raft.progress[peer]
        progress.heartbeat_commit = min(raft.commit, progress.match)
        return ShardHeartbeat(
            shard=self.shard,
            term=raft.term,
            commit=raft.commit,
            match=progress.match,
            quorum_age_ms=max(0, int(quorum_age * 1000) + 1) if known else QUORUM_AGE_UNKNOWN,
            without_lease=not raft.settings.leader_lease,
            needed_after=raft.needed_after,
            acknowledged_term=leader.term_at(raft, progress.heartbeat_commit),
        )

    def on_heartbeat(
        self,
        sender: NodeName,
        lead: ShardHeartbeat,
        heard_after: Seconds | None,
        now: Seconds,
    ) -> bool:
        """Handle a leader's heartbeat, and return True if this replica follows that leader.

        `heard_after` is a local time that is known to precede the sending of the heartbeat.
        """
        follows = self.raft.on_heartbeat(sender, lead, now)
        self._known_commit = max(self._known_commit, lead.commit)
        if follows and heard_after is not None and lead.quorum_age_ms != QUORUM_AGE_UNKNOWN:
            self.staleness_tracker.on_commit(
                lead.commit, heard_after - lead.quorum_age_ms / 1000, self.applied
            )
        return follows

    def staleness(self, now: Seconds) -> Seconds | None:
        """Return a bound in seconds on how stale the applied state is, or None if no bound is known."""
        if self.is_leader:
            # A leader with a slow disk can apply entries later than its followers do.
            known, at = (self.raft.term, now) if self.applied >= self.raft.commit else self._all_applied
            at = min(at, leader.quorum_heard_at(self.raft, now))
            return max(0.0, now - at) if self._applied_term_start and known == self.raft.term else None
        return None if self.staleness_tracker.at is None else max(0.0, now - self.staleness_tracker.at)

    # ---- driver interface ----------------------------------------------------------------------------------

    def on_time(self, now: Seconds) -> None:
        """Run the timers that are due. It is safe to call this before `Ready.deadline`."""
        self.raft.on_time(now)
        if self._deposed_at is not None and now >= self._deposed_at + UNKNOWN_AFTER:
            self._deposed_at = None
            self._fail_proposals(lambda index, proposal: True)

    def on_durable(self, mark: DurablePosition, now: Seconds) -> None:
        """Record that the writes of a `Ready` are durable."""
        for node, incarnation, sequence in mark.eventual:
            origin = Origin(node, incarnation)
            if origin == self.me and not self.is_leader:
                self.pending_writes.on_received(sequence, self.raft.log.last_index, self.raft.log.last_term)
            self.pending_writes.on_durable(origin, sequence)
            self._has_new_pending = True
        self.raft.on_durable(mark.index, mark.term, mark.hard_term, now)

    def on_flushed(
        self,
        index: Index,
        entries_retained: int,
        tail_bytes: int = UNLIMITED,
        snapshot_bytes: int = UNLIMITED,
    ) -> None:
        """Compact the log after the store has been synced up to `index`, retaining a bounded tail.

        The tail has at most `entries_retained` entries and `tail_bytes`. During a snapshot for a follower,
        it has up to `snapshot_bytes`, so that the follower does not need another one right afterwards.
        """
        self.flushed = max(self.flushed, index)
        self.machine.announced = max(self.machine.announced, index)
        self._pending_rows.on_flushed()
        log = self.raft.log
        floor = leader.snapshot_floor(self.raft)
        kept_from = self.flushed - entries_retained
        if floor is not None:
            kept_from = min(kept_from, floor)
            tail_bytes = snapshot_bytes
        log.compact(min(self.flushed, max(log.offset, kept_from, log.tail_start(self.flushed, tail_bytes))))

    def before_freeze(self) -> Index:
        """Write the in-memory state to the table before a flush, and return the applied index."""
        self.machine.before_freeze()
        return self.applied

    def log_continues(self, index: Index, term: Term) -> bool:
        """Return True if the log contains a snapshot's last entry, so `RaftLog.reset` keeps the entries after
        it.
        """
        return self.raft.log.term(index) == term

    def on_snapshot_installed(self, index: Index, term: Term) -> None:
        """Reload the state after a snapshot up to (index, term) has replaced the store's rows."""
        self.machine.reload()
        invariant(
            self.applied == index,
            f"shard {self.shard}: the snapshot at index {index} holds the state at index {self.applied}",
        )
        self.flushed = self.applied
        self._update_lease_time_estimate()
        self.raft.on_snapshot_installed(index, term, self._configuration())
        for origin, sequence in self.machine.eventual.sequenced.items():
            self.pending_writes.on_sequenced(origin, sequence)
        self._fail_proposals(lambda at, proposal: at <= index)

    def inherit(self, events: EventBuffer, may_lead: bool, now: Seconds) -> None:
        """Continue a parent's events and sequence numbers in a shard that a split has just created.

        With `may_lead`, the preferred voter leads the first term without an election. Every replica begins in
        that term, so a candidate can only win a later one (invariant 42).
        """
        self.machine.events.take_over(events)
        for origin, sequence in self.machine.eventual.sequenced.items():
            self.pending_writes.on_sequenced(origin, sequence)
        self.pending_writes.numbered = self.pending_writes.held(self.me)
        self.awaits_leader_until = 0.0
        leader_history.on_split(self.raft)
        if may_lead and self.raft.voters[0] == self.me.node:
            leader.become_leader(self.raft, now)

    def restore_pending(self, writes: Sequence[Write], now: Seconds) -> None:
        """Restore the pending eventual writes found on disk at startup. They may be in any order."""
        for write in sorted(writes, key=lambda w: (w.origin, w.sequence)):
            self.pending_writes.restore(write, self.machine.eventual.sequenced[write.origin], now)
        # The WAL still has the writes that were coalesced since the last flush.
        self.pending_writes.coalesce(now + self.pending_writes.handoff_after)

    def mark_recovered_entries(self, mark: MarkEntry) -> None:
        """Pass the entries that are in the log now to `mark` while they are being applied."""
        self._mark = mark
        self._marked_up_to = self.raft.log.last_index

    @property
    def has_obsolete_rows(self) -> bool:
        """True if the store has more eventual writes than are still pending, as it may after a snapshot."""
        return self._pending_rows.count > self.pending_writes.size

    def local_rows(self) -> list[FlushRow]:
        """Return the changes to the rows of pending eventual writes for the next flush."""
        return self._pending_rows.due(self.pending_writes.writes())

    def local_copy(self) -> Callable[[], Iterable[tuple[bytes, bytes]]]:
        """Return the `local_copy` for `Store.switch`, which any thread may call until the next flush."""
        return partial(self._pending_rows.stored_rows, list(self.pending_writes.writes()))

    def on_corrupt(self) -> None:
        """Record that a stored row of the shard is corrupt."""
        self._pending_rows.on_corrupt()

    def restore_local_rows(self, rows: Iterable[tuple[bytes, bytes]], now: Seconds) -> None:
        """Restore the pending eventual writes of the last flush at startup."""
        self.restore_pending(self._pending_rows.read(rows), now)

    def take_over_pending(self, former: Replica) -> None:
        """Adopt the pending eventual writes and the local rows of the shard's removed replica."""
        self.pending_writes.take_over(former.pending_writes)
        self._pending_rows = former._pending_rows

    def floors(self, others: Sequence[NodeName] = ()) -> dict[NodeName, Index]:
        """On the leader, return the result of `gc.floors`."""
        return gc.floors(self.raft, self.machine, self.pending_writes, others)

    def maybe_collect(
        self, forget: Index, count_max: int = limits.GC_TOMBSTONES_MAX, forced: Index = 0
    ) -> bool:
        """On the leader, propose what `gc.due` returns. Return True if there was anything."""
        if not (self.takes_proposals and leader.has_committed_in_term(self.raft)):
            return False
        commands = gc.due(self.raft, self.machine, self.pending_writes, forget, count_max, forced)
        for command in commands:
            command.hlc = self.clock()
            leader.propose(self.raft, [command.encode()])
        return bool(commands)

    def discard_responses(self) -> None:
        """On the leader, propose to discard stored responses, because the disk is full."""
        if self.takes_proposals:
            command = Command(hlc=self.clock(), collect=CollectCommand(responses=True))
            leader.propose(self.raft, [command.encode()])

    def maybe_shrink(self, sessions_bytes_max: int, outcomes_bytes_max: int) -> bool:
        """On the leader, propose to evict what exceeds these sizes. Return True if an entry was proposed."""
        if not self.takes_proposals or self.applied < self._shrunk_at:
            return False
        collect = CollectCommand()
        # Evicting an eighth more makes these entries rare.
        if self.machine.clients.memory_bytes > sessions_bytes_max:
            collect.sessions_bytes_max = sessions_bytes_max * 7 // 8
        if self.machine.transactions.outcomes_bytes > outcomes_bytes_max:
            collect.outcomes_bytes_max = outcomes_bytes_max * 7 // 8
        if collect.sessions_bytes_max is None and collect.outcomes_bytes_max is None:
            return False
        self._shrunk_at = leader.propose(self.raft, [Command(hlc=self.clock(), collect=collect).encode()])
        return True

    def maybe_collect_history(self, count_max: int, is_urgent: bool) -> bool:
        """On the leader, propose to delete the history that keyspaces no longer keep.

        Return True if such an entry is in flight. `is_urgent` means that the disk is full, so that all
        history must go.
        """
        if not self.takes_proposals or self.machine.rows.corruption is not None:
            return False
        if self.applied < self._history_collected_at:
            return True
        now = self.clock()
        commands: list[bytes] = []
        for name, keyspace in self.machine.keyspaces.by_name.items():
            collect = KeyspaceCollectCommand(keyspace=name, limit=count_max, is_urgent=is_urgent)
            data = Command(hlc=now, keyspace_collect=collect).encode()
            oldest = keyspace.oldest_candidate(is_urgent)
            if oldest is not None and self.lookahead is not None and not self.lookahead.is_cached(oldest):
                commands.append(data)  # The entry's rows are loaded in the background, and it decides again.
            else:
                commands.extend([data] * keyspace.batches_to_collect(now, is_urgent))
        if commands:
            self._history_collected_at = leader.propose(self.raft, commands) + len(commands) - 1
        return bool(commands)

    def deletions_due(self) -> dict[str, KeyspaceDeletion]:
        """On the leader, return the unfinished deletions by keyspace, unless steps are in flight."""
        due: dict[str, KeyspaceDeletion] = {}
        if self.takes_proposals and self.applied >= self._deletions_continued_at:
            for name, keyspace in self.machine.keyspaces.by_name.items():
                if keyspace.deletion is not None:
                    due[name] = keyspace.deletion
        return due

    def propose_step(self, keyspace: str, waiter: Waiter[ApplyResult]) -> None:
        """Propose the next step of one of `deletions_due`. `waiter` receives the result."""
        step = KeyspaceStepCommand(keyspace=keyspace)
        command = Command(hlc=self.clock(), keyspace_step=step, age_ms=self.lease_time_ms())
        command.space_allowance = self.space_allowance
        self.propose([(waiter, command.encode())])
        self._deletions_continued_at = self.raft.log.last_index

    def ready(self, now: Seconds) -> Ready:
        """Apply committed entries, and return all work that has become due since the last call."""
        raft = self.raft
        self._on_role_change(now)
        if raft.configuration is not self._configured:
            self._configured = raft.configuration
            self._on_configured(self)
        more = self._apply()
        if self._applied_term_start and self.applied >= raft.commit:
            self._all_applied = (raft.term, now)
        more = self._sequence(now) or more
        if raft.out_reads:
            self._on_reads_released()
        releases = self.machine.transactions.releases
        if released := self.waiters.released_by_state(self.applied, self._has_new_pending, releases):
            self._replies.extend(released)
        self._has_new_pending = False
        ready = Ready(raft.deadline)
        if self._deposed_at is not None:
            ready.deadline = min(ready.deadline, self._deposed_at + UNKNOWN_AFTER)
        if self._sequencer.due is not None and self.takes_proposals:
            ready.deadline = min(ready.deadline, self._sequencer.due)
        self._add_writes(ready)
        for answer in raft.out_answers:
            if isinstance(answer.message, ShardAppendResult):
                self._complete(answer.message)
        ready.answers = _drained(raft.out_answers)
        ready.send = _drained(raft.out_send)
        ready.snapshot_to = _drained(raft.out_snapshot_to)
        ready.window_for = _drained(raft.out_window_for)
        ready.accepted = _drained(self._accepted)
        ready.replies = _drained(self._replies)
        ready.settled = _drained(self.machine.eventual.settled)
        ready.round_wanted = raft.round_wanted
        ready.more = more
        if raft.append_wanted:
            ready.append_to = tuple(raft.append_wanted)
            raft.append_wanted.clear()
        return ready

    def sequence_now(self, now: Seconds) -> None:
        """On the leader, propose the pending eventual writes without waiting for more of them."""
        self._sequence(now, is_urgent=True)

    def _sequence(self, now: Seconds, is_urgent: bool = False) -> bool:
        """Propose pending eventual writes. Return True if more may be due than this call had a budget for."""
        meter = self.machine.meter
        work_end = meter.total + (rules.APPLY_WORK_MAX if self.may_sequence or is_urgent else 0)
        while self.takes_proposals:
            if meter.total >= work_end and self.pending_writes.size:
                return True
            writes = self._sequencer.next(now, self.space_budget, is_urgent)
            if not writes:
                break
            meter.total += rules.WRITE_COST * len(writes)
            sequencing = SequenceCommand(writes=[write.to_message() for write in writes])
            command = Command(hlc=self.clock(), sequence=sequencing, age_ms=self.lease_time_ms())
            command.space_allowance = self.space_allowance
            leader.propose(self.raft, [command.encode()])
        return False

    def _work_of(self, write: Write) -> int:
        """Return the work of applying an eventual write. An uncached old value counts as the largest one."""
        if self.lookahead is None or self.lookahead.is_cached(DATA + write.key):
            return self.machine.eventual.work_of(write)
        return write_cost(write.key, len(write.value) + limits.VALUE_SIZE_BYTES_MAX, None)

    def _on_reads_released(self) -> None:
        for read in self.raft.out_reads:
            if read.index is None:
                self._replies.append(Reply(read.token, self._no_leader()))
            elif read.index <= self.applied:
                self._replies.append(Reply(read.token, read.index))
            else:
                self.waiters.for_applied(read.index, read.token)
        self.raft.out_reads.clear()

    def _add_writes(self, ready: Ready) -> None:
        """Add the hard state, the entries and the eventual writes that are due for the WAL."""
        hard_state = self.raft.hard_state_due()
        entries = self.raft.entries_due()
        if hard_state is None and not entries and not self._eventual_due:
            return
        ready.hard_state = hard_state
        ready.entries = tuple(entries)
        origins: tuple[tuple[str, int, int], ...] = _NOTHING
        if eventual := _drained(self._eventual_due):
            ready.eventual = tuple(w.encode() for w in eventual)
            last = {w.origin: w.sequence for w in eventual}
            origins = tuple((node, incarnation, sequence) for (node, incarnation), sequence in last.items())
        ready.durable = DurablePosition(
            entries[-1].index if entries else 0,
            entries[-1].term if entries else 0,
            0 if hard_state is None else hard_state.term,
            origins,
        )

    def _complete(self, result: ShardAppendResult) -> None:
        """Add the fields of an append response that Raft does not know."""
        result.applied = self.applied
        result.room_bytes = 0 if self.space_budget is None else self.space_budget.reported_bytes
        result.watched = self.machine.events.is_watched
        result.eventual_floor = self.pending_writes.floor(self.machine.announced)
        result.unplaced_life = self.pending_writes.oldest_pending_incarnation()

    def _on_role_change(self, now: Seconds) -> None:
        if self.awaits_leader_until and (self.raft.leader or now >= self.awaits_leader_until):
            self.awaits_leader_until = 0.0
        view = (self.raft.leader, self.raft.term, self.raft.transfer is not None or self.raft.is_frozen)
        if released := self.waiters.released_by_leader(view):
            self._replies.extend(released)
        led_term = self.raft.term if self.is_leader else 0
        if led_term != self._led_term:
            self._led_term = led_term
            self._history_collected_at = 0
            self._deletions_continued_at = 0
            self._shrunk_at = 0
            self._sequencer.stop()
            if led_term:
                self._fail_proposals(lambda index, proposal: self.raft.log.term(index) != proposal.term)
            self._deposed_at = None if led_term or not self.proposals else now

    def _apply(self) -> bool:
        machine = self.machine
        raft = self.raft
        if self.installing or self.is_damaged:
            return False
        if not self.may_apply:
            return machine.applied < raft.applicable
        lookahead = self.lookahead
        last = raft.applicable if lookahead is None else min(raft.applicable, lookahead.advance())
        if machine.applied >= last:
            return False
        budget = Budget(machine.meter, rules.APPLY_WORK_MAX)
        space_budget = self.space_budget
        page_bytes = 0 if space_budget is None else space_budget.page_bytes
        flush_bytes_max = self._flush_bytes(page_bytes) + (
            UNLIMITED if space_budget is None else space_budget.flush_budget_bytes
        )
        free_log_bytes = UNLIMITED if space_budget is None else space_budget.free_applied_log_bytes
        has_apply_budget = True
        for index in range(machine.applied + 1, last + 1):
            # Admission cannot bound a flush: it does not see a backlog, or the pages that deletes will copy.
            has_apply_budget = self._flush_bytes(page_bytes) < flush_bytes_max and free_log_bytes > 0
            if not has_apply_budget:
                break
            entry = raft.log.entry(index)
            free_log_bytes -= len(entry.data) + ENTRY_OVERHEAD_BYTES
            try:
                self._apply_entry(entry)
            except CorruptRow as damaged:
                machine.mark_corrupt(damaged)
                break
            if budget.left <= 0:
                break
        if space_budget is not None:
            space_budget.free_applied_log_bytes = free_log_bytes
            space_budget.flush_budget_bytes = flush_bytes_max - self._flush_bytes(page_bytes)
        self.staleness_tracker.on_applied(self.applied)
        self._update_lease_time_estimate()
        if lookahead is not None and not lookahead.is_waiting:
            last = raft.applicable
        return has_apply_budget and machine.applied < last

    def _update_lease_time_estimate(self) -> None:
        expiry = self.machine.expiry
        if expiry.keys:
            is_current = self.applied >= max(self._known_commit, self.raft.commit)
            self.lease_time_estimate.on_applied(
                self.applied, expiry.lease_time_ms, self.monotonic(), is_current
            )

    def _flush_bytes(self, page_bytes: int) -> int:
        table = self.machine.table
        return table.size_bytes + page_bytes * len(table) + self.machine.clients.unflushed_bytes

    def _apply_entry(self, entry: Entry) -> None:
        """Apply an entry so that it can be named after an exception, or after a kill if it was recovered."""
        mark = self._mark if entry.index <= self._marked_up_to else None
        if mark is not None:
            mark(self.shard, entry.index)
        try:
            self._after_apply(entry, self.machine.apply(entry))
        except CorruptRow:
            raise
        except (Exception, InvariantViolated) as error:
            error.add_note(describe_failure(self.shard, entry))
            raise
        finally:
            if mark is not None:
                mark(self.shard, 0)

    def _after_apply(self, entry: Entry, result: ApplyResult) -> None:
        if isinstance(result, Sequenced):
            for origin, sequence in result.watermarks.items():
                self.pending_writes.on_sequenced(origin, sequence)
            if self.is_leader and entry.term == self.raft.term:
                self._sequencer.on_applied()
        elif isinstance(result, Retired):
            self.pending_writes.on_sequenced(result.last, EVERYTHING)
        if self.is_leader and entry.index == self.raft.term_start_index:
            # Only now do the watermarks cover every write that earlier leaders sequenced.
            self._sequencer.start()
        if entry.kind == ENTRY_CONFIGURATION:
            self.raft.configurations.on_applied(entry.index)
        waiting = self.proposals.take(entry.index)
        if waiting is not None:
            # If an entry of another term is committed at this index, the proposal can never commit (Log
            # Matching, Ongaro 2014, section 3.5).
            outcome = result if waiting.term == entry.term else self._no_leader()
            self._replies.append(Reply(waiting.token, outcome))

    def _fail_proposals(self, lost: Callable[[Index, PendingProposal], bool]) -> None:
        """Fail the proposals selected by `lost` with `OutcomeUnknown`, since another replica may still commit
        them.
        """
        for waiting in self.proposals.take_all(lost):
            self._replies.append(Reply(waiting.token, self._unknown()))

    def _unknown(self) -> KvnodeError:
        return OutcomeUnknown(
            f"shard {self.shard}: {self.me.node} lost leadership while the write was in its log; "
            "it may or may not take effect: read the key before you write again",
            shard=self.shard,
        )


def _drained[T](queue: list[T]) -> tuple[T, ...]:
    if not queue:
        return _NOTHING
    taken = tuple(queue)
    queue.clear()
    return taken

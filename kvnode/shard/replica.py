"""One shard on one node: composes Raft, the held eventual writes and the state machine, and waits for nothing.

Owns which local request waits for which log index, and what each gets as its outcome. Never does I/O; see `Ready` for what
the driver owes it. Data flows one way: proposal -> Raft -> (driver: log) -> state machine -> reply.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeVar

from kvapi.v1 import failure_detection_pb2, replication_pb2
from kvnode import limits
from kvnode.errors import DamagedRow, KvnodeError, NoLeader, OutcomeUnknown
from kvnode.invariant import invariant
from kvnode.protocol.eventual.pending import UNLIMITED, PendingWrites
from kvnode.protocol.eventual.watermarks import EVERYTHING
from kvnode.protocol.eventual.write import NO_TTL, Sequencing, Ttl, Write
from kvnode.protocol.lease_clock import LeaseClock
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.configuration import ENTRY_CONFIGURATION, Configuration
from kvnode.protocol.raft.core import Raft, RaftSettings
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.raft.messages import Answer
from kvnode.protocol.raft.role import Role
from kvnode.protocol.ready import DurableMark, Ready, Reply
from kvnode.shard import gc
from kvnode.shard.apply_result import ApplyResult, Retired, Sequenced
from kvnode.shard.pending_rows import PendingWriteRows
from kvnode.shard.placement import Table
from kvnode.shard.proposals import PendingProposal, Proposals
from kvnode.shard.sequencer import Sequencer
from kvnode.shard.space_budget import Room
from kvnode.shard.staleness import StalenessTracker
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Change, Entry, HardState, Hlc, Index, NodeName, Origin, Seconds, Shard, Term

T = TypeVar("T")

UNKNOWN_AFTER: Final[Seconds] = 2.0
"""How long a proposal of a deposed leader waits to learn its fate before its outcome is called unknown."""
QUORUM_AGE_UNKNOWN: Final = (1 << 64) - 1
"""`ShardLead.quorum_age_ms` of a leader that does not know yet what earlier ones committed: its commit index bounds nothing."""


class Replica:
    """Feed with `propose`, `read`, `on_…`; drain with `ready`."""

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
        floor: tuple[Term, Index] = (0, 0),
    ) -> None:
        """`voters` have the shard if neither its log nor its table say anything else. `handoff_after`: see `PendingWrites`;
        `gather_for`: how long eventual writes are gathered for an entry of the log; `floor`: see `Raft`."""
        self.shard = shard
        self.me = me
        self.clock = clock
        self.machine = StateMachine(table)
        # What is flushed was committed, whatever commit index the last hard state remembers.
        hard_state = hard_state._replace(commit=max(hard_state.commit, self.machine.applied))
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
        self.holder = PendingWrites(shard, me, limits.PENDING_EVENTUAL_PER_SHARD_MAX, handoff_after)
        self.flushed: Index = self.machine.applied
        self.waiting = Proposals()
        self.on_configured: Callable[[Replica], None] = lambda replica: None
        """Told when the shard's replicas have changed, as this one knows them."""
        self._configured = self.raft.configuration
        self.installing = False
        """A snapshot is being installed: the log must not move."""
        self.awaits_repair = False
        """It has asked for a snapshot, and applies nothing meanwhile."""
        self._deposed_at: Seconds | None = None
        self._sequencer = Sequencer(self.holder, self.machine, gather_for)
        self._holds_more = False
        self._replies: list[Reply] = []
        self._accepted: list[Reply] = []
        self._eventual_due: list[Write] = []
        self.waits = ShardWaiters(self.applied)
        self.freshness = StalenessTracker()
        self.lease_clock = LeaseClock()
        self._led_term: Term = 0
        self._all_applied: tuple[Term, Seconds] = (0, 0.0)
        """In which term it led, and when it had applied all that was committed, the last time."""
        self._held_rows = PendingWriteRows()
        self.room: Room | None = None
        """Limits the entries and eventual writes that it takes from peers and sequences. None means no limit."""

    def _term_start(self) -> bytes:
        command = replication_pb2.Command(hlc=self.clock())
        command.term_start.SetInParent()
        return command.SerializeToString()

    def _configuration(self) -> Configuration:
        """Who holds the shard, as of the applied index."""
        known = self.machine.place.configuration
        return Configuration(self._first_voters) if known is None else Configuration.of(known)

    # ---- what it is -------------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this node leads the shard, as far as it knows."""
        return self.raft.role is Role.LEADER

    @property
    def takes_proposals(self) -> bool:
        """Whether it leads and is not handing over."""
        return self.is_leader and self.raft.transfer is None

    @property
    def applied(self) -> Index:
        """Last index applied."""
        return self.machine.applied

    @property
    def caught_up(self) -> bool:
        """Whether it has applied, at some moment since its start, everything that was committed then."""
        return self.freshness.at is not None or self._knows_all

    @property
    def _knows_all(self) -> bool:
        """Whether it leads and has applied everything that earlier leaders committed."""
        return self.is_leader and self.applied >= self.raft.term_start_index

    @property
    def unflushed_held_bytes(self) -> int:
        """The size of the held eventual writes that the next flush will add to the store."""
        return self.holder.size_bytes_after(self._held_rows.stored_up_to)

    @property
    def sequencing_bytes(self) -> int:
        """The size of the eventual writes that this leader has put into the log and not applied yet."""
        return self._sequencer.in_flight_bytes

    def age_ms(self) -> int:
        """What an entry says of the shard's age that is proposed now: every one must that gives a key or a lease its time."""
        return self.lease_clock.read(self.raft.term)

    # ---- local requests ---------------------------------------------------------------------------------------------

    def propose(self, proposals: Sequence[tuple[object, bytes]], now: Seconds) -> None:
        """Puts (token, command) into the log. Refused, definitely, where this node may not propose."""
        if not self.takes_proposals:
            self._replies.extend(Reply(token, self._no_leader()) for token, _ in proposals)
            return
        index = leader.propose(self.raft, [data for _, data in proposals], now)
        for token, data in proposals:
            replaced = self.waiting.take(index)
            if replaced is not None:
                # An earlier term's proposal lost its place here, but another replica may still bring it back (figure 3.7).
                self._replies.append(Reply(replaced.token, self._unknown()))
            self.waiting.add(index, PendingProposal(self.raft.term, token, len(data)))
            index += 1

    def configure(self, configuration: Configuration, now: Seconds) -> None:
        """Leader: changes the shard's replicas, which is in force at once. Only where `leader.may_configure` says so."""
        command = replication_pb2.Command(hlc=self.clock(), configure=configuration.to_command())
        leader.configure(self.raft, command.SerializeToString(), now)

    def read(self, token: object, now: Seconds) -> None:
        """A strong read: replied with an index, applied here, once it may read. Only for a leader."""
        if not self.is_leader:
            self._replies.append(Reply(token, self._no_leader()))
            return
        leader.on_read(self.raft, token, now)

    def end_waits(self, why: KvnodeError, is_last_word: bool) -> None:
        """Replies to whoever waits for what peers would bring: this node stops, and hears of it only while it still leads."""
        self._replies.extend(self.waits.released_by_stop(why))
        if is_last_word or not self.is_leader:
            self._give_up_waiting(lambda index, waiting: True)

    def accept(
        self,
        key: bytes,
        change: Change,
        above: Hlc,
        token: object,
        now: Seconds,
        traceparent: str = "",
        ttl: Ttl = NO_TTL,
    ) -> None:
        """An eventual write of a local client, stamped above `above`: replied with the write once it is durable here."""
        hlc = max(self.clock(), above + 1)
        version = self.machine.version(key)
        # Above all that this replica shows for the key, whatever the clocks said: who read that must not lose against it.
        if not isinstance(change, int):  # (What is added is never superseded.)
            hlc = max(hlc, (version.hlc if version else 0) + 1)
            for pending in self._pending_at(key):
                hlc = max(hlc, pending.hlc + 1)
        write = self.holder.accept(key, change, hlc, self.applied, now, traceparent, ttl)
        self._eventual_due.append(write)
        self._accepted.append(Reply(token, write))

    def _pending_at(self, key: bytes) -> list[Write]:
        """Eventual writes of the key without effect yet: held, or waiting for a transaction to end."""
        return [*self.machine.waiting.at_key(key), *self.holder.held_at_key(key)]

    def _no_leader(self) -> NoLeader:
        name = self.raft.leader
        where = f"the leader is {name}" if name and name != self.me.node else "it has no leader now"
        return NoLeader(
            f"shard {self.shard}: {self.me.node} does not lead it, {where}; try again", shard=self.shard
        )

    # ---- from peers -------------------------------------------------------------------------------------------------

    def on_append(
        self, sender: NodeName, append: replication_pb2.ShardAppend, token: object, now: Seconds
    ) -> None:
        """A leader's entries. While a snapshot is being installed, or the disk is full, they are refused."""
        if self.installing or (self.raft.disk_full and append.entries and append.term >= self.raft.term):
            result = replication_pb2.ShardAppendResult(
                shard=self.shard, term=self.raft.term, out_of_space=True
            )
            self.raft.out_answers.append(Answer(token, result))
            return
        is_shortened = self._shorten(append)
        self.raft.on_append(sender, append, token, now)
        if is_shortened:
            result = self.raft.out_answers[-1].message
            result.out_of_space = result.success
            result.wants_snapshot = result.success and self.raft.disk_full

    def _shorten(self, append: replication_pb2.ShardAppend) -> bool:
        """Remove the new entries for which the node has no room. Return True if there were any."""
        last_index = self.raft.log.last_index
        known = last_index - append.previous_index
        if self.room is None or not 0 <= known < len(append.entries) or append.term < self.raft.term:
            return False
        count = known + self.room.entries_to_take(
            self.shard, append.entries[known:], append.commit - last_index
        )
        if count == len(append.entries):
            return False
        del append.entries[count:]
        return True

    def on_append_result(
        self, sender: NodeName, result: replication_pb2.ShardAppendResult, now: Seconds
    ) -> None:
        """Handle a follower's response to an append, including the fields that `_complete` added to it."""
        progress = self.raft.progress.get(sender)
        if progress is not None and result.term == self.raft.term:
            progress.context = gc.FollowerReport(result.eventual_floor, result.unplaced_life)
            # Watchers on the follower see an entry only after the follower learns that it is committed.
            progress.eager_commit = result.watched
        self.raft.on_append_result(sender, result, now)

    def on_eventual(self, batch: replication_pb2.EventualBatch, token: object, now: Seconds) -> None:
        """A peer's eventual writes: answered with what is held once that is durable."""
        origin = Origin(batch.node, batch.incarnation)
        held = self.machine.sequenced[origin]
        if held != EVERYTHING:
            if self.raft.disk_full:
                batch = replication_pb2.EventualBatch(
                    node=batch.node, incarnation=batch.incarnation, sequenced=batch.sequenced
                )
            room = self.room
            room_bytes = UNLIMITED if room is None else room.bytes_to_hold(self.shard)
            # The leader must be able to take a write of any size, or that write would block its origin for ever.
            writes = self.holder.on_batch(batch, held, now, room_bytes, self.is_leader)
            if room is not None:
                room.on_held(sum(write.growth_bytes for write in writes))
            self._eventual_due.extend(writes)
            held = self.holder.held(origin)
        answer = replication_pb2.EventualHeld(
            shard=self.shard, node=origin.node, incarnation=origin.incarnation, held=held
        )
        self.raft.out_answers.append(Answer(token, answer))

    def lead(self, peer: NodeName, now: Seconds) -> failure_detection_pb2.ShardLead:
        """The leader's heartbeat for a follower."""
        raft = self.raft
        # Before an entry of its term is committed a leader may lag behind what its predecessor has acknowledged.
        known = leader.has_committed_in_term(raft)
        quorum_age = now - leader.quorum_heard_at(raft, now)
        return failure_detection_pb2.ShardLead(
            shard=self.shard,
            term=raft.term,
            commit=raft.commit,
            match=raft.progress[peer].match,
            quorum_age_ms=max(0, int(quorum_age * 1000) + 1) if known else QUORUM_AGE_UNKNOWN,
            without_lease=not raft.settings.leader_lease,
        )

    def on_lead(
        self,
        sender: NodeName,
        lead: failure_detection_pb2.ShardLead,
        heard_after: Seconds | None,
        now: Seconds,
    ) -> bool:
        """A leader's heartbeat; `heard_after`: it was sent after this local time. Answers whether this node follows."""
        follows = self.raft.on_lead(sender, lead, now)
        if follows and heard_after is not None and lead.quorum_age_ms != QUORUM_AGE_UNKNOWN:
            self.freshness.on_commit(lead.commit, heard_after - lead.quorum_age_ms / 1000, self.applied)
        return follows

    def staleness(self, now: Seconds) -> Seconds | None:
        """How far the applied state may be behind the leader's; None: no bound is known."""
        if self.is_leader:
            # (With a disk that is behind the others' it applies later than they do.)
            known, at = (self.raft.term, now) if self.applied >= self.raft.commit else self._all_applied
            at = min(at, leader.quorum_heard_at(self.raft, now))
            return max(0.0, now - at) if self._knows_all and known == self.raft.term else None
        return None if self.freshness.at is None else max(0.0, now - self.freshness.at)

    # ---- the driver's side ------------------------------------------------------------------------------------------

    def on_time(self, now: Seconds) -> None:
        """`Ready.deadline` has passed, or may have."""
        self.raft.on_time(now)
        if self._deposed_at is not None and now >= self._deposed_at + UNKNOWN_AFTER:
            self._deposed_at = None
            self._give_up_waiting(lambda index, waiting: True)

    def on_durable(self, mark: DurableMark, now: Seconds) -> None:
        """A `Ready` is on disk."""
        for node, incarnation, sequence in mark.eventual:
            self.holder.on_durable(Origin(node, incarnation), sequence)
            self._holds_more = True
        self.raft.on_durable(mark.index, mark.term, mark.hard_term, now)

    def on_flushed(self, index: Index, entries_retained: int) -> None:
        """The store holds everything up to `index`, synced: the log may forget all but the last entries before it."""
        self.flushed = max(self.flushed, index)
        self._held_rows.on_flushed()
        log = self.raft.log
        floor = leader.snapshot_floor(self.raft)
        kept_from = self.flushed - entries_retained
        size_max = limits.LOG_TAIL_SIZE_BYTES_MAX
        if floor is not None:
            kept_from = min(kept_from, floor)
            size_max = limits.LOG_TAIL_SIZE_BYTES_MAX_FOR_SNAPSHOT
        log.compact(min(self.flushed, max(log.offset, kept_from, log.tail_start(self.flushed, size_max))))

    def before_freeze(self) -> Index:
        """Completes the table for a flush; answers the index that it stands for."""
        self.machine.before_freeze()
        return self.applied

    def log_continues(self, index: Index, term: Term) -> bool:
        """Whether the log has a snapshot's last entry, so that what follows it stays (`RaftLog.reset`)."""
        return self.raft.log.term(index) == term

    def on_snapshot_installed(self, index: Index, term: Term) -> None:
        """The store's rows were replaced by a snapshot up to (index, term): start over from there."""
        self.machine.reload()
        invariant(
            self.applied == index,
            f"shard {self.shard}: a snapshot up to {index} holds the state of {self.applied}",
        )
        self.flushed = self.applied
        self.raft.on_snapshot_installed(index, term, self._configuration())
        for origin, sequence in self.machine.sequenced.items():
            self.holder.on_sequenced(origin, sequence)
        self._give_up_waiting(lambda at, waiting: at <= index)

    def restore_held(self, writes: Sequence[Write], now: Seconds) -> None:
        """Eventual writes found on disk at the start, in any order."""
        for write in sorted(writes, key=lambda w: (w.origin, w.sequence)):
            self.holder.restore(write, self.machine.sequenced[write.origin], now)

    def local_rows(self) -> list[tuple[bytes, bytes | None]]:
        """The held eventual writes, for a flush: see `PendingWriteRows`."""
        return self._held_rows.due(self.holder.writes())

    def on_damaged(self) -> None:
        """Record that some stored row of the shard is damaged."""
        self._held_rows.on_damaged()

    def restore_local_rows(self, rows: Iterable[tuple[bytes, bytes]], now: Seconds) -> None:
        """The local rows of the last flush, at the start."""
        self.restore_held(self._held_rows.read(rows), now)

    def maybe_collect(
        self,
        live: Sequence[NodeName],
        now: Seconds,
        count_max: int = limits.COLLECT_TOMBSTONES_MAX,
        waits_for_pending: bool = True,
    ) -> None:
        """Leader: proposes to forget what no live replica needs (`collection`)."""
        if self.takes_proposals and leader.has_committed_in_term(self.raft):
            for command in gc.due(self.raft, self.machine, self.holder, live, count_max, waits_for_pending):
                command.hlc = self.clock()
                leader.propose(self.raft, [command.SerializeToString()], now)

    def ready(self, now: Seconds) -> Ready:
        """Everything that became due: applies what may be applied, drains what the parts have to say."""
        raft = self.raft
        self._on_role_change(now)
        if raft.configuration is not self._configured:
            self._configured = raft.configuration
            self.on_configured(self)
        more = self._apply()
        if self._knows_all and self.applied >= raft.commit:
            self._all_applied = (raft.term, now)
        while self.takes_proposals and (writes := self._sequencer.next(now, self.room)):
            leader.propose(raft, [Sequencing(self.clock(), writes, self.age_ms()).encode()], now)
        for read in raft.out_reads:
            if read.index is None:
                self._replies.append(Reply(read.token, self._no_leader()))
            else:
                self.waits.for_applied(read.index, read.token)
        raft.out_reads.clear()
        self._replies.extend(
            self.waits.released_by_state(self.applied, self._holds_more, self.machine.transactions.releases)
        )
        self._holds_more = False
        ready = Ready(raft.deadline)
        if self._deposed_at is not None:
            ready.deadline = min(ready.deadline, self._deposed_at + UNKNOWN_AFTER)
        if self._sequencer.due is not None and self.takes_proposals:
            ready.deadline = min(ready.deadline, self._sequencer.due)
        hard_state = raft.hard_state_due()
        entries = raft.entries_due()
        eventual = _drained(self._eventual_due)
        if hard_state or entries or eventual:
            ready.hard_state, ready.entries = hard_state, tuple(entries)
            ready.eventual = tuple(w.encode() for w in eventual)
            last = {w.origin: w.sequence for w in eventual}
            ready.durable = DurableMark(
                entries[-1].index if entries else 0,
                entries[-1].term if entries else 0,
                hard_state.term if hard_state else 0,
                tuple((node, incarnation, sequence) for (node, incarnation), sequence in last.items()),
            )
        ready.answers = tuple(self._complete(answer) for answer in _drained(raft.out_answers))
        ready.send, ready.snapshot_to = _drained(raft.out_send), _drained(raft.out_snapshot_to)
        ready.accepted, ready.replies = _drained(self._accepted), _drained(self._replies)
        ready.settled = _drained(self.machine.settled)
        ready.round_wanted = raft.round_wanted
        ready.more = more
        if raft.append_wanted:
            ready.append_to = tuple(raft.append_wanted)
            raft.append_wanted.clear()
        return ready

    def _complete(self, answer: Answer) -> Answer:
        if isinstance(answer.message, replication_pb2.ShardAppendResult):
            answer.message.applied = self.applied
            answer.message.watched = self.machine.events.is_watched
            answer.message.eventual_floor = self.holder.own_floor(self.applied)
            answer.message.unplaced_life = self.holder.unplaced_life()
        return answer

    def _on_role_change(self, now: Seconds) -> None:
        view = (self.raft.leader, self.raft.term, self.raft.transfer is not None)
        self._replies.extend(self.waits.released_by_leader(view))
        led_term = self.raft.term if self.is_leader else 0
        if led_term != self._led_term:
            self._led_term = led_term
            self._sequencer.stop()
            if led_term:
                self._give_up_waiting(lambda index, waiting: self.raft.log.term(index) != waiting.term)
            self._deposed_at = None if led_term or not self.waiting else now

    def _apply(self) -> bool:
        machine = self.machine
        raft = self.raft
        last = raft.applicable
        if self.installing or self.awaits_repair or machine.torn_by is not None or machine.applied >= last:
            return False
        end = min(last, machine.applied + limits.APPLY_ENTRIES_MAX)
        enough = len(machine.events.keys) + limits.APPLY_EVENTS_MAX
        for index in range(machine.applied + 1, end + 1):
            entry = raft.log.entry(index)
            try:
                self._after_apply(entry, machine.apply(entry))
            except DamagedRow as damaged:
                machine.tear(damaged)
                break
            if len(machine.events.keys) >= enough:
                break
        self.freshness.on_applied(self.applied)
        return machine.applied < last

    def _after_apply(self, entry: Entry, result: ApplyResult) -> None:
        if isinstance(result, Sequenced):
            for origin, sequence in result.watermarks.items():
                self.holder.on_sequenced(origin, sequence)
            if self.is_leader and entry.term == self.raft.term:
                self._sequencer.on_applied()
        elif isinstance(result, Retired):
            self.holder.on_sequenced(result.last, EVERYTHING)
        if self.is_leader and entry.index == self.raft.term_start_index:
            # Only now the watermarks say everything that earlier leaders put into the log.
            self._sequencer.start()
        if entry.kind == ENTRY_CONFIGURATION:
            self.raft.configurations.on_applied(entry.index)
        waiting = self.waiting.take(entry.index)
        if waiting is not None:
            # Another term's entry took the place: ours can never be committed (Log Matching, section 3.5).
            outcome = result if waiting.term == entry.term else self._no_leader()
            self._replies.append(Reply(waiting.token, outcome))

    def _give_up_waiting(self, lost: Callable[[Index, PendingProposal], bool]) -> None:
        """Proposals that are `lost` here: whether another replica brings them back, nobody can know."""
        for waiting in self.waiting.take_all(lost):
            self._replies.append(Reply(waiting.token, self._unknown()))

    def _unknown(self) -> KvnodeError:
        return OutcomeUnknown(
            f"shard {self.shard}: {self.me.node} lost leadership while the write was in its log; it may or may not "
            "take effect: read the key before you write again",
            shard=self.shard,
        )


def _drained(queue: list[T]) -> tuple[T, ...]:
    taken = tuple(queue)
    queue.clear()
    return taken

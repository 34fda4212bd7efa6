"""Drives the replicas: drains their `Ready` objects, writes the WAL, and sends messages and responses.

The numbered steps in the comments refer to the contract in `shard.ready`.

Once per loop iteration, the driver drains every shard that was woken. Their records form one batch for the
WAL thread, and the next batch accumulates while that one is being synced (group commit). Responses that
depend on the disk are delivered in order, after their batch is durable.

A failed write is fatal: the driver calls `on_fatal` and acknowledges nothing more (invariant 8). A full disk
is not fatal: the batch is retried until there is space, and reads continue.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

import structlog

from kvnode import rules
from kvnode.invariant import InvariantViolated
from kvnode.observability.wal_timings import WalTimings, WalWrite
from kvnode.protocol.raft.role import Role
from kvnode.runtime.next_iteration import NextIteration
from kvnode.runtime.waiters import resolve
from kvnode.runtime.wal_batch import WalBatch
from kvnode.runtime.wal_replay import SNAPSHOT_MARK
from kvnode.runtime.worker import Worker
from kvnode.runtime.write_throttle import WriteThrottle
from kvnode.shard.ready import Ready
from kvnode.shard.replica import Replica
from kvnode.shard.superseded import Settled
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, NodeRecord, Record
from kvnode.types import Index, NodeName, Seconds, Shard, Term

logger = structlog.get_logger(__name__)

SPACE_RETRY_INTERVAL: Final[Seconds] = 0.25
DEFERRED_WAKE_DELAY: Final[Seconds] = 0.001
TIMER_RESOLUTION: Final[Seconds] = 0.001
"""The minimum delay when a timer is set again. uvloop fires shorter timers at once, which would spin."""
YIELD_ITERATIONS: Final = 16
YIELD_TIME_SHARE: Final = 0.5
"""After a drain has used up its work budget, applying yields for this many iterations of the event loop, but
at most for this share of that drain's duration.

A heartbeat, a vote or a handshake takes many iterations. If each of them applied a part of a backlog, those
exchanges would time out and cause elections (invariant 49).
"""


class Outbox(Protocol):
    """The destination of messages for peers, implemented by `PeerOutbox`."""

    def send(self, shard: Shard, to: NodeName, message: object) -> None: ...
    def want_append(self, shard: Shard, to: NodeName) -> None: ...
    def want_snapshot(self, shard: Shard, to: NodeName) -> None: ...
    def want_window(self, shard: Shard, to: NodeName) -> None: ...
    def want_eventual(self, at_once: bool) -> None: ...
    def want_round(self) -> None: ...
    def pump(self) -> None: ...


class LogWriter(Protocol):
    """Makes records durable. `storage.wal.Wal` is the implementation."""

    sync_s: float
    """The duration of the last fsync, in seconds."""

    def write(self, batch: Sequence[Record]) -> None: ...


class Driver:
    """Runs all replicas of a node on one event loop, with one shared WAL."""

    def __init__(
        self,
        replicas: dict[Shard, Replica],
        log: LogWriter,
        log_worker: Worker,
        loop: asyncio.AbstractEventLoop,
        on_fatal: Callable[[BaseException], None],
        times: WalTimings,
        *,
        outbox: Callable[[], Outbox],
        on_space_wanted: Callable[[], None],
        on_watched: Callable[[Shard], None],
        on_settled: Callable[[Shard, Sequence[Settled]], None],
        on_disk_stall_ended: Callable[[Seconds], None],
        on_seats_free: Callable[[int, Seconds], None],
        on_synced: Callable[[Seconds, int], None],
    ) -> None:
        """Create a driver that is idle until a shard is woken.

        Args:
            replicas: The node's replicas. The driver sees later changes of this dictionary.
            log: The WAL.
            log_worker: The thread that writes the WAL.
            loop: The event loop.
            on_fatal: Receives the error after which nothing is acknowledged.
            times: Records when each batch is written, committed and applied.
            outbox: Returns the outbox, which needs the driver and is therefore built after it.
            on_space_wanted: Called when a write finds the disk full.
            on_watched: Called when a watched shard may have applied an entry or accepted an eventual write.
            on_settled: Receives the eventual writes of a shard whose entries were just applied.
            on_disk_stall_ended: Receives the duration of a disk stall when it ends.
            on_seats_free: `Scheduler.free_seats`, for the seats of `hold_seats` in each durable batch.
            on_synced: Receives the duration and the approximate size of each sync of the WAL.
        """
        self.replicas = replicas
        self.loop = loop
        self.time: Callable[[], Seconds] = loop.time
        self.times = times
        self.out_of_space = False
        self.on_space_wanted = on_space_wanted
        self._outbox = outbox
        self._on_watched = on_watched
        self._on_settled = on_settled
        self._on_disk_stall_ended = on_disk_stall_ended
        self._on_seats_free = on_seats_free
        self._on_synced = on_synced
        self.batches_written = 0
        self.time_writing: Seconds = 0.0
        """The total time that those batches took as the event loop saw it."""
        self.time_throttled: Seconds = 0.0
        """The total time for which the throttle had delayed them."""
        self._log = log
        self._log_worker = log_worker
        self._on_fatal = on_fatal
        self._dirty: dict[Shard, None] = {}
        self._has_deferred_timer = False
        self._context = contextvars.copy_context()
        # Use the driver's own context, so that the batch does not inherit the first request's trace.
        self._next_drain = NextIteration(loop, partial(self.run, self._drain), self._context)
        self._stopped = False
        self._next = WalBatch()
        self.throttle = WriteThrottle()
        self._has_throttle_timer = False
        self._writing: WalBatch | None = None
        self._writing_since: Seconds = 0.0
        self._deadlines: dict[Shard, Seconds] = {}
        self._roles: dict[Shard, tuple[bool, Term, NodeName]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due: Seconds = 0.0
        self._is_apply_paused = False
        self._behind: dict[Shard, None] = {}
        """The shards that this node leads, and whose committed entries the last drain has not all applied."""
        self._synced_seats = 0
        self._seats_until: dict[Shard, Index] = {}
        """The indexes that must be applied before `_synced_seats` are freed."""
        self._yields_left = 0
        self._yield_until: Seconds = 0.0
        self._stalled = False
        self._stalled_since = 0.0
        self.writing_blocked = False
        """True while a batch waits for disk space."""
        self._idle_waiters: list[asyncio.Future[None]] = []

    # ---- events --------------------------------------------------------------------------------------------

    def wake(self, shard: Shard) -> None:
        """Schedule the shard to be drained, because its replica has handled an event."""
        self._dirty[shard] = None
        self._schedule()

    def wake_later(self, shard: Shard) -> None:
        """Drain the shard together with the next one that is woken, or after `DEFERRED_WAKE_DELAY`.

        Its new entries then share a WAL write and an append with those of other shards.
        """
        self._dirty[shard] = None
        if not self._next_drain.is_scheduled and not self._has_deferred_timer:
            self._has_deferred_timer = True
            self.loop.call_later(DEFERRED_WAKE_DELAY, self._on_deferred_timer, context=self._context)

    def hurry(self) -> None:
        """Drain the shards of `wake_later` now, because a request may be waiting for their entries."""
        if self._dirty:
            self._schedule()

    def _on_deferred_timer(self) -> None:
        self._has_deferred_timer = False
        self.hurry()

    def hold_seats(self, seats: int) -> None:
        """Keep a write's seats until the next batch is durable, and a backlog before it is applied."""
        self._next.seats += seats
        self._schedule()

    def pause_applying(self, is_paused: bool) -> None:
        """Stop or resume applying entries. Small entries can fill the memtables faster than a flush."""
        if is_paused != self._is_apply_paused:
            self._is_apply_paused = is_paused
            for shard in self.replicas:
                self.wake(shard)

    def forget(self, shard: Shard) -> None:
        """Drain a replica for the last time before it is removed from this node."""
        ready = self.replicas[shard].ready(self.time())
        self._collect(shard, self.replicas[shard], ready, self._outbox())
        for table in (self._dirty, self._deadlines, self._roles, self._behind):
            table.pop(shard, None)
        self._schedule()

    def send_eventual_now(self) -> None:
        """Send the pending eventual writes to the peers without waiting for the replication interval."""
        self._outbox().want_eventual(at_once=True)

    def write_node_record(self, record: NodeRecord) -> asyncio.Future[None]:
        """Add a node record to the next batch. The future completes when the record is durable."""
        return self._write_record(record)

    def write_hard_state(self, shard: Shard, term: Term, vote: NodeName) -> asyncio.Future[None]:
        """Persist the term and vote of a replica that is being removed."""
        return self._write_record(HardStateRecord(shard, term, vote, 0))

    def write_snapshot_mark(self, shard: Shard, index: Index, term: Term) -> asyncio.Future[None]:
        """Persist the marker of a snapshot up to (index, term). See `ShardRecovery.on_entry`."""
        return self._write_record(EntryRecord(shard, index, term, SNAPSHOT_MARK, b""))

    def _write_record(self, record: Record) -> asyncio.Future[None]:
        future: asyncio.Future[None] = self.loop.create_future()
        self._next.records.append(record)
        self._next.waiters.append(future)
        self._schedule()
        return future

    def stop(self) -> None:
        """Stop draining, writing and responding."""
        self._stopped = True
        if self._timer:
            self._timer.cancel()

    def drained(self) -> asyncio.Future[None]:
        """Return a future that completes when all queued records are durable. A full disk delays it."""
        waiter: asyncio.Future[None] = self.loop.create_future()
        if self._has_work and not self._stopped:
            self._idle_waiters.append(waiter)
        else:
            waiter.set_result(None)
        return waiter

    @property
    def _has_work(self) -> bool:
        """True if records may be on their way to the WAL. The last of them always reaches `_complete`."""
        is_queued = bool(self._next.records) or self.throttle.is_holding
        return bool(self._writing or is_queued or self._next_drain.is_scheduled)

    @property
    def disk_wait(self) -> Seconds:
        """The time for which the current WAL write has been running, or 0 if there is none."""
        return self.time() - self._writing_since if self._writing else 0.0

    def check_disk_stall(self, stall_after: Seconds, read_wait: Seconds = 0.0) -> None:
        """Check for a disk stall, so that a leader with a hung disk steps down (invariant 6).

        Call this regularly. `read_wait` is the age of the store's oldest read in flight.
        """
        waited = max(self.disk_wait, read_wait)
        stalled = waited > stall_after
        if stalled != self._stalled:
            self._stalled = stalled
            if stalled:
                self._stalled_since = self.time() - waited
            else:
                self._on_disk_stall_ended(self.time() - self._stalled_since)
            logger.warning("disk stalled" if stalled else "disk stall ended", waited_ms=round(waited * 1000))
            for shard, replica in self.replicas.items():
                replica.raft.on_disk_stalled(stalled, self.time())
                self.wake(shard)

    # ---- draining ------------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        if not self._stopped:
            self._next_drain.schedule()

    def _drain(self) -> None:
        if self._stopped:
            return
        now = self.time()
        outbox = self._outbox()
        dirty = self._dirty
        self._dirty = {}
        earliest = math.inf
        work = 0
        began = self.times.clock()
        is_yielding = self._yields_left > 0 and began < self._yield_until
        self._yields_left = self._yields_left - 1 if is_yielding else 0
        unfinished: list[Shard] = []
        for shard in dirty:
            replica = self.replicas.get(shard)
            if replica is None:  # The replica has been removed.
                continue
            events = replica.machine.events
            events.now = self.times.clock()
            meter = replica.machine.meter
            work_before = meter.total
            replica.may_sequence = work < rules.APPLY_WORK_MAX and not is_yielding
            replica.may_apply = replica.may_sequence and not self._is_apply_paused
            ready = replica.ready(now)
            work += meter.total - work_before
            if events.is_watched:
                self._on_watched(shard)
            self._deadlines[shard] = ready.deadline
            earliest = min(earliest, ready.deadline)
            if ready.replies:
                self.times.on_apply(shard, replica.applied)
            if ready.settled:
                self._on_settled(shard, ready.settled)
            self._collect(shard, replica, ready, outbox)
            if ready.more and replica.is_leader and not self._is_apply_paused:
                self._behind[shard] = None
            elif self._behind:
                self._behind.pop(shard, None)
            if ready.more and replica.may_apply:
                unfinished.append(shard)
            elif ready.more and not self._is_apply_paused:
                self.wake(shard)
        for shard in unfinished:  # The shards that have not had their turn go first in the next iteration.
            self.wake(shard)
        if work >= rules.APPLY_WORK_MAX and not is_yielding:
            ended = self.times.clock()
            self._yields_left = YIELD_ITERATIONS
            self._yield_until = ended + YIELD_TIME_SHARE * (ended - began)
        if self._synced_seats:
            self._maybe_free_seats()
        self._start_write()
        outbox.pump()
        if self._deadlines and (self._timer is None or earliest < self._timer_due):
            self._arm(now)

    def _collect(self, shard: Shard, replica: Replica, ready: Ready, outbox: Outbox) -> None:
        batch = self._next
        self._log_role(shard, replica)
        # Step 1: requests do not wait for this node's disk.
        for send in ready.send:
            outbox.send(shard, send.to, send.message)
        for peer in ready.append_to:
            outbox.want_append(shard, peer)
        for peer in ready.snapshot_to:
            outbox.want_snapshot(shard, peer)
        for peer in ready.window_for:
            outbox.want_window(shard, peer)
        if ready.round_wanted:
            outbox.want_round()
        # Step 2: records enter the WAL in the order of the `Ready` objects. Responses join the same batch, so
        # that they wait for it (step 3).
        if ready.durable:
            records = batch.records
            if ready.hard_state:
                term, vote, commit = ready.hard_state
                records.append(HardStateRecord(shard, term, vote, commit))
            for entry in ready.entries:
                records.append(EntryRecord(shard, entry.index, entry.term, entry.kind, entry.data))
            for data in ready.eventual:
                records.append(EventualRecord(shard, data))
            batch.positions.append((replica, ready.durable))
        batch.answers.extend(ready.answers)
        batch.accepted.extend(ready.accepted)
        # Step 4: committed results are delivered at once.
        for reply in ready.replies:
            resolve(reply.token, reply.result)

    def _log_role(self, shard: Shard, replica: Replica) -> None:
        raft = replica.raft
        # Pre-votes do not count as a change, because a partitioned node repeats them indefinitely.
        role = (raft.role is Role.LEADER, raft.term, raft.leader)
        if shard not in self._roles or role != self._roles[shard]:
            self._roles[shard] = role
            logger.info("role", shard=shard, term=raft.term, role=raft.role.value, leader=raft.leader)

    def _arm(self, now: Seconds) -> None:
        # A timer that fires early is harmless, and cheaper than resetting it on every heartbeat.
        due = math.inf
        for deadline in self._deadlines.values():
            due = min(due, max(deadline, now))
        if self._timer is None or due < self._timer_due:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self.loop.call_at(due, self._on_timer)
            self._timer_due = due

    def _on_timer(self) -> None:
        now = self.time()
        self._timer = None
        try:
            for shard, due in self._deadlines.items():  # Step 5.
                if due <= now and shard in self.replicas:
                    self.replicas[shard].on_time(now)
                    self.wake(shard)
        except (Exception, InvariantViolated) as error:
            self.fatal(error)
        if (
            self._timer is None
            and self._deadlines
            and not self._next_drain.is_scheduled
            and not self._stopped
        ):
            self._arm(now + TIMER_RESOLUTION)

    # ---- the WAL -------------------------------------------------------------------------------------------

    def _start_write(self) -> None:
        if self._writing is not None:
            return
        batch = self._next
        throttle = self.throttle
        if throttle.bytes_per_s or throttle.is_holding:
            self._next = WalBatch()
            now = self.time()
            batch = throttle.exchange(batch, now, bool(self._idle_waiters))
            if throttle.is_holding and not self._has_throttle_timer:
                self._has_throttle_timer = True
                delay = max(throttle.due - now, TIMER_RESOLUTION)
                self.loop.call_later(delay, self._on_throttle_timer, context=self._context)
        if batch.is_empty and not self._idle_waiters:
            return
        self._next = WalBatch()
        self._submit(batch)

    def _on_throttle_timer(self) -> None:
        self._has_throttle_timer = False
        self._schedule()

    def _submit(self, batch: WalBatch) -> None:
        if not batch.records:
            self._complete(batch)
            return
        if self._writing is None:  # A batch that keeps finding no space counts as a disk stall.
            self._writing_since = self.time()
        self._writing = batch
        write = self.times.on_submit(len(batch.records), batch.ends())
        write.was_throttled = batch.throttled_for > 0
        self._log_worker.submit(self._write, batch.records, write).add_done_callback(
            lambda future: self._on_written(batch, write, future)
        )

    def _write(self, records: Sequence[Record], write: WalWrite) -> None:
        """Write and sync the records. This runs on the WAL thread."""
        write.began = self.times.clock()
        self._log.write(records)
        write.write_s = self.times.clock() - write.began
        write.fsync_s = self._log.sync_s

    def _on_written(self, batch: WalBatch, write: WalWrite, future: asyncio.Future[None]) -> None:
        # Retrieve the exception even after a stop, or asyncio would later log it as never retrieved.
        error = None if future.cancelled() else future.exception()
        if self._stopped or future.cancelled():
            return
        self.writing_blocked = isinstance(error, OutOfSpace)
        if isinstance(error, OutOfSpace):
            self._on_out_of_space(batch, error)
            return
        if error is not None:
            self.fatal(error)  # Step 6: nothing in the batch is ever acknowledged.
            return
        try:
            self._writing = None
            self.batches_written += 1
            self.time_writing += self.time() - self._writing_since
            self.time_throttled += batch.throttled_for
            self.times.on_written(write)
            self._on_synced(write.fsync_s, batch.growth_bytes())
            self._complete(batch)
            self._schedule()
        except (Exception, InvariantViolated) as violated:
            self.fatal(violated)

    def _complete(self, batch: WalBatch) -> None:
        """Notify the replicas and deliver the responses of a batch that is durable (step 3)."""
        now = self.time()
        eventual = False
        led_elsewhere = False
        for replica, position in batch.positions:
            replica.on_durable(position, now)
            self.times.on_commit(replica.shard, replica.raft.commit, replica.me.node)
            if position.eventual:
                eventual = True
                led_elsewhere = led_elsewhere or not replica.is_leader
            self.wake(replica.shard)
        for answer in batch.answers:
            resolve(answer.token, answer.message)
        for reply in batch.accepted:
            resolve(reply.token, reply.result)
        for token in batch.waiters:
            resolve(token, None)
        if batch.seats:
            if not self._synced_seats:
                self._seats_until = {shard: self.replicas[shard].raft.commit for shard in self._behind}
            self._synced_seats += batch.seats
            self._maybe_free_seats()
        if eventual:
            self._outbox().want_eventual(at_once=led_elsewhere)
        if self._idle_waiters and not self._has_work:
            waiters = self._idle_waiters
            self._idle_waiters = []
            for waiter in waiters:
                resolve(waiter, None)

    def _maybe_free_seats(self) -> None:
        """Free the synced seats, unless applying is behind. Its backlog would delay all flows alike."""
        seats = self._synced_seats
        for shard, index in self._seats_until.items():
            if shard in self._behind and self.replicas[shard].applied < index:
                seats = 0  # The call still tells the scheduler that the disk does not hang.
        self._synced_seats -= seats
        self._on_seats_free(seats, 0.0 if self.throttle.bytes_per_s else self._log.sync_s)

    def _on_out_of_space(self, batch: WalBatch, error: OutOfSpace) -> None:
        self.set_out_of_space(True, str(error))
        self.on_space_wanted()
        self.loop.call_later(SPACE_RETRY_INTERVAL, self._resubmit, batch)

    def _resubmit(self, batch: WalBatch) -> None:
        if not self._stopped:
            self._submit(batch)

    def set_out_of_space(self, full: bool, reason: str = "") -> None:
        """Start or stop rejecting writes because the disk is full. See `Raft.on_disk_full`."""
        if full == self.out_of_space:
            return
        self.out_of_space = full
        for replica in self.replicas.values():
            replica.raft.on_disk_full(full)
        if full:
            logger.error("out of space: writes are rejected, reads are still served", error=reason)
        else:
            logger.info("disk space is available again: writes are accepted")

    def run(self, step: Callable[..., None], *arguments: Any) -> None:
        """Call a function that advances the protocol cores. Any exception is fatal to the node."""
        try:
            step(*arguments)
        except (Exception, InvariantViolated) as error:
            self.fatal(error)

    def fatal(self, error: BaseException) -> None:
        """Stop permanently and report the error. Nothing is acknowledged after this call."""
        self.stop()
        self._on_fatal(error)

"""Sends and installs shard snapshots, for followers that need entries which the leader has discarded.

See Ongaro 2014, chapter 5. The sender reads the shard's flushed rows from one consistent view of the store.
The receiver writes the rows to the shard's inactive side in small transactions, between which flushes run.
One last transaction switches sides, and keeps its own pending eventual writes. A crash leaves either the old
state or the new one (invariant 47).

A receiver without disk space for both states discards its replica, and the next transfer fills an empty one.
Invariant: it does so only if a majority without it has every entry of its log that can be committed.

Only a few snapshots are sent at once. Invariant: a FAILED peer never keeps another peer waiting, because a
majority may depend on that other peer.

Snapshots are paced so that client requests take priority. The exception is a snapshot that follows another
with no entry in between: the log outran the first one, and would outrun every further one at the same pace.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import google_crc32c
import structlog

from kvapi.v1 import replication_pb2
from kvcommon.futures import shield
from kvnode import limits
from kvnode.errors import Corrupt, CorruptRow, KvnodeError
from kvnode.observability.background_spans import BackgroundTracer
from kvnode.peer.incoming_snapshot import IncomingSnapshot
from kvnode.peer.snapshot_progress import SnapshotProgress
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.raft import follower, leader
from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.pacer import Pacer
from kvnode.runtime.prefetch import Prefetcher, ScanPrefetch
from kvnode.runtime.sweeper import Sweeper
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.worker import Worker
from kvnode.shard.event_buffer import EventBuffer
from kvnode.shard.pending_rows import LOCAL
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import META, Position
from kvnode.shard.state_machine import StateMachine
from kvnode.space.accounting import Space
from kvnode.storage.disk import Disk, DiskFailed, OutOfSpace, retry_if_full
from kvnode.storage.memtable import Table
from kvnode.storage.snapshot import encode_chunks
from kvnode.storage.store import Row, Store
from kvnode.types import Index, NodeName, Seconds, Shard, Term

logger = structlog.get_logger(__name__)

STALLED_AFTER: Seconds = 30.0
"""The time without progress after which a transfer yields to another peer's, and its receiver discards it."""
POLL_INTERVAL: Seconds = 0.5
INSTALL_TIMEOUT: Seconds = 600.0
"""The time for which a receiver may hold a chunk, because it waits for a flush or a sweep on a slow disk.

A dead peer's connection fails much sooner.
"""
SEND_TIMEOUT: Seconds = 7 * 24 * 3600.0
"""The timeout of a whole transfer. It is long enough for a shard of any size."""
ABANDONED_AFTER: Seconds = 5.0
"""A node that is short of space discards a snapshot that is idle for this long, if it needs the space."""
PAUSE_MIN: Seconds = 1.0
PAUSE_MAX: Seconds = 60.0
"""The bounds of the exponential backoff after a snapshot did not fit."""
PAUSE_FACTOR = 4
"""The pause also lasts this many times as long as the attempt, which may have written a whole shard."""
EVENTS_SIZE_BYTES_MAX = limits.PEER_MESSAGE_SIZE_BYTES_MAX // 2 - 1024 * 1024
"""The events that fit into a snapshot's last chunk beside the largest row."""
NO_DISK_SPACE_ADVICE = "Give this node more space, or delete keys, which makes the snapshot smaller"


class _Refusal(NamedTuple):
    """The pause after a snapshot did not fit. It ends early if the disk space exceeds `space_bytes`."""

    backoff: Seconds
    until: Seconds
    space_bytes: int


@dataclass(eq=False)
class Snapshots:
    """Sends snapshots to followers, and installs those that leaders send to this node."""

    driver: Driver
    replicas: Mapping[Shard, Replica]
    tables: Mapping[Shard, Table]
    disk: Disk
    store: Store
    sweeper: Sweeper
    flusher: Flusher
    store_worker: Worker
    transport: Transport
    pacer: Pacer
    has_failed: Callable[[NodeName], bool]
    space: Space
    tracer: BackgroundTracer
    prefetcher: Prefetcher
    discard_replica: Callable[[Shard], None]
    """Replaces a replica by an empty one that keeps its vote, its floor and its pending eventual writes."""

    def __post_init__(self) -> None:
        # The numbers of snapshots since the node started, by outcome.
        self.sent = 0
        self.not_sent = 0
        self.installed = 0
        self.not_installed = 0
        self._incoming: dict[Shard, IncomingSnapshot] = {}
        """The transfer that owns each shard's inactive side. No other transfer may write to that side."""
        self._refusals: dict[Shard, _Refusal] = {}
        self._sending = asyncio.Semaphore(limits.SNAPSHOTS_SENT_AT_ONCE_MAX)
        self._transfers: dict[tuple[NodeName, Shard], asyncio.Event] = {}
        """The snapshots that are being sent or are waiting to be sent. Each event is set at the end."""
        self.progress = SnapshotProgress(self.driver.loop.time, self._transfers.keys())
        self._logged_errors: dict[tuple[NodeName, Shard], str] = {}
        """The last delivery error that was logged for each peer and shard."""
        self._delivered_index: dict[tuple[NodeName, Shard], Index] = {}
        self._installed_index: dict[Shard, Index] = {}
        """The last index of the previous snapshot that was delivered, or installed."""
        self._installs = BackgroundTasks(self.driver.loop, self._on_install_failed)

    def set_peers(self, peers: Collection[NodeName]) -> None:
        """Forget the snapshots that were sent to removed members."""
        self._logged_errors = {key: error for key, error in self._logged_errors.items() if key[0] in peers}
        self._delivered_index = {
            key: index for key, index in self._delivered_index.items() if key[0] in peers
        }

    async def send(self, to: NodeName, shard: Shard, reason: str = "") -> None:
        """Send the peer a snapshot of the shard as of the last flush. Log `reason`, or else Raft's."""
        # A repair and Raft can both ask for one, and two transfers at once would abort each other.
        while (other := self._transfers.get((to, shard))) is not None:
            await other.wait()
        self._transfers[to, shard] = asyncio.Event()
        try:
            async with self._sending:
                replica = self.replicas.get(shard)
                if replica is not None:  # The replica may have been removed during the wait.
                    await self._send(to, replica, reason)
        finally:
            self._transfers.pop((to, shard)).set()

    def _abort_if_blocking_others(self, to: NodeName) -> None:
        """Raise `PeerUnreachable` if the peer has failed and other snapshots are waiting.

        If none is waiting, the transfer continues: a peer that only paused should not lose hours of work.
        """
        if len(self._transfers) > limits.SNAPSHOTS_SENT_AT_ONCE_MAX and self.has_failed(to):
            raise PeerUnreachable(f"{to} has failed, and other snapshots are waiting to be sent")

    def _blocks_other_peers(self, to: NodeName) -> bool:
        is_queued = len(self._transfers) > limits.SNAPSHOTS_SENT_AT_ONCE_MAX
        return is_queued and any(peer != to for peer, _ in self._transfers)

    async def _send(self, to: NodeName, replica: Replica, reason: str) -> None:
        if not replica.is_leader:
            return
        shard = replica.shard
        term = replica.raft.term
        index = 0
        success = False
        began = self.driver.loop.time()
        progress = replica.raft.progress.get(to)
        is_urgent = progress is not None and _follows(self._delivered_index.get((to, shard)), progress.match)
        if (to, shard) not in self._logged_errors:  # Retries to a peer that is down would flood the log.
            reason = reason or (progress.snapshot_reason if progress else "")
            logger.info("snapshot started", shard=shard, to=to, reason=reason)
        try:
            self._abort_if_blocking_others(to)
            if progress is not None and replica.flushed <= progress.applied < replica.applied:
                await self.flusher.flush()  # The follower already has the state of the last flush.
            with ExitStack() as stack:
                async with self.flusher.lock:
                    # The lock excludes flushes, so the rows and their log position are from one transaction.
                    rows = stack.enter_context(self.store.snapshot(shard))
                    header = StateMachine.position(self.store.get(shard, META))
                    prefetch = ScanPrefetch(self.prefetcher, shard, self.store.newest_tree())
                index = header.index
                leader.on_snapshot_started(replica.raft, to, index)
                rows = stack.enter_context(self.progress.track(to, replica, rows))
                chunks = self._chunks(rows, prefetch, is_urgent)
                response = await self._deliver(to, self._requests(to, replica, term, header, chunks))
            if success := response.success:
                self._delivered_index[to, shard] = index
            self.sent += success
            self.not_sent += not success
            self._logged_errors.pop((to, shard), None)
            logger.info("snapshot sent", shard=shard, to=to, index=index, success=success)
        except (PeerUnreachable, KvnodeError) as error:
            self.not_sent += 1
            # Retries repeat the error, so log it only once.
            if self._logged_errors.get((to, shard)) != str(error):
                self._logged_errors[to, shard] = str(error)
                logger.warning("snapshot not delivered", shard=shard, to=to, index=index, error=str(error))
        finally:
            self.tracer.on_snapshot_sent(shard, to, index, success, self.driver.loop.time() - began)
            if replica.is_leader and replica.raft.term == term:
                leader.on_snapshot_done(replica.raft, to, index, success, self.driver.loop.time())
                self.driver.wake(shard)

    async def _deliver(
        self, to: NodeName, requests: AsyncIterator[replication_pb2.InstallSnapshotRequest]
    ) -> replication_pb2.InstallSnapshotResponse:
        """Stream the chunks and return the response. Raise `PeerUnreachable` if the transfer stalls."""
        now = self.driver.loop.time
        progress_at = now()
        is_sent = False

        async def counted() -> AsyncIterator[replication_pb2.InstallSnapshotRequest]:
            nonlocal progress_at, is_sent
            # The stream then ends before its last chunk, so the peer installs nothing.
            with suppress(CorruptRow):
                async for request in requests:
                    progress_at = now()
                    is_sent = request.done
                    yield request

        sending = asyncio.ensure_future(self.transport.install_snapshot(to, counted(), SEND_TIMEOUT))
        try:
            while True:
                await asyncio.wait((sending,), timeout=POLL_INTERVAL)
                if sending.done():
                    return sending.result()
                self._abort_if_blocking_others(to)
                timeout = STALLED_AFTER if self._blocks_other_peers(to) and not is_sent else INSTALL_TIMEOUT
                if now() - progress_at >= timeout:
                    raise PeerUnreachable(f"the snapshot transfer to {to} made no progress for {timeout:g} s")
        finally:
            sending.cancel()
            del sending  # Break the reference cycle from the task's exception to this frame.

    async def _chunks(
        self, rows: Iterable[Row], prefetch: ScanPrefetch, is_urgent: bool
    ) -> AsyncIterator[bytes]:
        """Read the chunks on the event loop, each after its pages have been loaded (ADR 33)."""
        shared = prefetch.follow(row for row in rows if not row[0].startswith(LOCAL))
        await prefetch.before_step()
        async for data in self.pacer.on_loop(
            encode_chunks(shared, limits.SNAPSHOT_CHUNK_SIZE_BYTES), is_urgent=is_urgent
        ):
            yield data
            await prefetch.before_step()

    async def _requests(
        self, to: NodeName, replica: Replica, term: Term, header: Position, chunks: AsyncIterator[bytes]
    ) -> AsyncIterator[replication_pb2.InstallSnapshotRequest]:
        """Yield the chunks while the replica leads in `term`, so a deposed leader never uses a later term."""
        offset = 0
        previous = None
        async for data in chunks:
            if not (replica.is_leader and replica.raft.term == term):
                return
            request = _request(replica.shard, term, header, offset, data)
            request.others_index = leader.allow_discarding(replica.raft, to, header.index, self.driver.time())
            if previous is not None:
                yield previous
            previous = request
            offset += len(data)
        last = previous if previous is not None else _request(replica.shard, term, header, 0, b"")
        last.done = True
        if to not in replica.raft.voters:  # A move may replace all replicas that have these events.
            last.events = replica.machine.events.export(header.index, EVENTS_SIZE_BYTES_MAX)
        yield last

    async def on_chunk(
        self, request: replication_pb2.InstallSnapshotRequest
    ) -> replication_pb2.InstallSnapshotResponse | None:
        """Receive a chunk. Return a response if the transfer is over, or None if more chunks are needed."""
        replica = self.replicas.get(request.shard)
        sender = request.message.from_node
        now = self.driver.loop.time()
        if replica is None or not replica.raft.on_snapshot_offered(sender, request.term, now):
            return replication_pb2.InstallSnapshotResponse(success=False)
        self.driver.wake(request.shard)
        if not self._needs(replica, request.last_index):
            return replication_pb2.InstallSnapshotResponse(success=True)
        if replica.installing or self._installs.closed:
            return replication_pb2.InstallSnapshotResponse(success=False)
        incoming = self._incoming.get(request.shard)
        if request.offset == 0 and self._admit(replica, sender):
            incoming = IncomingSnapshot(replica, request, now)
            self._incoming[request.shard] = incoming
        elif request.offset == 0 or incoming is None or not incoming.includes(request):
            return replication_pb2.InstallSnapshotResponse(success=False)
        incoming.handlers += 1
        try:
            if not await self._receive(incoming, request):
                return replication_pb2.InstallSnapshotResponse(success=False)
            if not request.done:
                return None
            await shield(self._start_install(incoming, request))
        except (Corrupt, ValueError, OutOfSpace) as error:
            self.not_installed += 1
            self._discard(incoming)
            if isinstance(error, OutOfSpace):
                self._on_no_disk_space(incoming, request, str(error))
            else:
                logger.warning("snapshot rejected", shard=request.shard, sender=sender, error=str(error))
            return replication_pb2.InstallSnapshotResponse(success=False)
        finally:
            incoming.handlers -= 1
            incoming.active_at = self.driver.loop.time()
        # The floor of a replica that was removed meanwhile may not cover the snapshot. If the shard returned,
        # an acknowledgement would make the directory look stale (invariant 52).
        return replication_pb2.InstallSnapshotResponse(success=self.replicas.get(request.shard) is replica)

    async def _receive(
        self, incoming: IncomingSnapshot, request: replication_pb2.InstallSnapshotRequest
    ) -> bool:
        """Take a chunk, and write a step if one is complete. Return False if the transfer must end."""
        replica = incoming.replica
        if request.offset == 0:
            await self.sweeper.clear(replica.shard)
            incoming.is_side_empty = True
            incoming.file_bytes = self.store.size_bytes
        if not self._may_write(incoming):
            return False
        incoming.add(request)
        if incoming.buffered_bytes < self.flusher.step_bytes(len(self._incoming)) and not request.done:
            return True
        try:
            self.space.check_snapshot(replica.shard, incoming.buffered_bytes, incoming.file_bytes)
        except OutOfSpace:
            await self.sweeper.finish()  # The old rows of other shards may be in the way.
            if not self._may_write(incoming):
                return False
            self.space.check_snapshot(replica.shard, incoming.buffered_bytes, incoming.file_bytes)
        is_urgent = _follows(self._installed_index.get(replica.shard), replica.applied)

        def pace(rows: Iterable[Row]) -> Iterable[Row]:
            # A flush waits for the store thread, so the step must not pause while one is running.
            return self.pacer.on_thread(rows, lambda: is_urgent or self.flusher.lock.locked())

        write = partial(incoming.write, self.disk, self.store, incoming.take(), request.done, pace)
        step = asyncio.ensure_future(self.store_worker.submit(write))
        step.add_done_callback(self._on_step_done)
        await shield(step)
        return self._may_write(incoming)

    def _on_step_done(self, step: asyncio.Future[None]) -> None:
        """Stop the node after a failed sync, even if the sender has cancelled the RPC (invariant 8)."""
        if not step.cancelled() and isinstance(error := step.exception(), DiskFailed):
            self.driver.fatal(error)

    def _may_write(self, incoming: IncomingSnapshot) -> bool:
        """Return True if the transfer owns its shard's inactive side. This may change at every `await`."""
        replica = incoming.replica
        return (
            self._incoming.get(replica.shard) is incoming
            and self.replicas.get(replica.shard) is replica
            and incoming.is_side_empty
            and not replica.installing
            and not self._installs.closed
        )

    def _on_no_disk_space(
        self, incoming: IncomingSnapshot, request: replication_pb2.InstallSnapshotRequest, reason: str
    ) -> None:
        """Discard the replica if that is safe and may free enough space. Otherwise pause snapshots."""
        replica = incoming.replica
        shard = replica.shard
        sender = request.message.from_node
        if (
            self.replicas.get(shard) is replica
            and replica.raft.term == request.term
            and not replica.installing
            and replica.applied > 0
            and self.space.may_fit_after_discarding(sender)
            and follower.is_redundant(
                replica.raft, request.last_index, request.last_term, request.others_index
            )
        ):
            logger.warning(
                "discarding the replica's old rows to make room for a snapshot", shard=shard, why=reason
            )
            self._refusals.pop(shard, None)
            self.discard_replica(shard)
        else:
            logger.warning(
                "snapshot rejected", shard=shard, sender=sender, error=f"{reason}. {NO_DISK_SPACE_ADVICE}"
            )
            self._pause(incoming, sender)

    def _pause(self, incoming: IncomingSnapshot, sender: NodeName) -> None:
        """Refuse the shard's snapshots for a while, because each attempt would fill the store again."""
        now = self.driver.loop.time()
        previous = self._refusals.get(incoming.replica.shard)
        backoff = min(2 * previous.backoff, PAUSE_MAX) if previous else PAUSE_MIN
        # The first attempt may have failed only because the snapshots of other shards arrived with it.
        until = now + max(backoff, PAUSE_FACTOR * (now - incoming.began_at) if previous else 0.0)
        space_bytes = self.space.snapshot_space_bytes(sender) + self.space.measured.step_bytes_max
        self._refusals[incoming.replica.shard] = _Refusal(backoff, until, space_bytes)
        self.space.on_snapshot_refused()

    def _admit(self, replica: Replica, sender: NodeName) -> bool:
        """Return True if a snapshot of the replica's shard may start to arrive.

        When space is short, only one is received at a time, because two at once could both fail forever.
        """
        shard = replica.shard
        refusal = self._refusals.get(shard)
        space_bytes = self.space.snapshot_space_bytes(sender)
        if refusal and self.driver.loop.time() < refusal.until and space_bytes <= refusal.space_bytes:
            self.space.on_snapshot_refused()
            return False
        is_short = self.space.is_short_for_snapshots or not self._refusals.keys().isdisjoint(
            [shard, *self._incoming]
        )
        others = [incoming for other, incoming in self._incoming.items() if is_short and other != shard]
        if not all(self._is_idle(incoming, ABANDONED_AFTER) for incoming in others):
            return False
        for incoming in others:
            self._discard(incoming)
        return True

    def is_receiving(self) -> bool:
        """Return True if a snapshot is being received or installed."""
        return bool(self._incoming)

    def discard_abandoned(self) -> None:
        """Delete the rows of the transfers that their senders have abandoned."""
        timeout = ABANDONED_AFTER if self.space.wants_inactive_bytes else STALLED_AFTER
        for incoming in list(self._incoming.values()):
            if self._is_idle(incoming, timeout):
                self._discard(incoming)

    def _is_idle(self, incoming: IncomingSnapshot, timeout: Seconds) -> bool:
        is_busy = incoming.handlers or incoming.replica.installing
        return not is_busy and self.driver.loop.time() >= incoming.active_at + timeout

    def _discard(self, incoming: IncomingSnapshot) -> None:
        """End a transfer and sweep the inactive side, unless another transfer owns that side by now."""
        shard = incoming.replica.shard
        if self._incoming.get(shard) is incoming:
            del self._incoming[shard]
            self.sweeper.sweep(shard)

    def _needs(self, replica: Replica, index: Index) -> bool:
        return index > replica.applied or (
            index == replica.applied and replica.shard in self.store.corrupt_shards
        )

    def _start_install(
        self, incoming: IncomingSnapshot, request: replication_pb2.InstallSnapshotRequest
    ) -> asyncio.Task[None]:
        """Start the installation in its own task, so that it completes even if the RPC is cancelled.

        Nothing may come between the store's transaction and the reload of the state machine.
        """
        incoming.replica.installing = True
        task = self._installs.start(self._install(incoming, request), f"install shard {request.shard}")
        assert task is not None
        return task

    def _on_install_failed(self, error: BaseException) -> None:
        if not isinstance(error, Corrupt | ValueError | OutOfSpace):
            self.driver.fatal(error)

    async def stop(self) -> None:
        """Reject new installations, and wait for those in progress."""
        await self._installs.finish()

    async def _install(
        self, incoming: IncomingSnapshot, request: replication_pb2.InstallSnapshotRequest
    ) -> None:
        replica = incoming.replica
        shard = replica.shard
        began = self.driver.loop.time()
        try:
            events = EventBuffer()
            if request.events:
                events.now = self.driver.times.clock()
                events.load(request.events, request.last_index)
            async with self.flusher.lock:
                if self.replicas.get(shard) is not replica:
                    raise ValueError("the replica was removed from this node during the transfer")
                if not self._needs(replica, request.last_index):
                    return
                switch = partial(self.store.switch, shard, keeps_local=True, local_copy=replica.local_copy())
                await self.store_worker.submit(retry_if_full, self.disk, switch)
                self._discard(incoming)
                self.flusher.replaced[shard] = request.last_index
            if not replica.log_continues(request.last_index, request.last_term):
                # The marker must be durable before any entry after the snapshot. Otherwise a restart would
                # mistake the log's older entries for the snapshot's history. The lock is not held here,
                # because on a full disk the marker waits for a flush to truncate the WAL.
                await self.driver.write_snapshot_mark(shard, request.last_index, request.last_term)
            self.installed += 1
            self._refusals.pop(shard, None)
            self._installed_index[shard] = request.last_index
            self.tables[shard].reset()
            try:
                replica.on_snapshot_installed(request.last_index, request.last_term)
            except Corrupt as error:
                self.driver.fatal(error)  # Half of the state in memory still belongs to the old rows.
                raise
            if request.events:
                replica.machine.events.take_over(events)
            self.flusher.replaced.pop(shard)
            sender = request.message.from_node
            seconds = self.driver.loop.time() - began
            self.tracer.on_snapshot_installed(shard, sender, request.last_index, seconds)
            logger.info("snapshot installed", shard=shard, index=request.last_index, term=request.last_term)
        finally:
            replica.installing = False
            self._discard(incoming)
            self.driver.wake(shard)


def _follows(previous: Index | None, reached: Index) -> bool:
    """Return True if a follower has not got beyond its previous snapshot, or has had to discard it."""
    return previous is not None and reached in (0, previous)


def _request(
    shard: Shard, term: Term, header: Position, offset: int, data: bytes
) -> replication_pb2.InstallSnapshotRequest:
    return replication_pb2.InstallSnapshotRequest(
        shard=shard,
        term=term,
        last_index=header.index,
        last_term=header.term,
        offset=offset,
        data=data,
        crc32c=google_crc32c.value(data),
    )

"""Snapshots between nodes: a shard's flushed rows, for a follower whose next entry is cut (Ongaro 2014, chapter 5).

The sender reads one consistent view of the store; the receiver gathers the parts in a staging file and then replaces the
shard's rows in one synced transaction, keeping its own held eventual writes. A crash leaves the old state or the new one.

Only a few are sent at once. Invariant: a FAILED peer keeps no other waiting, which may be the one that a majority lacks.

They give way to callers, but for one that follows another without an entry between: the log has outrun the first, and would
outrun each of the same pace.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress

import google_crc32c
import structlog

from kvapi.v1 import replication_pb2
from kvnode import limits
from kvnode.errors import Corrupt, DamagedRow, KvnodeError
from kvnode.observability.background_spans import BackgroundTracer
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.raft import leader
from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.pacer import Pacer
from kvnode.runtime.space import Space
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.worker import Worker
from kvnode.shard.pending_rows import LOCAL
from kvnode.shard.replica import Replica
from kvnode.shard.row_validation import checked
from kvnode.shard.state import META, Position
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.disk import Disk, OutOfSpace
from kvnode.storage.memtable import Table
from kvnode.storage.snapshot import Staging, encode_chunks
from kvnode.storage.store import Store
from kvnode.types import Index, NodeName, Seconds, Shard, Term

logger = structlog.get_logger(__name__)

STALLED_AFTER: Seconds = 30.0
"""A peer that takes no part of a snapshot for so long gets it anew. (One that dies is noticed by its connection.)"""
LOOK_INTERVAL: Seconds = 0.5
INSTALL_TIMEOUT: Seconds = 600.0
"""From the last part until everything is installed."""
SEND_TIMEOUT: Seconds = 7 * 24 * 3600.0
"""However large the shard is: what goes on is not given up."""
ABANDONED_AFTER: Seconds = 5.0
"""A node that is short of space discards a snapshot that got no part for this long, if another one waits."""
NO_ROOM_ADVICE = (
    "Give this node more space. Replacing it with an empty data directory (kvctl node replace) works only if its disk holds "
    "the data and one more copy of a shard. Deleting keys frees nothing on this node; it only makes the snapshot smaller"
)


class Snapshots:
    """Sends and installs."""

    def __init__(
        self,
        driver: Driver,
        replicas: Mapping[Shard, Replica],
        tables: Mapping[Shard, Table],
        store: Store,
        disk: Disk,
        flusher: Flusher,
        store_worker: Worker,
        transport: Transport,
        background: Pacer,
        has_failed: Callable[[NodeName], bool],
        space: Space,
        tracer: BackgroundTracer,
    ) -> None:
        self._space = space
        self._driver = driver
        self._replicas = replicas
        self._tables = tables
        self._store = store
        self._disk = disk
        self._flusher = flusher
        self._store_worker = store_worker
        self._transport = transport
        self._background = background
        self._has_failed = has_failed
        self.sent = self.not_sent = self.installed = self.not_installed = 0
        """Snapshots since the start: brought to a peer, or not; taken from a leader, or refused."""
        self._staging: dict[Shard, tuple[tuple[NodeName, int, int], Staging]] = {}
        self._last_part_at: dict[Shard, Seconds] = {}
        """The time of the last part of each snapshot that is being received."""
        self._sending = asyncio.Semaphore(limits.SNAPSHOTS_SENT_AT_ONCE_MAX)
        self._wanted = 0
        """Those that are being sent, or wait for their turn."""
        self._told: dict[tuple[NodeName, Shard], str] = {}
        """Why the last snapshot for a peer was not delivered."""
        self._brought: dict[tuple[NodeName, Shard], Index] = {}
        self._taken: dict[Shard, Index] = {}
        """Where the last ones ended."""
        self._installs = BackgroundTasks(driver.loop, self._on_install_failed)
        self._tracer = tracer

    def set_peers(self, peers: Collection[NodeName]) -> None:
        """Forget the snapshots that were sent to removed members."""
        self._told = {key: why for key, why in self._told.items() if key[0] in peers}
        self._brought = {key: index for key, index in self._brought.items() if key[0] in peers}

    async def send(self, to: NodeName, shard: Shard) -> None:
        """Brings a peer the shard as the last flush left it."""
        self._wanted += 1
        try:
            async with self._sending:
                if (
                    replica := self._replicas.get(shard)
                ) is not None:  # This node may have given it up meanwhile.
                    await self._send(to, replica)
        finally:
            self._wanted -= 1

    def _give_way(self, to: NodeName) -> None:
        """Raises `PeerUnreachable`; only where others wait: a peer that has merely paused need not get hours' work anew."""
        if self._wanted > limits.SNAPSHOTS_SENT_AT_ONCE_MAX and self._has_failed(to):
            raise PeerUnreachable(f"{to} has failed, and other snapshots wait for their turn")

    async def _send(self, to: NodeName, replica: Replica) -> None:
        if not replica.is_leader:
            return
        shard = replica.shard
        term = replica.raft.term
        index = 0
        success = False
        began = self._driver.loop.time()
        progress = replica.raft.progress.get(to)
        is_urgent = progress is not None and progress.match == self._brought.get((to, shard))
        try:
            self._give_way(to)
            with ExitStack() as stack:
                async with self._flusher.lock:
                    # No flush runs: the rows and the position they stand for are of one transaction.
                    rows = stack.enter_context(self._store.snapshot(shard))
                    header = StateMachine.position(self._store.get(shard, META))
                index = header.index
                leader.on_snapshot_started(replica.raft, to, index)
                requests = self._requests(replica, term, header, rows)
                response = await self._deliver(to, requests, is_urgent=is_urgent)
            if success := response.success:
                self._brought[to, shard] = index
            self.sent += success
            self.not_sent += not success
            self._told.pop((to, shard), None)
            logger.info("snapshot sent", shard=shard, to=to, index=index, success=success)
        except (PeerUnreachable, KvnodeError) as error:
            self.not_sent += 1
            if self._told.get((to, shard)) != str(error):  # It is tried again and again.
                self._told[to, shard] = str(error)
                logger.warning("snapshot not delivered", shard=shard, to=to, index=index, error=str(error))
        finally:
            self._tracer.on_snapshot_sent(shard, to, index, success, self._driver.loop.time() - began)
            if replica.is_leader and replica.raft.term == term:
                leader.on_snapshot_done(replica.raft, to, index, success, self._driver.loop.time())
                self._driver.wake(shard)

    async def _deliver(
        self,
        to: NodeName,
        requests: Iterator[replication_pb2.InstallSnapshotRequest],
        *,
        is_urgent: bool = False,
    ) -> replication_pb2.InstallSnapshotResponse:
        """Raises `PeerUnreachable` once the peer takes nothing any more."""
        now = self._driver.loop.time
        taken_at = now()
        patience = STALLED_AFTER

        async def counted() -> AsyncIterator[replication_pb2.InstallSnapshotRequest]:
            nonlocal taken_at, patience
            with suppress(DamagedRow):  # It ends before its last part, and changes nothing.
                async for request in self._background.on_loop(requests, is_urgent=is_urgent):
                    taken_at = now()
                    patience = INSTALL_TIMEOUT if request.done else STALLED_AFTER
                    yield request

        sending = asyncio.ensure_future(self._transport.install_snapshot(to, counted(), SEND_TIMEOUT))
        try:
            while True:
                await asyncio.wait((sending,), timeout=LOOK_INTERVAL)
                if sending.done():
                    return sending.result()
                self._give_way(to)
                if now() - taken_at >= patience:
                    raise PeerUnreachable(f"{to} has taken nothing of a snapshot for {patience:g} s")
        finally:
            sending.cancel()
            del sending  # (Its error knows this frame.)

    def _requests(
        self, replica: Replica, term: Term, header: Position, rows: Iterable[tuple[bytes, bytes]]
    ) -> Iterator[replication_pb2.InstallSnapshotRequest]:
        """The parts, all of one term: a leader that is deposed on the way must not speak in its successor's name."""
        shared = (row for row in rows if not row[0].startswith(LOCAL))
        offset = 0
        waiting = None
        for data in encode_chunks(shared, limits.SNAPSHOT_CHUNK_SIZE_BYTES):
            if not (replica.is_leader and replica.raft.term == term):
                return
            if waiting is not None:
                yield waiting
            waiting = _request(replica.shard, term, header, offset, data)
            offset += len(data)
        last = waiting if waiting is not None else _request(replica.shard, term, header, 0, b"")
        last.done = True
        yield last

    async def on_part(
        self, request: replication_pb2.InstallSnapshotRequest
    ) -> replication_pb2.InstallSnapshotResponse | None:
        """A part arrives. The last one, or a refusal, is answered."""
        replica = self._replicas.get(request.shard)
        sender = request.message.from_node
        now = self._driver.loop.time()
        if replica is None or not replica.raft.on_snapshot_offered(sender, request.term, now):
            return self._answer(request, replica, success=False)
        self._driver.wake(request.shard)
        if not self._needs(replica, request.last_index):
            return self._answer(request, replica, success=True)
        if replica.installing or self._installs.closed:
            return self._answer(request, replica, success=False)
        transfer = (sender, request.term, request.last_index)
        known = self._staging.get(request.shard)
        if known is None or known[0] != transfer or request.offset == 0:
            if request.offset or not await self._take_turn(request.shard):
                return self._answer(request, replica, success=False)
            # (Its files are touched by the store's thread alone.)
            staging = await self._store_worker.submit(Staging, self._disk, request.shard, ignore_quota=True)
            known = self._staging[request.shard] = (transfer, staging)
        try:
            self._space.check_snapshot(replica, sender, request.offset + len(request.data))
            await self._store_worker.submit(known[1].append, request.offset, request.data, request.crc32c)
            if self._staging.get(request.shard) is not known:
                return self._answer(request, replica, success=False)
            self._last_part_at[request.shard] = self._driver.loop.time()
            if not request.done:
                return None
            if self._installs.closed:
                return self._answer(request, replica, success=False)
            await asyncio.shield(self._start_install(replica, known[1], request))
        except (Corrupt, ValueError, OutOfSpace) as error:
            self.not_installed += 1
            reason = f"{error}. {NO_ROOM_ADVICE}" if isinstance(error, OutOfSpace) else str(error)
            logger.warning("snapshot refused", shard=request.shard, sender=sender, error=reason)
            self._forget(request.shard)
            if isinstance(error, OutOfSpace):
                self._space.on_snapshot_refused(replica, sender)
                await self._store_worker.submit(known[1].discard)
            return self._answer(request, replica, success=False)
        return self._answer(request, replica, success=True)

    async def _take_turn(self, shard: Shard) -> bool:
        """Return True if a snapshot of the shard may begin. Where space is short, two at once could both fail forever."""
        now = self._driver.loop.time()
        others = (
            [other for other in self._last_part_at if other != shard]
            if self._space.is_short_for_snapshots
            else []
        )
        for other in others:
            is_installing = other in self._replicas and self._replicas[other].installing
            if is_installing or now < self._last_part_at[other] + ABANDONED_AFTER:
                return False
        self._last_part_at[shard] = now
        abandoned = [staging for other in others if (staging := self._forget(other)) is not None]
        for discarded in [self._store_worker.submit(staging.discard) for staging in abandoned]:
            await discarded
        return True

    def _forget(self, shard: Shard) -> Staging | None:
        self._last_part_at.pop(shard, None)
        known = self._staging.pop(shard, None)
        return known[1] if known else None

    def _needs(self, replica: Replica, index: Index) -> bool:
        return index > replica.applied or (index == replica.applied and replica.shard in self._store.damaged)

    def _start_install(
        self, replica: Replica, staging: Staging, request: replication_pb2.InstallSnapshotRequest
    ) -> asyncio.Task[None]:
        """An installation ends once it has begun, whoever still waits for its answer: between the store's transaction and
        the state machine's reload nothing may come."""
        replica.installing = True
        task = self._installs.start(
            self._install(replica, staging, request), f"install shard {replica.shard}"
        )
        assert task is not None
        return task

    def _on_install_failed(self, error: BaseException) -> None:
        if not isinstance(error, Corrupt | ValueError | OutOfSpace):
            self._driver.fatal(error)

    async def stop(self) -> None:
        """Begins no installation any more, and waits for those that have begun."""
        await self._installs.finish()

    async def _install(
        self, replica: Replica, staging: Staging, request: replication_pb2.InstallSnapshotRequest
    ) -> None:
        shard = replica.shard
        began = self._driver.loop.time()
        try:
            async with self._flusher.lock:
                if self._replicas.get(shard) is not replica:
                    raise ValueError("the shard has moved away meanwhile")
                if not self._needs(replica, request.last_index):
                    return
                # (Refused rows are found before the transaction ends: the old state stays.)
                rows = checked(staging.finish(), Position(request.last_index, request.last_term))
                is_urgent = replica.applied == self._taken.get(shard)
                rows = self._background.on_thread(rows, lambda: is_urgent or self._flusher.is_full)
                await self._store_worker.submit(lambda: self._store.replace(shard, LOCAL, rows))
                await self._store_worker.submit(staging.discard)
                self._flusher.replaced[shard] = request.last_index
            if not replica.log_continues(request.last_index, request.last_term):
                # Before any entry behind the snapshot: a restart must not take the log's older entries for its past.
                # The lock is free meanwhile, because on a full disk the mark waits for a flush to cut the log.
                await self._driver.write_snapshot_mark(shard, request.last_index, request.last_term)
            self.installed += 1
            self._taken[shard] = request.last_index
            self._tables[shard].reset()
            replica.on_snapshot_installed(request.last_index, request.last_term)
            self._flusher.replaced.pop(shard)
            sender, seconds = request.message.from_node, self._driver.loop.time() - began
            self._tracer.on_snapshot_installed(shard, sender, request.last_index, seconds)
            logger.info("snapshot installed", shard=shard, index=request.last_index, term=request.last_term)
        finally:
            replica.installing = False
            self._forget(shard)
            self._driver.wake(shard)

    def _answer(
        self, request: replication_pb2.InstallSnapshotRequest, replica: Replica | None, success: bool
    ) -> replication_pb2.InstallSnapshotResponse:
        return replication_pb2.InstallSnapshotResponse(
            shard=request.shard,
            term=replica.raft.term if replica else 0,
            success=success,
            last_index=replica.applied if replica else 0,
        )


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

"""Copies a node's replicas into the inactive sides of their children, while they serve.

The copy reads each table in key order. Every flush hands it the rows that have changed, and waits until it
has written those that lie before its position. It therefore never falls behind, however heavy the writes are.

Invariant: once all tables have been read and `stage` has returned, the children hold the rows of the last
flush. The copy is not durable: a restart or a snapshot discards it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from kvnode.errors import CorruptRow
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.pacer import Pacer
from kvnode.runtime.prefetch import Prefetcher
from kvnode.runtime.sweeper import Sweeper
from kvnode.runtime.worker import Worker
from kvnode.shard.budget import read_cost
from kvnode.shard.event_buffer import EventBuffer
from kvnode.shard.expiry import EXPIRING
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import DATA
from kvnode.shard.split_rows import Change, RowRouter, first_rows, inherited_sessions
from kvnode.space.accounting import Space
from kvnode.storage.disk import Disk, DiskFailed, OutOfSpace, retry_if_full
from kvnode.storage.store import Store
from kvnode.types import Shard, Span

SLICE_WORK = 1_000
"""The work of the rows or events that one iteration of the event loop copies."""


class CopyLost(Exception):
    """The copy no longer matches the replicas, and must be made again."""


@dataclass(frozen=True, kw_only=True)
class CopyStorage:
    """The parts of a node that a copy uses."""

    driver: Driver
    disk: Disk
    store: Store
    worker: Worker
    flusher: Flusher
    sweeper: Sweeper
    space: Space
    prefetcher: Prefetcher
    pacer: Pacer


class _Parent:
    """One replica, and how far it has been copied."""

    def __init__(self, replica: Replica, shards_before: int, shards_after: int) -> None:
        self.replica = replica
        self.router = RowRouter(
            replica.shard, shards_before, shards_after, replica.machine.expiry.names.by_lease
        )
        self.position: bytes | None = b""
        """The rows before this key have been read. None means all of them."""
        self.unstaged: dict[bytes, bytes | None] = {}
        self.events = [EventBuffer() for _ in self.router.children]
        self.divided_up_to = 0
        """The position of the last event that `events` have."""


class SplitCopy:
    """One attempt to copy all replicas of a node. It is the `Follower` of the node's flusher."""

    def __init__(
        self, storage: CopyStorage, replicas: Mapping[Shard, Replica], shards_before: int, shards_after: int
    ) -> None:
        """Start to empty the inactive sides. No snapshot may be arriving."""
        self._storage = storage
        self._replicas = replicas
        self.shards = shards_after
        self._parents = {
            shard: _Parent(each, shards_before, shards_after) for shard, each in replicas.items()
        }
        children = [child for parent in self._parents.values() for child in parent.router.children]
        for child in children:
            storage.sweeper.sweep(child)
        self._sweeps = {child: storage.sweeper.sweeps[child] for child in children}
        self._file_bytes = storage.store.size_bytes
        self._rows = Counter[tuple[Shard, bytes]]()
        """The staged rows by child and kind. Only the store thread changes it."""
        self._failure: Exception | None = None
        self.is_complete = False
        self.is_urgent = False
        """True if writes wait for the copy, which then takes no pauses."""
        self.read_keys = 0

    # ---- copying -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Read and stage all rows. Raises the errors of `check`, and `CorruptRow`."""
        storage = self._storage
        await storage.sweeper.finish()
        self.check()
        storage.flusher.follower = self
        for parent in self._parents.values():
            size_bytes = 0
            while parent.position is not None:
                span = Span(parent.position, b"\xff", SLICE_WORK, SLICE_WORK, False)
                await storage.prefetcher.load({parent.replica.shard: [span]})
                self.check()
                began = storage.driver.times.clock()
                size_bytes += self._read_slice(parent, parent.position)
                await asyncio.sleep(0 if self.is_urgent else storage.pacer.pause(began))
                if size_bytes >= storage.flusher.step_bytes() or parent.position is None:
                    storage.space.check_snapshot(parent.replica.shard, size_bytes, self._file_bytes)
                    await self.stage()
                    size_bytes = 0
        await self.divide_events()
        self.is_complete = True

    def _read_slice(self, parent: _Parent, start: bytes) -> int:
        """Read the next rows, including those of the memtables. Return their size."""
        size_bytes = 0
        work = 0
        machine = parent.replica.machine
        for key, row in machine.table.scan(start, None):
            if work >= SLICE_WORK:
                parent.position = key
                return size_bytes
            parent.unstaged[key] = row
            size_bytes += len(key) + len(row)
            work += read_cost(key, len(row))
            self.read_keys += key.startswith(DATA)
        parent.position = None
        return size_bytes

    def add(self, shard: Shard, changes: Mapping[bytes, bytes | None]) -> None:
        """Take the rows of a memtable that is being flushed."""
        if shard in self._parents:
            self._parents[shard].unstaged.update(changes)

    async def keep_up(self) -> None:
        """Stage the rows of a flush. A failure ends the copy, and not the flush."""
        try:
            await self.stage()
        except (CopyLost, OutOfSpace) as error:
            self._failure = self._failure or error

    async def stage(self) -> None:
        """Write the rows that have been read or flushed. Raises the errors of `check`."""
        self.check()
        taken = [(parent, parent.unstaged, parent.position) for parent in self._parents.values()]
        for parent in self._parents.values():
            parent.unstaged = {}
        # The worker keeps the order, so an empty step still waits for the earlier ones.
        try:
            await self._storage.worker.submit(self._write, taken)
        except DiskFailed as error:
            self._storage.driver.fatal(error)
            raise
        self.check()

    def _write(self, taken: list[tuple[_Parent, dict[bytes, bytes | None], bytes | None]]) -> None:
        """Run on the store thread. After a failed step, no later one may succeed."""
        if self._failure is not None:
            return
        routed: dict[Shard, list[Change]] = {}
        for parent, changes, position in taken:
            # The rows from the position on will be read later, with the same or a newer value.
            due = [key for key in self._paced(changes) if position is None or key < position]
            due.sort()
            parent.router.route(((key, changes[key]) for key in self._paced(due)), routed)
        store = self._storage.store

        def restage() -> Counter[tuple[Shard, bytes]]:
            return store.restage({child: self._paced(rows) for child, rows in routed.items() if rows})

        try:
            if any(routed.values()):
                self._rows.update(retry_if_full(self._storage.disk, restage))
        except OutOfSpace as error:
            self._failure = OutOfSpace(str(error))

    def _paced[T](self, items: Iterable[T]) -> Iterable[T]:
        return self._storage.pacer.on_thread(items, lambda: self.is_urgent or self._storage.flusher.is_behind)

    async def divide_events(self) -> None:
        """Copy the events that the children's buffers lack, so that little is left for the handover."""
        for parent in self._parents.values():
            while self._divide_events(parent, SLICE_WORK):  # noqa: ASYNC110 - This yields between slices.
                await asyncio.sleep(0)

    def _divide_events(self, parent: _Parent, count: int) -> bool:
        """Copy up to `count` events, and return True if there are more."""
        events = parent.replica.machine.events
        stop = events.divide(parent.events, self.shards, events.after(parent.divided_up_to), count)
        if stop:
            parent.divided_up_to = events.positions[stop - 1]
        return stop < len(events.positions)

    # ---- checking ------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise `CopyLost` if the copy must be made again, or `OutOfSpace` if it does not fit."""
        if self._failure is not None:
            raise self._failure
        sweeps = self._storage.sweeper.sweeps
        if any(sweeps[child] != count for child, count in self._sweeps.items()):
            raise CopyLost("a snapshot has taken the space of the copy")
        copied = {shard: parent.replica for shard, parent in self._parents.items()}
        if self._replicas != copied or any(replica.is_damaged for replica in copied.values()):
            raise CopyLost("a replica was added, removed or found corrupt")

    def stray_key(self) -> bytes | None:
        """Return a copied key that would lose its lease, because a keyspace in another shard renews that."""
        # The store thread may change the keys, so they are copied first.
        return next(
            (key for each in self._parents.values() for key in [*each.router.stray_keys.values()]), None
        )

    def check_counts(self) -> None:
        """Raise `CopyLost` unless the children have as many keys as their parents, which must be flushed."""
        for shard, parent in self._parents.items():
            machine = parent.replica.machine
            counts = [self._counts(parent, child) for child in parent.router.children]
            found = (sum(keys for keys, _ in counts), sum(expiring for _, expiring in counts))
            if found != (machine.rows.keys, machine.expiry.keys):
                self._failure = CopyLost(
                    f"shard {shard} has {machine.rows.keys} keys, of which {machine.expiry.keys} expire, but "
                    f"its copy has {found[0]} and {found[1]}; check the disk"
                )
                raise self._failure

    def _counts(self, parent: _Parent, child: Shard) -> tuple[int, int]:
        return self._rows[child, DATA] - len(parent.router.tombstones[child]), self._rows[child, EXPIRING]

    # ---- ending --------------------------------------------------------------------------------------------

    def last_rows(self, committed: ClusterMap) -> dict[Shard, list[Change]]:
        """Return the rows with which `Store.switch_all` completes each child. Raises `CopyLost`."""
        rows: dict[Shard, list[Change]] = {}
        for parent in self._parents.values():
            machine = parent.replica.machine
            try:
                sessions = inherited_sessions(machine, self.shards)
            except CorruptRow as error:
                self._failure = CopyLost(error.message)
                raise self._failure from error
            for child in parent.router.children:
                rows[child] = sessions + first_rows(machine, child, committed, *self._counts(parent, child))
        return rows

    def events(self) -> dict[Shard, EventBuffer]:
        """Return the complete event buffer of each child."""
        found: dict[Shard, EventBuffer] = {}
        for parent in self._parents.values():
            events = parent.replica.machine.events
            self._divide_events(parent, len(events.positions))
            events.complete(parent.events)
            found.update(zip(parent.router.children, parent.events, strict=True))
        return found

    def detach(self) -> None:
        """Stop following the flushes."""
        self._failure = self._failure or CopyLost("the copy has ended")
        if self._storage.flusher.follower is self:
            self._storage.flusher.follower = None

    def discard(self) -> None:
        """Delete the staged rows, except on the sides that a snapshot has taken since."""
        self.detach()
        sweeper = self._storage.sweeper
        for child, count in self._sweeps.items():
            if sweeper.sweeps[child] == count:
                sweeper.sweep(child)

"""Measures how far the snapshots that a node sends have come, for `kvctl status`.

The size of a shard is not stored, and measuring it would take a pass over its rows. Progress is therefore
counted in rows, whose number follows from the counters of the state machine.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from kvapi.v1 import cluster_pb2
from kvnode import limits, rules
from kvnode.codec.messages import KeyspaceInfo
from kvnode.shard.replica import Replica
from kvnode.storage.store import Row
from kvnode.types import NodeName, Seconds, Shard

WAITING_AFTER: Seconds = 2.0
"""A transfer that has sent no row for this long is waiting for its follower."""
BUFFERED_BYTES = limits.SNAPSHOT_STEP_SIZE_BYTES
"""The sent rows that a follower has probably not written yet. It takes a step at once, however slow it is."""
ESTIMATE_AFTER: Seconds = 5.0
"""The age at which a transfer's rate is meaningful. A busy follower begins by buffering a larger step."""


@dataclass(eq=False)
class _Transfer:
    """One snapshot in flight."""

    shard: Shard
    to: NodeName
    began: Seconds
    read_at: Seconds
    rows_estimated: int
    rows: int = 0
    size_bytes: int = 0
    is_sent: bool = False

    def count(self, rows: Iterable[Row], clock: Callable[[], Seconds]) -> Iterator[Row]:
        for row in rows:
            self.read_at = clock()
            self.rows += 1
            self.size_bytes += len(row[0]) + len(row[1])
            yield row
        self.is_sent = True

    def _remaining_ms(self, elapsed: Seconds) -> int | None:
        """Extrapolate from the rows that the follower has written, once it has written a whole step."""
        written_bytes = self.size_bytes - BUFFERED_BYTES
        has_rate = written_bytes >= BUFFERED_BYTES and elapsed >= ESTIMATE_AFTER
        if not has_rate or self.is_sent or self.rows >= self.rows_estimated:
            return None
        total_bytes = self.size_bytes * self.rows_estimated / self.rows
        return int(1000 * elapsed * (total_bytes - written_bytes) / written_bytes)

    def status(self, now: Seconds) -> cluster_pb2.SnapshotStatus:
        elapsed = now - self.began
        return cluster_pb2.SnapshotStatus(
            shard=self.shard,
            follower=self.to,
            sent_rows=self.rows,
            total_rows=self.rows if self.is_sent else max(self.rows_estimated, self.rows + 1),
            sent_bytes=self.size_bytes,
            elapsed_ms=int(elapsed * 1000),
            remaining_ms=self._remaining_ms(elapsed),
            installing=self.is_sent,
            waiting=not self.is_sent and now - self.read_at >= WAITING_AFTER,
        )


class SnapshotProgress:
    """The progress of the snapshots that this node is sending."""

    def __init__(self, clock: Callable[[], Seconds], requested: Collection[tuple[NodeName, Shard]]) -> None:
        self._clock = clock
        self._requested = requested
        """A live view of the follower and shard of each snapshot that is in flight or queued."""
        self._transfers: list[_Transfer] = []

    @contextmanager
    def track(self, to: NodeName, replica: Replica, rows: Iterable[Row]) -> Iterator[Iterable[Row]]:
        """Report a snapshot until the context ends. Its progress is how far the returned rows were read."""
        now = self._clock()
        transfer = _Transfer(replica.shard, to, now, now, _estimate_rows(replica))
        self._transfers.append(transfer)
        try:
            yield transfer.count(rows, self._clock)
        finally:
            self._transfers.remove(transfer)

    def statuses(self) -> list[cluster_pb2.SnapshotStatus]:
        """Return the status of each snapshot in flight, and then of each queued one."""
        in_flight = {(transfer.to, transfer.shard) for transfer in self._transfers}
        return [transfer.status(self._clock()) for transfer in self._transfers] + [
            cluster_pb2.SnapshotStatus(shard=shard, follower=to, queued=True)
            for to, shard in self._requested
            if (to, shard) not in in_flight
        ]


def _estimate_rows(replica: Replica) -> int:
    """Estimate the number of a shard's rows. `shard.row_layout` lists their kinds."""
    machine = replica.machine
    changes = sum(_estimate_changes(keyspace.info) for keyspace in machine.keyspaces.by_name.values())
    superseded = min(machine.eventual.superseded.total, rules.SUPERSEDED_WRITES_PER_SHARD_MAX)
    deletions = 2 * (machine.rows.tombstones + machine.rows.archive.count)
    quarantined = machine.eventual.quarantine.count
    return machine.rows.keys + deletions + machine.expiry.keys + superseded + quarantined + changes


def _estimate_changes(info: KeyspaceInfo) -> int:
    """Count one change for each revision, as far as the history's size allows. A restore skips revisions."""
    key_bytes = max(1, info.size_bytes // max(1, info.keys))
    return max(0, min(info.revision - info.oldest_revision, info.history_size_bytes // key_bytes))

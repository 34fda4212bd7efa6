"""Validates the chunks of an arriving snapshot, and writes their rows to the shard's inactive side."""

from __future__ import annotations

from collections.abc import Iterator

import google_crc32c

from kvapi.v1.replication_pb2 import InstallSnapshotRequest
from kvnode.errors import Corrupt
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import META, Position
from kvnode.shard.row_validation import SnapshotValidator
from kvnode.storage.disk import Disk, retry_if_full
from kvnode.storage.snapshot import decode_chunk
from kvnode.storage.store import Row, Store
from kvnode.storage.store_copy import Pace
from kvnode.types import NodeName, Seconds


def _identity(request: InstallSnapshotRequest) -> tuple[NodeName, int, int, int]:
    return request.message.from_node, request.term, request.last_index, request.last_term


class IncomingSnapshot:
    """One transfer. The event loop collects its chunks, and the store thread writes them in steps.

    Invariant: the last step succeeds only if the store has received every row, and all of them are valid.
    Only that step writes the META row, by which a salvage recognizes a complete side.
    """

    def __init__(self, replica: Replica, first: InstallSnapshotRequest, now: Seconds) -> None:
        self.replica = replica
        self.began_at = now
        self.file_bytes = 0
        """The size of the store's file before the first step."""
        self.active_at = now
        """The time at which the transfer last made progress."""
        self.handlers = 0
        """The number of chunks that are being handled. The sender waits for them, so it is not idle."""
        self.is_side_empty = False
        """True once the rows that were on the inactive side before this transfer are gone."""
        self.buffered_bytes = 0
        self._identity = _identity(first)
        self._chunks: list[bytes] = []
        self._offset = 0
        self._meta = b""
        self._validator = SnapshotValidator(Position(first.last_index, first.last_term))
        self._has_failed = False

    def includes(self, request: InstallSnapshotRequest) -> bool:
        """Return True if the chunk belongs to the same snapshot from the same leader."""
        return _identity(request) == self._identity

    def add(self, request: InstallSnapshotRequest) -> None:
        """Keep a chunk for the next step. A duplicate chunk is ignored.

        Raises:
            Corrupt: The data does not match its checksum.
            ValueError: The chunk does not start at the end of the previous one.
        """
        data = request.data
        offset = request.offset
        if google_crc32c.value(data) != request.crc32c:
            raise Corrupt(f"the chunk at byte {offset} was corrupted in transit; send it again")
        if offset + len(data) <= self._offset:
            return
        if offset != self._offset:
            raise ValueError(f"expected a chunk at byte {self._offset}, got one at byte {offset}")
        self._chunks.append(data)
        self._offset += len(data)
        self.buffered_bytes += len(data)

    def take(self) -> list[bytes]:
        """Remove and return the chunks of the next step."""
        chunks = self._chunks
        self._chunks = []
        self.buffered_bytes = 0
        return chunks

    def write(self, disk: Disk, store: Store, chunks: list[bytes], is_last: bool, pace: Pace) -> None:
        """Validate and stage the rows of a step, on the store thread. Raises `Corrupt` or `OutOfSpace`."""
        # The RPC that submitted a failed step may have been cancelled, so that nothing has seen its error.
        if self._has_failed:
            raise ValueError("an earlier part of the snapshot was not stored; send it again")
        self._has_failed = True
        self._validator.check(pace(_rows(chunks)))
        if is_last:
            self._validator.check_complete()
        retry_if_full(disk, lambda: store.stage(self.replica.shard, pace(self._staged(chunks, is_last))))
        self._has_failed = False

    def _staged(self, chunks: list[bytes], is_last: bool) -> Iterator[Row]:
        for row in _rows(chunks):
            if row[0] == META:
                self._meta = row[1]
            else:
                yield row
        if is_last:
            yield META, self._meta


def _rows(chunks: list[bytes]) -> Iterator[Row]:
    for chunk in chunks:
        yield from decode_chunk(chunk)

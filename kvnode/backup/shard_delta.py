"""The difference between a shard's snapshot and an earlier one, for a continuous backup.

Invariant 43: applying the delta to any snapshot since `since` gives the full snapshot. Both read the same
view, so the delta only has to name every key that may differ. Those are:

- the keys that the entries after `since` have written,
- the keys of committed transactions that the shard has not applied yet,
- the keys of unfinished deletions, which a snapshot omits, and
- the keys of ended leases, whose TTL a snapshot shortens.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from kvapi.v1.backup_pb2 import BackupChunk
from kvapi.v1.backup_peer_pb2 import CommittedTransaction
from kvcommon.hashing import shard_of
from kvnode.backup.shard_snapshot import SLICE_SIZE_BYTES, ShardSnapshot
from kvnode.shard.event_buffer import ORDINAL_BITS, position_after
from kvnode.shard.expiry import LEASED
from kvnode.shard.row_layout import DATA
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.version import Version, decode_version
from kvnode.storage.memtable import Table
from kvnode.types import Index, Shard

SLICE_CHANGES: Final = 256
REWRITTEN_KEYS_MAX: Final = 10_000
_DELETED: Final = Version(None)

Step = tuple[bytes, Version | None]
"""A key with its version. The version is None if the key was looked at, but does not belong in the delta."""


def has_changes_since(state: StateMachine, since: Index) -> bool:
    """Return True if the replica knows every key that was written after the index `since`."""
    return state.events.evicted.floor <= since <= state.applied


class ShardDelta(ShardSnapshot):
    """A point-in-time view of the keys of a shard that have changed since an index."""

    def __init__(self, state: StateMachine, table: Table, since: Index, shard: Shard, shards: int) -> None:
        """Capture the state, for which `has_changes_since` must hold. Raises `CorruptRow`.

        `shards` is the number of shards if they were split after `since`, and 0 otherwise.
        """
        super().__init__(state, table)
        self._since = since
        self._shard = shard
        self._shards = shards
        events = state.events
        first = events.after(position_after(since))
        self._evicted = events.evicted.copy()
        self._positions = events.positions[first:]
        self._keys = events.keys[first:]
        self._last_writes: dict[bytes, Index] = {}
        """The last index of some keys that were written repeatedly. It saves reading a busy key again."""
        self._ended_leases = sorted(state.expiry.leases.ending)
        self._end = self._position  # Recently written rows need no prefetching.

    def slices(self, commits: Iterable[CommittedTransaction]) -> Iterator[BackupChunk]:
        """Yield all keyspaces, then the changed keys in any order, and last the number of the shard's keys.

        A key may appear several times, but always with the same version.
        """
        yield from self._keyspace_slices()
        keys: list[bytes] = []
        versions: list[Version] = []
        deleted: list[bytes] = []
        size = 0
        for count, (key, version) in enumerate(self._steps(self._staged_versions(commits)), 1):
            size += len(key)
            if version is None:
                pass
            elif version.value is None or self._is_removed(key, version):
                deleted.append(key)
            else:
                keys.append(key)
                versions.append(version)
                size += len(version.value)
            if count % SLICE_CHANGES == 0 or size >= SLICE_SIZE_BYTES:
                yield self._delta_chunk(keys, versions, deleted)
                keys = []
                versions = []
                deleted = []
                size = 0
        yield self._delta_chunk(keys, versions, deleted)
        total = self.missing
        self.missing = 0  # The reader of the delta checks the number.
        yield BackupChunk(total_keys=total)

    def _delta_chunk(self, keys: list[bytes], versions: list[Version], deleted: list[bytes]) -> BackupChunk:
        chunk = self._chunk(keys, versions)
        chunk.deleted_keys.extend(deleted)
        return chunk

    def _steps(self, staged: dict[bytes, Version]) -> Iterator[Step]:
        """Yield the keys that may differ, and subtract the removed ones from `missing`."""
        for index, key in self._evicted.after(self._since):
            # The list is inherited from the shard's parent in a split.
            is_own = not self._shards or shard_of(key, self._shards) == self._shard
            yield key, self._unless_rewritten(key, index, staged) if is_own else None
        for at, key in enumerate(self._keys):
            yield key, self._unless_rewritten(key, self._positions[at] >> ORDINAL_BITS, staged)
        for lease in self._ended_leases:
            start = LEASED + lease.to_bytes(8, "big")
            for row_key, _ in self._view.scan(start, LEASED + (lease + 1).to_bytes(8, "big")):
                key = row_key[len(start) :]
                yield key, None if DATA + key in staged else self._version(key)
        for row_key, version in staged.items():
            if version.value is not None and self._is_removed(row_key[1:], version):
                self._count(1)
            yield row_key[1:], version
        for start, end in self._removal_bounds.ranges():
            self._end = DATA + end
            for row_key, row in self._view.scan(DATA + start, self._end):
                self._position = row_key
                version = decode_version(row)
                key = row_key[1:]
                if version.value is not None and row_key not in staged and self._is_removed(key, version):
                    self._count(1)
                    yield key, version
                else:
                    yield key, None

    def _unless_rewritten(self, key: bytes, index: Index, staged: dict[bytes, Version]) -> Version | None:
        """Return the key's version, or None if a later step yields it."""
        if self._last_writes.get(key, 0) > index or (staged and DATA + key in staged):
            return None
        version = self._version(key)
        if version.effective_index <= index:
            return version
        if len(self._last_writes) < REWRITTEN_KEYS_MAX:
            self._last_writes[key] = version.effective_index
        return None

    def _version(self, key: bytes) -> Version:
        row = self._view.get(DATA + key)
        return _DELETED if row is None else decode_version(row)

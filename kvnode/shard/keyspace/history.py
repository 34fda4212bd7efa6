"""The revision counter and the stored history of each keyspace in a shard. This is replicated state.

Invariant 32:

- A keyspace's revision rises by exactly one for each atomic change of its keys, and for nothing else. The
  only exception is `begin_generation`, after a restore or a recovery.
- The history has every change from the revision `compacted` on. Replaying it gives the current keys.

The changes of a revision have consecutive ordinals, so the history is read by lookups. A scan would have to
sort the memtable after every write.
"""

from __future__ import annotations

from typing import Final

import xxhash
from librt.strings import BytesWriter, read_i64_be, write_i64_be

from kvcommon.keyspaces import KEY_PREFIX, prefix_of
from kvnode import rules
from kvnode.codec.messages import (
    EtcdKeyValue,
    KeyspaceDeletion,
    KeyspaceInfo,
    KeyspaceLimits,
    KeyspaceRetention,
)
from kvnode.codec.protobuf import signed, unsigned
from kvnode.errors import Corrupt, ErrorKind, KeyspaceError
from kvnode.shard.budget import Budget, SpaceAllowance, WorkMeter, read_cost
from kvnode.shard.keyspace.change_index import ChangeIndex
from kvnode.shard.keyspace.request_limits import CEILINGS, DEFAULTS
from kvnode.shard.placement import Table
from kvnode.shard.row_layout import CHANGE, DELETION, KEYSPACE
from kvnode.shard.version import Version, decode_version, is_tombstone, row_of
from kvnode.types import Hlc, Index, Span

ACTIVE: Final = 1
FOLLOWING: Final = 2
DROPPING: Final = 3
"""The values of `KeyspaceState`."""

COLLECT_BATCH_SIZE_BYTES: Final = 256 * 1024
"""The approximate size of a batch of small changes."""
COLLECT_BATCHES_MAX: Final = 16
_FIELDS_SIZE: Final = 24
"""A change starts with three 64-bit integers: its time, the size of its key, and the size of its new row."""


class Change:
    """One stored write or delete of a key. Its versions are decoded on demand."""

    __slots__ = ("_old_at", "_row", "_row_at", "key")

    def __init__(self, row: bytes) -> None:
        """Raise `Corrupt` if the row is malformed."""
        self._row = row
        self._row_at = self._old_at = 0
        if len(row) >= _FIELDS_SIZE:
            self._row_at = _FIELDS_SIZE + unsigned(read_i64_be(row, 8))
            self._old_at = self._row_at + unsigned(read_i64_be(row, 16))
        if not _FIELDS_SIZE < self._row_at < self._old_at <= len(row):
            raise Corrupt(f"a change of {len(row)} bytes in the history of a keyspace is malformed")
        self.key = row[_FIELDS_SIZE : self._row_at]
        """The native key."""

    @property
    def size_bytes(self) -> int:
        """The size of the stored row."""
        return len(self._row)

    @property
    def existed(self) -> bool:
        """True if the key had a value before the change."""
        return self._old_at < len(self._row)

    @property
    def exists(self) -> bool:
        """True if the key has a value after the change."""
        return not is_tombstone(self._row[self._row_at : self._row_at + 1])

    def time(self) -> Hlc:
        """Return the timestamp of the log entry that made the change."""
        return unsigned(read_i64_be(self._row, 0))

    def new(self) -> Version:
        """Return the version after the change, which is a tombstone for a delete."""
        return decode_version(self._row[self._row_at : self._old_at])

    def old(self) -> Version | None:
        """Return the version before the change, or None if the key did not exist."""
        return decode_version(self._row[self._old_at :]) if self.existed else None


def _encode_change(time: Hlc, key: bytes, row: bytes, old: Version | None) -> bytes:
    out = BytesWriter()
    write_i64_be(out, signed(time))
    write_i64_be(out, len(key))
    write_i64_be(out, len(row))
    out.write(key)
    out.write(row)
    if old is not None:
        out.write(row_of(old))
    return out.getvalue()


def history_space(key: bytes, old: Version) -> int:
    """Return the space that the history needs for the version that a change replaces."""
    return len(key) + len(old.value or b"") + rules.HISTORY_CHANGE_OVERHEAD_BYTES


def revision_bound(info: KeyspaceInfo, now_ms: int) -> int:
    """Return a revision that no copy of the keyspace, in any cluster, has exceeded by now (invariant 25).

    The bound is the same for all backups of the keyspace, and grows faster than the revision does. It thus
    also covers the clusters that were restored earlier, whichever backups they have used.
    """
    since_creation = max(0, now_ms - (info.created >> 16)) * rules.REVISIONS_PER_MS_MAX
    since_epoch = (now_ms - rules.REVISIONS_EPOCH_MS) * rules.REVISIONS_PER_MS_MAX
    return max(since_epoch, info.promoted_revision + since_creation)


class Keyspace:
    """The state and the history of one keyspace."""

    def __init__(self, table: Table, info: KeyspaceInfo, meter: WorkMeter, space: SpaceAllowance) -> None:
        self._table = table
        self._meter = meter
        self._space = space
        self.info = info
        self.stored_row = b""
        """The last form of `info` in the table. A flush must not read it there, where it may be corrupt."""
        self.prefix = prefix_of(info.name)
        self.end = self.prefix[:-1] + b"~"
        """The first native key after the keyspace."""
        self.retention = KeyspaceRetention(
            age_ms=rules.HISTORY_AGE_MS_DEFAULT,
            revisions=rules.HISTORY_REVISIONS_DEFAULT,
            size_bytes_max=rules.HISTORY_SIZE_BYTES_MAX_DEFAULT,
        )
        self.retain(info.retention or self.retention)
        # A migration cannot ask etcd for its limits, and must not make them stricter.
        self.request_limits = CEILINGS if info.state == FOLLOWING else DEFAULTS
        self.set_limits(info.request_limits)
        self.index = ChangeIndex(info.revision, meter)
        """The history by key. It is not replicated state, so applying an entry must not read it."""
        self.counts: dict[tuple[int, bytes, bytes], int] = {}
        """Recent key counts by revision, start and end, so that paging does not count a range repeatedly.

        This cache is not replicated state, so applying an entry must not use it.
        """
        self._change_prefix = CHANGE + self.prefix[len(KEY_PREFIX) :]
        self._open_step = -1
        self._ordinal = 0
        self._cluster_id = (-1, 0)
        self.deletion: KeyspaceDeletion | None = None
        """The unfinished deletion in steps. Its changes belong to the revision after `info.revision`."""
        self.stepped = (0, 0)
        """The revision and the last log index of the latest such deletion that this object has finished.

        This is not replicated state. It tells watchers that the events of a revision span several entries.
        """
        self.stepped_keys = (b"", b"")
        """The start and the end of the keys that this revision has changed."""

    def retain(self, wanted: KeyspaceRetention) -> None:
        """Change the retention settings that are not 0 in `wanted`."""
        before = self.retention
        self.retention = self.info.retention = KeyspaceRetention(
            age_ms=wanted.age_ms or before.age_ms,
            revisions=wanted.revisions or before.revisions,
            size_bytes_max=wanted.size_bytes_max or before.size_bytes_max,
        )

    def set_limits(self, wanted: KeyspaceLimits | None) -> None:
        """Change the limits on requests that are not 0 in `wanted`."""
        before = self.request_limits
        wanted = wanted or before
        self.request_limits = self.info.request_limits = KeyspaceLimits(
            txn_operations_max=wanted.txn_operations_max or before.txn_operations_max,
            request_size_bytes_max=wanted.request_size_bytes_max or before.request_size_bytes_max,
        )

    @property
    def write_response_size_bytes_max(self) -> int:
        """The size of the keys and values that a write may return. The largest value fits."""
        raised_bytes = max(0, self.request_limits.request_size_bytes_max - DEFAULTS.request_size_bytes_max)
        return rules.KEYSPACE_WRITE_RESPONSE_SIZE_BYTES_MAX + raised_bytes

    # ---- reading -------------------------------------------------------------------------------------------

    def cluster_id(self, generation: Hlc) -> int:
        """Return the id for response headers. It changes whenever revisions or terms could repeat."""
        if self._cluster_id[0] != generation:
            identity = b"%b %d %d" % (self.prefix, self.info.created, generation)
            self._cluster_id = (generation, xxhash.xxh3_64_intdigest(identity))
        return self._cluster_id[1]

    def key_value(self, key: bytes, version: Version, keys_only: bool = False) -> EtcdKeyValue:
        """Convert a version of a native key to etcd's form."""
        name = key[len(self.prefix) :]
        if version.value is None:
            return EtcdKeyValue(key=name, mod_revision=version.keyspace_revision)
        return EtcdKeyValue(
            key=name,
            create_revision=version.keyspace_create_revision,
            mod_revision=version.keyspace_revision,
            version=version.version,
            value=b"" if keys_only else version.value,
            lease=version.keyspace_lease,
        )

    def change(self, revision: int, ordinal: int) -> Change | None:
        """Return a change of a revision, or None if the revision has fewer changes or was deleted."""
        row = self._table.get(self.change_key(revision, ordinal))
        self._meter.total += read_cost(b"", 0 if row is None else len(row))
        return None if row is None else Change(row)

    def index_back_to(self, revision: int, work_max: int) -> bool:
        """Index older changes. Return True once the index reaches `revision`, or as far as it may."""
        info = self.info
        budget = Budget(self._meter, work_max)
        while (backfill := self.index.backfill_for(revision, info.compacted, info.revision)) is not None:
            if budget.left <= 0:
                return False
            change = self.change(backfill.revision, backfill.ordinal)
            if change is None:
                backfill.end_revision()
            else:
                backfill.add(change.key, change.existed, change.exists)
        return True

    def history_span(self, revision: int, work_max: int, ordinal: int = 0) -> Span:
        """Return the span of the changes from `revision` on."""
        first = self.change_key(min(revision, self.info.revision + 1), ordinal)
        return Span(first, self._change_prefix + b"\xff", work_max, work_max)

    def change_key(self, revision: int, ordinal: int) -> bytes:
        """Return the key of a change's row."""
        out = BytesWriter()
        out.write(self._change_prefix)
        write_i64_be(out, revision)
        write_i64_be(out, ordinal)
        return out.getvalue()

    def check_readable(self, revision: int, current: int) -> None:
        """Raise `KeyspaceError` unless a request that runs at revision `current` can read `revision`."""
        if revision > current:
            raise KeyspaceError(
                f"keyspace {self.info.name} is at revision {current}, so {revision} does not exist yet",
                kind=ErrorKind.FUTURE_REVISION,
            )
        if 0 < revision < self.info.compacted and revision != current:
            raise self.compacted_error(revision)

    def compacted_error(self, revision: int) -> KeyspaceError:
        """Return the error for a revision that is no longer available."""
        name = self.info.name
        return KeyspaceError(
            f"revision {revision} of keyspace {name} is too old, because the history is compacted up to "
            f"{self.info.compacted}; use a newer revision, or keep more history with kvctl etcd set {name}",
            kind=ErrorKind.COMPACTED,
        )

    # ---- writing -------------------------------------------------------------------------------------------

    def revision_for(self, step: int) -> int:
        """Return the revision of a change. All changes with the same `step` number share one revision."""
        deletion = self.deletion
        if deletion is not None:
            self._ordinal = deletion.changes
            deletion.changes += 1
            return self.info.revision + 1
        if step != self._open_step:
            self._open_step = step
            self._ordinal = 0
            self.info.revision += 1
        return self.info.revision

    def append(self, time: Hlc, key: bytes, row: bytes, old: Version | None) -> None:
        """Add a change to the revision that `revision_for` has just returned.

        A delete must not need the space that it frees (invariant 31). If the copy of the old version does not
        fit, the history is therefore compacted up to and including this revision.
        """
        info = self.info
        revision = info.revision if self.deletion is None else info.revision + 1
        if info.compacted > revision:
            return
        if old is not None and not self._space.take(history_space(key, old)):
            if self.deletion is None:
                self._compact_open_revision()
            else:  # The revision's changes may be too many for one entry, so `collect` deletes them.
                info.compacted = revision + 1
            return
        self.store(revision, self._ordinal, time, key, row, old)
        self._ordinal += 1

    @property
    def has_partial_revision(self) -> bool:
        """True if an unfinished deletion has changed keys."""
        return self.deletion is not None and self.deletion.changes > 0

    def finish_deletion(self, index: Index) -> None:
        """Make the changes of the deletion visible. `index` is that of its last step."""
        deletion = self.deletion
        if deletion is not None and deletion.changes:
            self.info.revision += 1
            self.stepped = (self.info.revision, index)
            self.stepped_keys = (deletion.start, deletion.end)
        self.deletion = None
        self._table.delete(DELETION + self.info.name.encode())

    def _compact_open_revision(self) -> None:
        """Compact the history, and delete the changes that this step has added before they are flushed."""
        info = self.info
        info.compacted = info.revision + 1
        for ordinal in range(self._ordinal):
            key = self.change_key(info.revision, ordinal)
            info.history_size_bytes -= (
                len(key) + len(self._table.get(key) or b"") + rules.HISTORY_ROW_OVERHEAD_BYTES
            )
            self._table.delete(key)

    def store(
        self, revision: int, ordinal: int, time: Hlc, key: bytes, row: bytes, old: Version | None
    ) -> None:
        """Add a change at the given place. `old` is None if the key did not exist."""
        change_key = self.change_key(revision, ordinal)
        change = _encode_change(time, key, row, old)
        self._table.put(change_key, change)
        self.info.history_size_bytes += len(change_key) + len(change) + rules.HISTORY_ROW_OVERHEAD_BYTES
        self.index.add(key, revision, ordinal, old is not None, not is_tombstone(row))

    def count_write(self, key: bytes, value: bytes | None, old: Version | None) -> None:
        """Update the number and the size of the keys."""
        info = self.info
        if value is not None:
            info.keys += 1
            info.size_bytes += len(key) + len(value)
        if old is not None and old.value is not None:
            info.keys = max(0, info.keys - 1)
            info.size_bytes = max(0, info.size_bytes - len(key) - len(old.value))

    def skip_to(self, revision: int) -> None:
        """Continue after `revision` with no history, because the keys come from etcd."""
        info = self.info
        info.revision = revision
        info.compacted = info.oldest_revision = revision + 1
        info.oldest_ordinal = 0

    def begin_generation(self, revision: int) -> None:
        """Continue at `revision`, which is above all that a lost cluster has issued (invariant 25).

        That revision has no changes, so a watch can start at it. All earlier ones count as compacted, which
        makes every cache list the keys again. A following keyspace keeps etcd's revisions until promotion.
        """
        info = self.info
        info.skips_at_promotion = info.state == FOLLOWING
        if not info.skips_at_promotion:
            info.revision = info.compacted = revision
        if self.has_partial_revision:  # It becomes the next revision, without the history of earlier steps.
            info.compacted = revision + 2

    # ---- deleting old history ------------------------------------------------------------------------------

    def batches_to_collect(self, now: Hlc, is_urgent: bool) -> int:
        """Return how many log entries should call `collect` now. A history above its limit gets several."""
        if self.info.state != DROPPING and not self.has_expendable(now, is_urgent):
            return 0
        excess = self.info.history_size_bytes - self.retention.size_bytes_max
        return (
            1 if is_urgent else 1 + min(COLLECT_BATCHES_MAX - 1, max(0, excess) // COLLECT_BATCH_SIZE_BYTES)
        )

    def oldest_candidate(self, is_urgent: bool) -> bytes | None:
        """Return the key of the row that `has_expendable` reads, or None if it reads none."""
        info = self.info
        if info.oldest_revision > self._last_expendable(is_urgent):
            return None
        return self.change_key(info.oldest_revision, info.oldest_ordinal)

    def has_expendable(self, now: Hlc, is_urgent: bool) -> bool:
        """Return True if `collect` has work to do."""
        info = self.info
        if self.oldest_candidate(is_urgent) is None:
            return False
        change = self.change(info.oldest_revision, info.oldest_ordinal)
        return change is None or is_urgent or self._is_expendable(change, now)

    def collect(self, now: Hlc, count_max: int, is_urgent: bool) -> None:
        """Delete the oldest changes that are compacted or beyond the retention settings."""
        info = self.info
        last = self._last_expendable(is_urgent)
        lookups = 2 * count_max
        budget = Budget(self._meter, rules.STEP_WORK_MAX)
        while lookups and count_max and info.oldest_revision <= last and budget.left > 0:
            lookups -= 1
            change = self.change(info.oldest_revision, info.oldest_ordinal)
            if change is None:
                info.oldest_revision = (
                    info.oldest_revision + 1 if info.oldest_ordinal else self._revision_after_gap()
                )
                info.oldest_ordinal = 0
                continue
            if not is_urgent and not self._is_expendable(change, now):
                return
            key = self.change_key(info.oldest_revision, info.oldest_ordinal)
            self._table.delete(key)
            freed = len(key) + change.size_bytes + rules.HISTORY_ROW_OVERHEAD_BYTES
            info.history_size_bytes = max(0, info.history_size_bytes - freed)
            info.compacted = max(info.compacted, info.oldest_revision + 1)
            info.oldest_ordinal += 1
            count_max -= 1

    def _revision_after_gap(self) -> int:
        """Return the next revision that may have changes. `begin_generation` skips too many to try each."""
        first = self.info.oldest_revision + 1
        for key, _ in self._table.scan(self.change_key(first, 0), self._change_prefix + b"\xff"):
            return read_i64_be(key, len(self._change_prefix))
        return max(first, self.info.revision + 1)

    def _last_expendable(self, is_urgent: bool) -> int:
        if self.info.state == DROPPING:
            return self.info.revision + 1  # A migration may have stored a part of the next revision.
        if self.has_partial_revision and (is_urgent or self.info.compacted > self.info.revision + 1):
            return self.info.revision + 1
        # The current revision may be a large delete, whose history holds the space that it was to free.
        return self.info.revision if is_urgent else self.info.revision - 1

    def _is_expendable(self, change: Change, now: Hlc) -> bool:
        info = self.info
        retention = self.retention
        return (
            info.oldest_revision < info.compacted
            or info.state == DROPPING
            or info.history_size_bytes > retention.size_bytes_max
            or (
                info.revision - info.oldest_revision >= retention.revisions
                and (now - change.time()) >> 16 >= retention.age_ms
            )
        )


class Keyspaces:
    """The keyspaces of one shard."""

    def __init__(self, table: Table, meter: WorkMeter, space: SpaceAllowance) -> None:
        """Load the state that was written at the table's last freeze."""
        self._table = table
        self._meter = meter
        self._space = space
        self.by_name: dict[str, Keyspace] = {}
        self._by_prefix: dict[bytes, Keyspace] = {}
        for _, row in table.scan(KEYSPACE, bytes([KEYSPACE[0] + 1])):
            keyspace = self._register(KeyspaceInfo.decode(row))
            keyspace.stored_row = row
            deletion = table.get(DELETION + keyspace.info.name.encode())
            if deletion is not None:
                keyspace.deletion = KeyspaceDeletion.decode(deletion)

    def _register(self, info: KeyspaceInfo) -> Keyspace:
        keyspace = Keyspace(self._table, info, self._meter, self._space)
        self.by_name[info.name] = self._by_prefix[keyspace.prefix] = keyspace
        return keyspace

    def create(self, name: str, now: Hlc, state: int) -> Keyspace:
        """Add an empty keyspace with the default retention settings."""
        return self._register(
            KeyspaceInfo(name=name, state=state, created=now, revision=1, compacted=-1, oldest_revision=2)
        )

    def remove(self, keyspace: Keyspace) -> None:
        """Forget a keyspace whose keys and history are deleted."""
        del self.by_name[keyspace.info.name], self._by_prefix[keyspace.prefix]
        self._table.delete(KEYSPACE + keyspace.info.name.encode())

    def before_freeze(self) -> None:
        """Write the in-memory state to the table, where it has changed."""
        for name, keyspace in self.by_name.items():
            row = keyspace.info.encode()
            if row != keyspace.stored_row:
                keyspace.stored_row = row
                self._table.put(KEYSPACE + name.encode(), row)
            if keyspace.deletion is not None:
                self._table.put(DELETION + name.encode(), keyspace.deletion.encode())

    def of_key(self, key: bytes) -> Keyspace | None:
        """Return the keyspace that a native key belongs to, if any."""
        if not self._by_prefix or not key.startswith(KEY_PREFIX):
            return None
        size = key.find(b"}") + 1
        return self._by_prefix.get(key[:size]) if size < len(key) else None

    def get(self, name: str, state: int = ACTIVE) -> Keyspace:
        """Return a keyspace. Raise `KeyspaceError` unless it is in the given state, or 0 for any state."""
        keyspace = self.by_name.get(name)
        if keyspace is None:
            raise KeyspaceError(
                f"keyspace {name} does not exist; create it with: kvctl etcd create {name}",
                kind=ErrorKind.MISSING,
            )
        if state and keyspace.info.state != state:
            raise state_error(keyspace.info)
        return keyspace


def state_error(info: KeyspaceInfo) -> KeyspaceError:
    """Return the error for a request that the keyspace does not accept in its current state."""
    name = info.name
    if info.state == FOLLOWING:
        return KeyspaceError(
            f"keyspace {name} is still copying from etcd; open it with: kvctl etcd promote {name}",
            kind=ErrorKind.FOLLOWING,
        )
    if info.state == DROPPING:
        return KeyspaceError(f"keyspace {name} is being dropped", kind=ErrorKind.MISSING)
    return KeyspaceError(
        f"keyspace {name} is active, so nothing can be copied into it", kind=ErrorKind.ACTIVE
    )

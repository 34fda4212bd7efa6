"""Changes the keys of a shard, and keeps its state hash."""

from __future__ import annotations

import struct
from collections.abc import Callable
from itertools import islice
from typing import Final

import xxhash

from kvnode import rules
from kvnode.codec.messages import CollectCommand, WriteOrder
from kvnode.protocol.eventual.conflict import note_expired
from kvnode.shard.budget import Budget, write_cost
from kvnode.shard.evaluate import Write as StrongWrite
from kvnode.shard.event_buffer import EventBuffer
from kvnode.shard.keyspace.history import ACTIVE, Keyspace
from kvnode.shard.keyspace.leases import etcd_id_of
from kvnode.shard.row_layout import DATA, TOMBSTONE
from kvnode.shard.rows import Rows
from kvnode.shard.version import Version, encode_version, row_of
from kvnode.types import Hlc, Index

_U64: Final = struct.Struct(">Q")
_hash: Final[Callable[[bytes, int], int]] = xxhash.xxh3_64_intdigest


def inherited_order(old: Version | None, expires: int = 0) -> bytes:
    """Return the part of a version's `order` that still matters after a strong write with this expiry."""
    if old is None or not len(old.order):
        return b""
    order = WriteOrder.decode(old.order)
    return WriteOrder(
        replaced=order.replaced,
        replaced_at=order.replaced_at if order.replaced else 0,
        ttl_id=order.ttl_id if expires and expires == old.expires else 0,
    ).encode()


def ttl_id_of(version: Version) -> int:
    """Return the number that identifies a version's TTL or lease, or 0 if it has neither."""
    return (WriteOrder.decode(version.order).ttl_id or version.expires) if version.expires else version.lease


class RowWriter:
    """The only way to change `Rows`. `StateMachine` passes it to the handlers of entries and to nothing else.

    Each write also updates the indexes, the history of its keyspace, the events and the state hash.
    """

    def __init__(self, rows: Rows, events: EventBuffer, state_hash: int) -> None:
        self._rows = rows
        self.events = events
        self.state_hash = state_hash
        self._step = 0
        """Numbers the log entries and eventual writes. Each gets at most one revision in a keyspace."""
        self._now: Hlc = 0
        """The timestamp of the entry that is being applied."""

    def begin_entry(self, index: Index, now: Hlc) -> None:
        """Assign the following writes to this entry."""
        self._rows.index = index
        self._now = now
        self._step += 1

    def begin_revision(self) -> None:
        """Give the following writes a revision of their own in a keyspace."""
        self._step += 1

    def mix(self, data: bytes) -> None:
        """Add a change to the state hash, which reveals replicas that diverge."""
        self.state_hash = _hash(data, self.state_hash)

    def write_strong(
        self,
        key: bytes,
        value: bytes | None,
        old: Version | None,
        lifetime: tuple[int, int],
        *,
        revision: Index,
        hlc: Hlc,
        order: bytes | None = None,
    ) -> None:
        """Apply a strong write. It takes effect at the current entry, even if `revision` is earlier."""
        # Deleting a missing key also leaves a tombstone, so that an eventual write that has not seen the
        # delete cannot undo it. The new timestamp exceeds that of the replaced version regardless of clock
        # skew (docs/protocols/eventual.md).
        hlc = max(hlc, old.hlc + 1 if old else 0)
        expires, lease = lifetime
        place = self._rows.index
        self.write(
            key,
            value,
            old,
            revision=revision,
            hlc=hlc,
            strong_index=place,
            expires=expires,
            lease=lease,
            order=inherited_order(old, expires) if order is None else order,
        )

    def write_all(self, writes: list[StrongWrite], *, revision: Index, hlc: Hlc) -> None:
        """Apply strong writes in order."""
        for write in writes:
            self.write_strong(
                write.key,
                write.value,
                write.old,
                write.lifetime,
                revision=revision,
                hlc=hlc,
                order=write.order,
            )

    def expire(self, index: Index, key: bytes, old: Version) -> None:
        """Delete a key whose TTL or lease has ended."""
        # Order the delete directly after the expiring version. An eventual write that would have replaced
        # that version is then not superseded by the expiry.
        order = WriteOrder.decode(old.order)
        order.ttl_id = ttl_id_of(old)
        note_expired(order, old.value, old.expires or self._rows.expiry.lease_time_ms)
        self.write(
            key,
            None,
            old,
            revision=index,
            hlc=old.hlc + 1,
            strong_index=old.strong_revision,
            node=old.node,
            incarnation=old.incarnation,
            order=order.encode(),
        )

    def write(
        self,
        key: bytes,
        value: bytes | None,
        old: Version | None,
        *,
        revision: Index,
        hlc: Hlc,
        strong_index: Index,
        node: str = "",
        incarnation: int = 0,
        expires: int = 0,
        lease: int = 0,
        order: bytes = b"",
    ) -> None:
        """Replace the key's version `old`. The keyword arguments are fields of the new `Version`."""
        existed = old is not None and old.value is not None
        create = old.create_revision if old is not None and existed and value is not None else revision
        number = old.version + 1 if old is not None and existed and value is not None else 1
        keyspace = self._rows.keyspaces.of_key(key)
        if keyspace is None or not (existed or value is not None):
            row = encode_version(
                value,
                revision=revision,
                create_revision=create,
                version=number,
                hlc=hlc,
                strong_index=strong_index,
                node=node,
                incarnation=incarnation,
                expires=expires,
                lease=lease,
                order=order,
            )
        else:
            new = Version(
                value,
                revision=revision,
                create_revision=create,
                version=number,
                hlc=hlc,
                strong_index=strong_index,
                node=node,
                incarnation=incarnation,
                expires=expires,
                lease=lease,
                order=order,
            )
            row = self._record_change(keyspace, key, new, old if existed else None)
        self._store(key, row, old, value is None, max(revision, strong_index), expires, lease)

    def _record_change(self, keyspace: Keyspace, key: bytes, new: Version, old: Version | None) -> bytes:
        """Give a version its revision in the keyspace, add it to the history, and return its row.

        Every kind of write passes here, so none can bypass the history (invariant 32).
        """
        keyspace.count_write(key, new.value, old)
        if keyspace.info.state != ACTIVE:
            return row_of(new)
        new.keyspace_revision = keyspace.revision_for(self._step)
        if new.value is not None:
            new.keyspace_create_revision = old.keyspace_create_revision if old else new.keyspace_revision
            new.keyspace_lease = etcd_id_of(self._rows.expiry, keyspace, new.lease) if new.lease else 0
        row = row_of(new)
        keyspace.append(self._now, key, row, old)
        return row

    def write_version(self, key: bytes, version: Version, old: Version | None) -> None:
        """Store a version whose keyspace fields are already set."""
        is_delete = version.value is None
        self._store(key, row_of(version), old, is_delete, version.revision, version.expires, version.lease)

    def set_order(self, key: bytes, version: Version, order: bytes, is_archived: bool) -> None:
        """Change only the `order` of a key's version or archived tombstone. Readers notice nothing."""
        version.order = order
        self._rows.meter.total += write_cost(key, 0, version)
        if is_archived:
            self._rows.archive.put(key, version)
        else:
            self._rows.table.put(DATA + key, row_of(version))
        self.mix(key + order)

    def _store(
        self,
        key: bytes,
        row: bytes,
        old: Version | None,
        is_delete: bool,
        place: Index,
        expires: int,
        lease: int,
    ) -> None:
        rows = self._rows
        existed = old is not None and old.value is not None
        rows.meter.total += write_cost(key, len(row), old)
        rows.expiry.on_write(key, old, expires, lease)
        rows.table.put(DATA + key, row)
        self.events.add(rows.index, key, row, old if existed else None)
        rows.keys += (not is_delete) - existed
        if is_delete:
            tombstone = TOMBSTONE + place.to_bytes(8, "big") + key
            # One entry can write a key twice when it releases writes that a transaction had blocked.
            if old is None or old.effective_index < place or rows.table.get(tombstone) is None:
                rows.tombstones += 1
            rows.table.put(tombstone, b"")
        self.mix(key + row)

    def collect(self, command: CollectCommand) -> None:
        """Archive and forget the command's tombstones, or as many as one step of work allows."""
        horizon = command.horizon
        rows = self._rows
        budget = Budget(rows.meter, rules.STEP_WORK_MAX)
        rows.archive.forget(command.forget, command.limit, Budget(rows.meter, rules.STEP_WORK_MAX // 2))
        if command.forced is not None:
            rows.archive.forced = min(command.forced, rows.archive.forgotten)
        place: Index = 0
        for row_key, _ in list(islice(rows.tombstone_rows(horizon), rules.STEP_WORK_MAX + 1)):
            if budget.left < 0:  # The next entry continues at this threshold.
                horizon = place
                break
            place = _U64.unpack_from(row_key, 1)[0]
            key = row_key[9:]
            rows.meter.total += write_cost(key, 0, None)
            rows.table.delete(row_key)
            rows.tombstones -= 1
            version = rows.version(key)
            if version is not None and version.value is None and version.effective_index == place:
                rows.table.delete(DATA + key)
                rows.archive.add(key, version, command.forget)
                self.mix(key)
        rows.gc_threshold = max(rows.gc_threshold, horizon)
        self.mix(_U64.pack(rows.archive.forgotten) + _U64.pack(rows.archive.count))

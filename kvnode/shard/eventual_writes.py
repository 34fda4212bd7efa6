"""Applies the eventual writes that a shard's leader has sequenced (docs/protocols/eventual.md)."""

from __future__ import annotations

import struct
from collections import deque
from typing import Final

from kvapi.v1 import kv_pb2
from kvnode import limits, rules
from kvnode.codec.messages import OriginPosition, TransactionPart, WriteOrder
from kvnode.errors import CorruptRow
from kvnode.invariant import invariant
from kvnode.protocol.counter_value import plus
from kvnode.protocol.eventual.conflict import HORIZON, Register, note_expired, note_replaced
from kvnode.protocol.eventual.content import Content
from kvnode.protocol.eventual.seen import Seen, Vector, covers, origin_of, union
from kvnode.protocol.eventual.watermarks import EVERYTHING, Watermarks
from kvnode.protocol.eventual.write import Write, decode_write
from kvnode.protocol.two_phase_commit.locks import WORK_COUNTED_MIN, Locks, LockTable
from kvnode.shard.apply_result import Sequenced
from kvnode.shard.blocked_writes import BlockedWrites
from kvnode.shard.budget import write_cost
from kvnode.shard.evaluate import Write as StrongWrite
from kvnode.shard.evaluate import dependent_keys
from kvnode.shard.event_buffer import Source
from kvnode.shard.quarantine import Quarantine
from kvnode.shard.row_layout import WAITING, after_prefix
from kvnode.shard.row_writer import RowWriter, inherited_order
from kvnode.shard.rows import Rows
from kvnode.shard.superseded import Settled, SupersededLog, SupersededRecord
from kvnode.shard.tombstone_archive import TombstoneArchive
from kvnode.shard.version import Version, encode_version
from kvnode.types import Hlc, Index, Origin, Term

EVENTUAL: Final[int] = kv_pb2.EVENT_CAUSE_EVENTUAL
_U64: Final = struct.Struct(">Q")
_RECENT_OVERHEAD_BYTES: Final = 250
NOTHING_ARRIVED: Final = Watermarks()
"""Stands in for the watermarks while they also cover writes that a lock has blocked."""


class EventualWrites:
    """The eventual writes in a shard's log. Each is applied, superseded, or blocked by a lock."""

    def __init__(
        self, rows: Rows, writer: RowWriter, locks: LockTable, sequenced: Watermarks, superseded_total: int
    ) -> None:
        """Load the superseded and the blocked writes. The last two arguments are fields of the META row."""
        self._rows = rows
        self._writer = writer
        self._locks = locks
        self.sequenced = sequenced
        self.settled: list[Settled] = []
        """The traced or superseded writes that were applied since the last `Replica.ready`."""
        self.recent: deque[tuple[Origin, int, Index, bytes]] = deque()
        """The origin, sequence number, revision and key of recently applied writes.

        This serves status queries only and is not replicated state.
        """
        self.recent_bytes = 0
        """The approximate memory of `recent`."""
        self.superseded = SupersededLog(rows.table, superseded_total)
        self.quarantine = Quarantine(rows.table, rows.meter)
        self.blocked = BlockedWrites()
        for key, row in rows.table.scan(WAITING, after_prefix(WAITING)):
            write = decode_write(row)
            self.blocked.restore(_U64.unpack_from(key, 1)[0], write, self.work_of(write))

    def find(self, origin: Origin, sequence: int) -> tuple[Index, bytes]:
        """Return the revision and key of a recently applied eventual write, or (0, b"") if it is not found.

        A linear search suffices, because queries are rare and mostly concern the latest writes.
        """
        for placed in reversed(self.recent):
            if placed[1] == sequence and placed[0] == origin:
                return placed[2], placed[3]
        return 0, b""

    def work_of(self, write: Write) -> int:
        """Return the work of applying an eventual write now."""
        try:
            old = self._rows.version(write.key)
        except CorruptRow:  # Applying the write reports the row.
            old = None
        return write_cost(write.key, len(write.value), old) + len(self._rows.archive.prefixes_of(write.key))

    def on_prefix_deleted(self, index: Index, prefix: bytes, seen: Vector) -> None:
        """Make the deletion of a prefix supersede the writes that it has seen and that are still pending."""
        archive = self._rows.archive
        if self._may_be_pending(seen):
            earlier = archive.get_prefix(prefix)
            overtaken = seen if earlier is None else union(WriteOrder.decode(earlier.order).overtaken, seen)
            order = WriteOrder(overtaken=overtaken).encode()
            archive.put_prefix(prefix, Version(None, revision=index, order=order))
            self._writer.mix(prefix + order)

    def order_after(self, index: Index, old: Version | None, seen: Vector) -> bytes | None:
        """Return the `Version.order` of an unconditional strong write, or None for the default."""
        if not self._may_be_pending(seen):
            return None
        order = WriteOrder.decode(inherited_order(old))
        note_replaced(order, seen, index)
        return order.encode()

    def replace_seen(self, index: Index, part: TransactionPart, writes: list[StrongWrite]) -> None:
        """Make a transaction's unconditional writes supersede the pending writes that its client has seen."""
        if self._may_be_pending(part.after):
            used = dependent_keys(part)
            for write in writes:
                if write.key not in used:
                    write.order = self.order_after(index, write.old, part.after)

    def has_applied(self, origin: Origin, sequence: int, key: bytes = b"") -> bool:
        """Return True if the rows reflect the origin's writes up to `sequence`, of `key` or of all keys.

        The watermark alone does not show this, because it also covers the writes that a lock has blocked.
        """
        sequenced = self.sequenced
        if not sequenced.reflects(origin, sequence):
            return False
        if not self.blocked:
            return True
        # A later write may stand for a coalesced one, and a retired origin no longer tells which.
        last = EVERYTHING if sequenced[origin] == EVERYTHING else max(sequence, sequenced.needed(origin))
        return not self.blocked.has_up_to(origin, last, key)

    def is_replaced(self, key: bytes, write: OriginPosition) -> bool:
        """Return True if a later write of the key has replaced this eventual write."""
        archive = self._rows.archive
        register = register_of(key, self._rows.version(key) or archive.get(key), archive)
        return covers(register.order.replaced, origin_of(write), write.sequence)

    def _may_be_pending(self, seen: Vector) -> bool:
        return bool(seen) and (bool(self.blocked) or any(self.sequenced.lacks(latest) for latest in seen))

    def sequence_all(self, index: Index, term: Term, now: Hlc, writes: list[Write]) -> Sequenced:
        """Sequence the writes of one entry. This modifies them."""
        reached: dict[Origin, int] = {}
        for write in writes:
            reached[write.origin] = max(reached.get(write.origin, 0), self._sequence(index, term, now, write))
        return Sequenced(reached)

    def _sequence(self, index: Index, term: Term, now: Hlc, write: Write) -> int:
        """Apply an eventual write, or block it if its key is locked.

        Skip duplicates. Return its sequence number.
        """
        origin = write.origin
        sequence = write.sequence
        expected = self.sequenced[origin] + 1
        if sequence < expected:
            return sequence
        invariant(
            write.continues(expected - 1),
            "eventual write %s %s is out of order, expected %s",
            origin,
            sequence,
            expected,
        )
        self.sequenced[origin] = sequence
        if sequence > expected:
            self.sequenced.on_skipped(origin, write.replaced_by)
        # A blocked write is applied by a later entry, so record what depends on this one.
        write.place = index
        if write.seen.received:
            write.seen = Seen(write.seen.index_in(term), write.seen.after)
        if self._locks and self._locks.is_locked(write.key):
            number = self.blocked.add(write, self.work_of(write))
            self._rows.table.put(WAITING + _U64.pack(number), write.encode())
        else:
            self._apply(index, now, write)
        return sequence

    def _apply(self, index: Index, now: Hlc, write: Write) -> None:
        key = write.key
        archive = self._rows.archive
        old = self._rows.version(key)
        known = archive.get(key) if old is None else old
        register = register_of(key, known, archive)
        self._writer.begin_revision()
        self._writer.events.source = source_of(write)
        # Clamp a timestamp from a fast clock to the leader's time plus the maximum clock skew.
        hlc = min(write.hlc, now + (rules.CLOCK_SKEW_MS_MAX << 16))
        register.now_ms = self._rows.expiry.lease_time_ms
        arrived = self.sequenced if write.place == index else NOTHING_ARRIVED
        lost = register.add(write, write.place, 0, hlc, write.waited_ms, arrived)
        if lost is not None or self._writer.events.source.traceparent:
            self.settled.append(Settled(write, index, lost))
        if lost is None:
            self._write(index, write, old, register)
            return
        change = write.change
        value = plus(register.content.value, change) if isinstance(change, int) else change
        self._writer.events.add(index, key, encode_version(value, hlc=hlc), None, lost)
        self._remember_superseded(SupersededRecord(write.origin, write.sequence, key, index, lost, hlc))
        if lost.reason == HORIZON:
            self.quarantine.add(write)
        if known is not None and register.order.overtaken_at == write.place:
            self._writer.set_order(key, known, register.order.encode(), is_archived=old is None)

    def _write(self, index: Index, write: Write, old: Version | None, register: Register) -> None:
        content = register.content
        if old is None or content.expires != old.expires:  # A stored TTL ends with an event of its own.
            content = content.at(register.now_ms)
        register.order.expired_ms = 0
        register.order.expired_value = None
        if content.expires != register.content.expires:
            note_expired(register.order, register.content.value, register.content.expires)
        register.order.ttl_id = 0 if content.ttl_id == content.expires else content.ttl_id
        self._writer.write(
            write.key,
            content.value,
            old,
            revision=index,
            hlc=register.hlc,
            strong_index=register.strong_index,
            node=register.origin.node,
            incarnation=register.origin.incarnation,
            expires=content.expires,
            lease=content.lease,
            order=register.order.encode(),
        )
        self.recent.append((write.origin, write.sequence, index, write.key))
        self.recent_bytes += _RECENT_OVERHEAD_BYTES + len(write.key)
        if len(self.recent) > limits.SEQUENCED_WRITES_PER_SHARD_MAX:
            self.shrink_recent(self.recent_bytes - 1)

    def shrink_recent(self, size_bytes_max: int) -> None:
        """Forget the oldest of the recently applied writes until the rest fits."""
        while self.recent_bytes > size_bytes_max:
            self.recent_bytes -= _RECENT_OVERHEAD_BYTES + len(self.recent.popleft()[3])

    def _remember_superseded(self, record: SupersededRecord) -> None:
        self.superseded.add(record)
        self._writer.mix(record.key)

    def apply_blocked(self, index: Index, now: Hlc, released: Locks) -> None:
        """Apply the eventual writes that only the released locks have blocked."""
        covered = self.blocked.covered_by(released)
        first_event = len(self._writer.events.keys)
        unlocked = self.blocked.take([key for key in covered if not self._locks.is_locked(key)])
        if len(covered) >= WORK_COUNTED_MIN:
            self._rows.meter.total += len(covered)
        for number, write in unlocked:
            self._rows.table.delete(WAITING + _U64.pack(number))
            self._apply(index, now, write)
        if len(unlocked) > 1:
            self._separate_revisions(first_event)

    def _separate_revisions(self, first_event: int) -> None:
        """Give each value its own revision if this entry applied several eventual writes to one key
        (invariant 30).

        The last value keeps the entry's index, which is the stored revision. The earlier values exist only in
        events and in responses of `KV.Operation`, and get the indexes just below. The key has not used those
        indexes, because each of the writes was sequenced by a separate entry while the key was locked.
        """
        revisions = self._writer.events.separate_revisions(first_event)
        for back in range(1, min(len(revisions), len(self.recent)) + 1):
            origin, sequence, _, key = self.recent[-back]
            self.recent[-back] = (origin, sequence, revisions[-back], key)


def register_of(key: bytes, version: Version | None, archive: TombstoneArchive) -> Register:
    """Return the register of a key, given its version or archived tombstone if it has one."""
    order = WriteOrder() if version is None else WriteOrder.decode(version.order)
    # A strong write that creates a key does not look into the archive, so it inherits nothing from there.
    earlier = None if version is None else archive.get(key)
    if earlier is not None:
        deleted = WriteOrder.decode(earlier.order)
        note_replaced(order, deleted.replaced, deleted.replaced_at)
    for prefix in archive.prefixes_of(key):
        deletion = archive.get_prefix(prefix)
        if deletion is not None:
            seen = WriteOrder.decode(deletion.order).overtaken
            order.overtaken = union(order.overtaken, seen)
            note_replaced(order, seen, deletion.revision)
            order.overtaken_at = max(order.overtaken_at, deletion.revision)
    if version is None:  # Any forgotten tombstone may have been that of this key.
        register = Register(0, Origin("", 0), 0, archive.forgotten, order)
    else:
        origin = Origin(version.node, version.incarnation)
        register = Register(version.hlc, origin, version.revision, version.strong_revision, order)
        register.content = Content(version.value, version.expires, version.lease, order.ttl_id)
        register.created = version.create_revision
    register.forgotten = archive.forgotten
    return register


def source_of(write: Write) -> Source:
    """Return the event source for an eventual write."""
    return Source(
        EVENTUAL, f"{write.origin.node}.{write.origin.incarnation}.{write.sequence}", write.traceparent
    )

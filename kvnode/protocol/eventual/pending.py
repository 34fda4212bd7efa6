"""A replica's pending eventual writes: those that it holds and has not yet applied from the log.

This module numbers the replica's own writes, stores those of its peers, tracks what each peer holds, and
chooses the writes that the leader sequences next. `conflict.Register` decides at apply time whether a
write takes effect.

Invariants:

- Every write of an origin up to `held` is pending here, sequenced in the log, or coalesced.
- A write is dropped only when this replica applies its log entry, or durably holds a later write that
  overwrites it. The origin's next write then accounts for its sequence number (docs/protocols/eventual.md).
- The leader proposes each origin's writes in order and without gaps, so one watermark per origin is enough to
  apply each write exactly once (invariant 9).
- The writes of a node's incarnations are sent and proposed in the order of those incarnations.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator
from operator import attrgetter
from typing import Final

from kvapi.v1 import replication_pb2
from kvnode import limits, rules
from kvnode.protocol.eventual.seen import NOTHING_SEEN, Seen
from kvnode.protocol.eventual.watermarks import EVERYTHING, Watermarks
from kvnode.protocol.eventual.write import NO_TTL, Ttl, Write, decode_write
from kvnode.protocol.lease_clock import certain_ms, stalled_ms
from kvnode.types import Change, Hlc, Index, NodeName, Origin, Seconds, Shard, Term

_SEQUENCE: Final = attrgetter("sequence")
UNLIMITED: Final = 1 << 60
"""A byte budget that is never exhausted."""


class _Extension:
    """Shared by the writes of a counter whose TTL increments keep replacing. They expire together."""

    def __init__(self) -> None:
        self.since: Seconds = 0.0
        self.last: Write | None = None
        """The last of those increments, which was stored at `since`. None once its TTL has ended."""


class _PendingWrite:
    __slots__ = ("extension", "offset_bytes", "sequence", "since", "write")

    def __init__(self, since: Seconds, write: Write, offset_bytes: int) -> None:
        self.since = since
        self.extension: _Extension | None = None
        self.write = write
        self.sequence = write.sequence
        self.offset_bytes = offset_bytes
        """The queue's `total_bytes` before this write."""


def _close_ttl(same_key: dict[_PendingWrite, Write], new: _PendingWrite) -> None:
    """Tell the writes that share the TTL which `new` has seen whether it has ended or has been replaced."""
    sharing: list[_PendingWrite] = []
    for held in reversed(same_key.keys()):
        earlier = held.write
        if new.write.seen_ttl == (earlier.hlc if earlier.decides_ttl else earlier.seen_ttl):
            sharing.append(held)
        if earlier.decides_ttl:
            break
    extension = (sharing[-1].extension if sharing else None) or _Extension()
    extension.since = new.since
    extension.last = new.write if new.write.kept_ttl_ms else None
    if extension.last is not None:
        new.extension = extension
    for held in sharing:
        held.extension = extension


class _Queue:
    """The pending writes of one origin, oldest first."""

    def __init__(self) -> None:
        self.held = 0
        """Every write up to this sequence number is pending here or sequenced, possibly only by a peer's
        report.
        """
        self.proven = 0
        """Every write up to this sequence number is pending or applied here. Peers may rely on this."""
        self.durable = 0
        """Every write up to this sequence number is on this node's disk or sequenced."""
        self.proposed = 0
        """On the leader, every write up to this sequence number has been proposed in this term or applied."""
        self.needed = 0
        """The last write that replaces a coalesced write which this replica has never held."""
        self.writes: list[_PendingWrite] = []
        self.total_bytes = 0
        """The size of all writes that the queue has ever held."""

    def offset_after(self, sequence: int) -> int:
        """Return the offset in `writes` of the first write with a higher sequence number."""
        return bisect_right(self.writes, sequence, key=_SEQUENCE)


class PendingWrites:
    """All pending writes of one replica, indexed by origin and by key."""

    def __init__(
        self, shard: Shard, me: Origin, held_max: int, handoff_after: Seconds, drift_max: float = 0.0
    ) -> None:
        """Create an empty set of at most `held_max` writes.

        Other nodes' writes are forwarded to the peers after they have been pending for `handoff_after`
        seconds. `drift_max` is the fraction by which the monotonic clock may be fast.
        """
        self.shard = shard
        self.me = me
        self.held_max = held_max
        self.handoff_after = handoff_after
        self._queues: dict[Origin, _Queue] = {}
        self._by_key: dict[bytes, dict[_PendingWrite, Write]] = {}
        self._drift_max = drift_max
        self._overwritten: OrderedDict[_PendingWrite, int] = OrderedDict()
        """The writes that can be coalesced, each with the sequence number of the write that overwrites it."""
        self._overwritten_bytes = 0
        self._peer_holds: dict[tuple[NodeName, Origin], int] = {}
        self.size = 0
        self.size_bytes = 0
        self._first_origin = 0
        self.numbered = 0
        """The last sequence number that this incarnation assigned, possibly through an earlier replica of the
        shard.

        A new write may be accepted only once `held` has reached this number.
        """
        self.ack_wanted = 0
        """The highest own sequence number for which a client awaits acknowledgements from several replicas.
        """

    @property
    def is_full(self) -> bool:
        """True if no further write can be stored."""
        return self.size >= self.held_max

    def accept(
        self,
        key: bytes,
        change: Change,
        hlc: Hlc,
        base: Index,
        now: Seconds,
        traceparent: str = "",
        ttl: Ttl = NO_TTL,
        seen: Seen = NOTHING_SEEN,
        is_pinned: bool = False,
    ) -> Write:
        """Assign the next sequence number to a local client's write and store it."""
        queue = self._queue(self.me)
        self.numbered = queue.held + 1
        write = Write(
            self.me,
            self.numbered,
            hlc,
            base,
            key,
            change,
            traceparent,
            ttl.ttl_ms,
            ttl.keep,
            seen,
            is_pinned,
            ttl.kept_ms,
            ttl.seen,
        )
        self._hold(queue, write, now)
        return write

    def on_batch(
        self,
        batch: replication_pb2.EventualBatch,
        sequenced: int,
        now: Seconds,
        growth_bytes_max: int = UNLIMITED,
        may_exceed: bool = False,
    ) -> list[Write]:
        """Store the new writes of a peer's batch and return them for persisting. Stop at a gap or when full.

        `sequenced` is this replica's watermark for the origin, and sequenced writes are not stored again. The
        writes must fit into `growth_bytes_max`, except for the last one if `may_exceed` is set.
        """
        queue = self._queue(Origin(batch.node, batch.incarnation))
        self._prove(queue, sequenced)
        settled = max(sequenced, batch.sequenced)
        queue.held = max(queue.held, settled)
        queue.durable = max(queue.durable, settled)
        self.coalesce(now)
        new = []
        for write in [decode_write(message.SerializeToString()) for message in batch.writes]:
            if write.sequence <= queue.held:
                continue
            if not write.continues(queue.held) or self.is_full:
                break
            growth_bytes = write.growth_bytes
            if growth_bytes and growth_bytes_max < (1 if may_exceed else growth_bytes):
                break
            growth_bytes_max -= growth_bytes
            self._hold(queue, write, now)
            new.append(write)
        return new

    def restore(self, write: Write, sequenced: int, now: Seconds) -> None:
        """Store a write that was found on disk at startup, unless it is already sequenced."""
        queue = self._queue(write.origin)
        queue.held = max(queue.held, sequenced)
        queue.proven = max(queue.proven, sequenced)
        # `Replica.restore_pending` passes each origin's writes in order.
        if write.sequence > queue.held:
            self._hold(queue, write, now)
        queue.durable = queue.held

    def take_over(self, former: PendingWrites) -> None:
        """Adopt the writes of a removed replica, which must all be on disk. `former` must not be used again.

        This replica must be empty. The effect is that of `restore`, without its work for each write.
        """
        self._by_key = former._by_key
        self._overwritten = former._overwritten
        self._overwritten_bytes = former._overwritten_bytes
        self.size = former.size
        self.size_bytes = former.size_bytes
        for origin, old in former._queues.items():
            if old.writes:
                queue = self._queue(origin)
                queue.writes = old.writes
                queue.needed = old.needed
                queue.total_bytes = old.total_bytes
                queue.held = queue.durable = old.writes[-1].sequence
                self._prove(queue, 0)

    def _queue(self, origin: Origin) -> _Queue:
        queue = self._queues.get(origin)
        if queue is None:
            queue = self._queues[origin] = _Queue()
        return queue

    def _hold(self, queue: _Queue, write: Write, now: Seconds) -> None:
        held = _PendingWrite(now, write, queue.total_bytes)
        queue.total_bytes += write.size_bytes
        if write.sequence > queue.held + 1:
            queue.needed = max(queue.needed, write.replaced_by)
        if write.continues(queue.proven):
            queue.proven = held.sequence
        queue.held = held.sequence
        queue.writes.append(held)
        same_key = self._by_key.setdefault(write.key, {})
        if same_key:
            self._note_successor(same_key, write)
            if write.seen_ttl and write.decides_ttl:
                _close_ttl(same_key, held)
        same_key[held] = write
        self.size += 1
        self.size_bytes += write.size_bytes

    def _note_successor(self, same_key: dict[_PendingWrite, Write], write: Write) -> None:
        for earlier in reversed(same_key.keys()):
            if earlier.write.origin == write.origin:
                if write.overwrites(earlier.write):
                    self._overwritten[earlier] = write.sequence
                    self._overwritten_bytes += earlier.write.size_bytes
                return

    def _release(self, held: _PendingWrite) -> None:
        """Remove a write from everything but its queue."""
        same_key = self._by_key[held.write.key]
        size_bytes = same_key.pop(held).size_bytes
        if not same_key:
            del self._by_key[held.write.key]
        if self._overwritten_bytes and self._overwritten.pop(held, 0):
            self._overwritten_bytes -= size_bytes
        self.size -= 1
        self.size_bytes -= size_bytes

    def coalesce(self, now: Seconds) -> None:
        """Drop the oldest overwritten writes while there are too many, unless the log is keeping up."""
        while (
            len(self._overwritten) > limits.PENDING_OVERWRITTEN_MAX
            or self._overwritten_bytes > limits.PENDING_OVERWRITTEN_SIZE_BYTES_MAX
        ):
            held = next(iter(self._overwritten))
            replaced_by = self._overwritten[held]
            dropped = held.write
            queue = self._queues[dropped.origin]
            if now < held.since + self.handoff_after or replaced_by > queue.durable:
                return
            at = queue.offset_after(held.sequence)
            following = queue.writes[at]
            if not following.write.continues(held.sequence):
                # No write can account for this one across the gap of writes that a peer has sequenced.
                del self._overwritten[held]
                self._overwritten_bytes -= dropped.size_bytes
                continue
            write = following.write.copy()
            write.skipped = max(write.skipped, write.sequence - dropped.sequence + dropped.skipped)
            write.replaced_by = max(write.replaced_by, dropped.replaced_by, replaced_by)
            following.write = write
            self._by_key[write.key][following] = write
            del queue.writes[at - 1]
            self._release(held)

    def _aged(self, held: _PendingWrite, now: Seconds) -> Write:
        """Return the write with the time that it has certainly waited, if a TTL makes that relevant."""
        if held.write.is_blind and not held.write.ttl_ms:
            return held.write
        waited_ms = held.write.waited_ms + stalled_ms(now - held.since, self._drift_max)
        extension = held.extension
        if extension is not None:
            last = extension.last
            if last is None:  # A restart loses the ages of pending writes, but not this proof.
                waited_ms = max(waited_ms, held.write.lifetime_ms + 1)
            elif last.hlc != held.write.hlc:
                age_ms = last.waited_ms + stalled_ms(now - extension.since, self._drift_max)
                waited_ms = waited_ms if last.has_expired_after(age_ms) else 0
        if waited_ms == held.write.waited_ms:
            return held.write
        write = held.write.copy()
        write.waited_ms = min(waited_ms, UNLIMITED)
        return write

    def last_deciding_ttl(self, key: bytes, now: Seconds) -> tuple[Write, int] | None:
        """Return the key's last pending write with `decides_ttl`, and its certain age in milliseconds."""
        for held in reversed(self._by_key.get(key, {}).keys()):
            if held.write.decides_ttl:
                return held.write, held.write.waited_ms + certain_ms(now - held.since, self._drift_max)
        return None

    def _prove(self, queue: _Queue, applied: int) -> None:
        """Advance `proven` to `applied`, and then over the pending writes that follow without a gap."""
        queue.proven = max(queue.proven, applied)
        for held in queue.writes:
            if not held.write.continues(queue.proven):
                break
            queue.proven = held.sequence

    def on_received(self, sequence: int, index: Index, term: Term) -> None:
        """Let this node's writes up to `sequence` see the entries that arrived while they were being synced.

        Call this before they are durable, and thus before they are acknowledged. A crash undoes it.
        """
        queue = self._queue(self.me)
        for held in queue.writes[queue.offset_after(queue.durable) : queue.offset_after(sequence)]:
            seen = held.write.seen
            if index > max(held.write.base, seen.committed, seen.received):
                held.write.seen = Seen(seen.committed, seen.after, index, term)

    def on_durable(self, origin: Origin, sequence: int) -> None:
        """Record that the origin's writes up to `sequence` are on this node's disk."""
        queue = self._queue(origin)
        queue.durable = max(queue.durable, sequence)

    def visible_sequence(self, origin: Origin) -> int:
        """Return the sequence number up to which the origin's writes are visible: durable or applied here."""
        queue = self._queues.get(origin)
        return min(queue.proven, queue.durable) if queue else 0

    def reflects(self, origin: Origin, sequence: int) -> bool:
        """Return True if reads see the origin's writes up to `sequence`, or the ones that replace them."""
        queue = self._queues.get(origin)
        return queue is not None and self.visible_sequence(origin) >= max(sequence, queue.needed)

    def held(self, origin: Origin) -> int:
        """Return the sequence number up to which the origin's writes are pending or applied here."""
        queue = self._queues.get(origin)
        return queue.proven if queue else 0

    def on_sequenced(self, origin: Origin, sequence: int) -> None:
        """Drop the origin's writes up to `sequence`, which the local state machine has applied.

        `EVERYTHING` retires the origin and the earlier incarnations of its node, and drops all their state.
        """
        if sequence == EVERYTHING:
            self._retire(origin)
            return
        queue = self._queue(origin)
        count = queue.offset_after(sequence)
        for held in queue.writes[:count]:
            self._release(held)
        del queue.writes[:count]
        queue.held = max(queue.held, sequence)
        queue.durable = max(queue.durable, sequence)
        queue.proposed = max(queue.proposed, sequence)
        if queue.proven < queue.held:
            self._prove(queue, sequence)

    def _retire(self, last: Origin) -> None:
        for origin in [o for o in self._queues if o.node == last.node and o.incarnation <= last.incarnation]:
            self.on_sequenced(origin, EVERYTHING - 1)
            del self._queues[origin]
        for peer, origin in [
            (p, o) for p, o in self._peer_holds if o.node == last.node and o.incarnation <= last.incarnation
        ]:
            del self._peer_holds[peer, origin]

    def key_of(self, origin: Origin, sequence: int) -> bytes:
        """Return the key of a pending write, or b"" if the write is not pending here."""
        queue = self._queues.get(origin)
        if queue is None:
            return b""
        at = queue.offset_after(sequence - 1)
        write = queue.writes[at].write if at < len(queue.writes) else None
        return write.key if write is not None and write.sequence == sequence else b""

    def count_at_key(self, key: bytes) -> int:
        """Return the number of pending writes of a key, including those that are not yet durable."""
        held = self._by_key.get(key)
        return len(held) if held else 0

    def held_at_key(self, key: bytes) -> list[Write]:
        """Return the pending writes of a key, including those that are not yet durable."""
        held = self._by_key.get(key)
        return list(held.values()) if held else []

    def at_key(self, key: bytes, now: Seconds) -> list[tuple[Write, int]]:
        """Return the durable pending writes of a key, each with its certain age in milliseconds.

        Readers must not see a write that a crash could still lose.
        """
        held = self._by_key.get(key)
        if not held:
            return []
        return [
            (h.write, h.write.waited_ms + certain_ms(now - h.since, self._drift_max))
            for h in held
            if h.sequence <= self._queues[h.write.origin].durable
        ]

    def pending_keys(self) -> Iterator[bytes]:
        """Return the keys that have pending writes, in arbitrary order."""
        return iter(self._by_key)

    def writes(self) -> Iterator[Write]:
        """Yield all pending writes, each origin's in order."""
        for queue in self._queues.values():
            for held in queue.writes:
                yield held.write

    def size_bytes_after(self, sequences: dict[Origin, int]) -> int:
        """Return the size of the pending writes above each origin's given sequence number."""
        size_bytes = 0
        for origin, queue in self._queues.items():
            first = queue.offset_after(sequences.get(origin, 0))
            if first < len(queue.writes):
                size_bytes += queue.total_bytes - queue.writes[first].offset_bytes
        return min(size_bytes, self.size_bytes)  # The offsets still count the coalesced writes.

    def _oldest_own_writes(self) -> list[Write]:
        """Return the oldest pending write of each incarnation of this node."""
        return [
            queue.writes[0].write
            for origin, queue in self._queues.items()
            if origin.node == self.me.node and queue.writes
        ]

    def visible_after(self, sequences: dict[Origin, int]) -> list[Write]:
        """Return the visible pending writes above each origin's given sequence number, each origin's in
        order.
        """
        found: list[Write] = []
        for origin, queue in self._queues.items():
            first = queue.offset_after(sequences.get(origin, 0))
            end = queue.offset_after(self.visible_sequence(origin))
            found += [held.write for held in queue.writes[first:end]]
        return found

    def positions(self) -> dict[Origin, int]:
        """Return the sequence number of the last visible write of each origin that has pending writes."""
        return {
            origin: min(queue.writes[-1].sequence, queue.durable)
            for origin, queue in self._queues.items()
            if queue.writes
        }

    def floor(self, index: Index) -> Index:
        """Return the lowest base of any pending write, or `index` if that is lower."""
        for queue in self._queues.values():
            if queue.writes:
                index = min(index, queue.writes[0].write.base)
        return index

    def oldest_pending_incarnation(self) -> int:
        """Return this node's oldest incarnation with pending writes, or the current one if there are none."""
        waiting = [write.origin.incarnation for write in self._oldest_own_writes()]
        return min(waiting) if waiting else self.me.incarnation

    # ---- to peers ------------------------------------------------------------------------------------------

    def batches_for(
        self,
        peer: NodeName,
        leader: NodeName,
        writes_max: int,
        size_bytes_max: int,
        now: Seconds,
        is_urgent: bool = False,
    ) -> list[replication_pb2.EventualBatch]:
        """Return batches of the writes that `peer` may lack.

        This node's own durable writes go to the leader at once. They go to every peer at once if `leader` is
        empty or a client awaits acknowledgements. Otherwise the other peers normally receive them through the
        log, so they are sent only after `handoff_after`, or after a tenth of that if the leader has not
        confirmed them. Other nodes' writes are forwarded after `handoff_after`. `is_urgent` ends all waits.

        The batches hold at most `writes_max` writes. The last write may exceed `size_bytes_max`.
        """
        batches = []
        behind: NodeName = ""
        for origin in sorted(self._queues):
            if writes_max <= 0 or size_bytes_max <= 0 or origin.node in (peer, behind):
                continue
            queue = self._queues[origin]
            known = self._peer_holds.get((peer, origin))
            if not queue.writes:
                if origin == self.me and self.ack_wanted > (known or 0):
                    batches.append(self._empty_batch(origin, queue.held))
                continue
            if (known or 0) < queue.held:
                behind = origin.node
            relayed = origin.node != self.me.node
            first = queue.writes[0]
            wait = self.handoff_after if relayed else self._own_delay(peer, leader, origin, first.sequence)
            if now < first.since + wait and not is_urgent:
                continue
            if known is not None and known >= queue.durable:
                continue
            batch = self._empty_batch(origin, first.sequence - first.write.skipped - 1)
            if known is not None or not relayed:
                size_bytes_max -= self._fill(batch, queue, known or 0, writes_max, size_bytes_max, now)
                writes_max -= len(batch.writes)
                if not batch.writes:
                    continue
            batches.append(batch)
        return batches

    def _fill(
        self,
        batch: replication_pb2.EventualBatch,
        queue: _Queue,
        after: int,
        writes_max: int,
        size_bytes_max: int,
        now: Seconds,
    ) -> int:
        """Add the durable writes after a sequence number to the batch, within limits. Return their size."""
        first = queue.offset_after(after)
        size_bytes = 0
        for at in range(first, min(queue.offset_after(queue.durable), first + writes_max)):
            write = self._aged(queue.writes[at], now)
            batch.writes.add().MergeFromString(write.encode())
            size_bytes += write.size_bytes
            if size_bytes >= size_bytes_max:
                break
        return size_bytes

    def _own_delay(self, peer: NodeName, leader: NodeName, origin: Origin, sequence: int) -> Seconds:
        """Return the time for which this node's own write waits before it is sent to `peer`."""
        if leader in ("", peer) or self.ack_wanted > self._peer_holds.get((peer, origin), 0):
            return 0.0
        if leader != self.me.node and self._peer_holds.get((leader, origin), 0) < sequence:
            return self.handoff_after / 10
        return self.handoff_after

    def _empty_batch(self, origin: Origin, sequenced: int) -> replication_pb2.EventualBatch:
        return replication_pb2.EventualBatch(
            shard=self.shard, node=origin.node, incarnation=origin.incarnation, sequenced=sequenced
        )

    def on_peer_holds(self, peer: NodeName, origin: Origin, held: int) -> bool:
        """Record how far a peer holds an origin's writes, and return True if that has increased.

        A lower value replaces a higher one, because the peer may have lost its disk.
        """
        known = self._peer_holds.get((peer, origin), -1)
        self._peer_holds[peer, origin] = held
        return held > known

    def set_peers(self, peers: Collection[NodeName]) -> None:
        """Forget what removed members held, so that they no longer count towards `acks`."""
        self._peer_holds = {key: held for key, held in self._peer_holds.items() if key[0] in peers}

    def replicas_holding(self, sequence: int) -> int:
        """Return how many replicas, including this one, durably hold this node's write `sequence`."""
        peers = sum(
            1 for (_, origin), held in self._peer_holds.items() if origin == self.me and held >= sequence
        )
        return peers + (self._queue(self.me).durable >= sequence)

    def handoff_deadline(self, now: Seconds) -> Seconds | None:
        """Return the earliest time at which a pending write may be due for handoff, if there is any."""
        waiting = [
            queue.writes[0].since
            + (self.handoff_after if origin.node != self.me.node else self.handoff_after / 10)
            for origin, queue in self._queues.items()
            if queue.writes
        ]
        return max(min(waiting), now) if waiting else None

    # ---- the leader ----------------------------------------------------------------------------------------

    def on_become_leader(self) -> None:
        """Reset what counts as proposed. Call this once every entry of earlier terms has been applied."""
        for queue in self._queues.values():
            queue.proposed = 0

    @property
    def has_unproposed(self) -> bool:
        """True if some pending write has not been proposed in this term."""
        return any(
            queue.writes and queue.writes[-1].sequence > queue.proposed for queue in self._queues.values()
        )

    def _origins_to_sequence(self, sequenced: Watermarks) -> list[Origin]:
        """Return each node's oldest incarnation that has writes to propose."""
        oldest: dict[NodeName, Origin] = {}
        for origin, queue in self._queues.items():
            queue.proposed = max(queue.proposed, sequenced[origin])
            if queue.writes and queue.writes[-1].sequence > queue.proposed:
                oldest[origin.node] = min(origin, oldest.get(origin.node, origin))
        return list(oldest.values())

    def next_to_sequence(
        self,
        sequenced: Watermarks,
        writes_max: int,
        size_bytes_max: int,
        growth_bytes_max: int = UNLIMITED,
        work_of: Callable[[Write], int] | None = None,
        now: Seconds = 0.0,
    ) -> list[Write]:
        """Choose the writes for the next log entry, each origin's in order and without gaps.

        An entry writes a key at most once, so that a revision identifies one value of a key (invariant 30).
        Each origin stops at its first write that does not fit into the rest of `growth_bytes_max`. Deletes
        need no space. A small write that replaces a large value is much work, which `work_of` tells.
        """
        work = 0
        chosen: list[Write] = []
        keys: dict[bytes, None] = {}
        size = 0
        # Rotate the first origin, so that an origin that always fills the entry cannot starve the others.
        origins = self._origins_to_sequence(sequenced)
        begin = self._first_origin % max(1, len(origins))
        self._first_origin = begin + 1
        for origin in origins[begin:] + origins[:begin]:
            queue = self._queues[origin]
            for at in range(queue.offset_after(queue.proposed), len(queue.writes)):
                write = queue.writes[at].write
                if not write.continues(queue.proposed) or write.key in keys:
                    break
                growth_bytes = write.growth_bytes
                if growth_bytes > growth_bytes_max:
                    break
                growth_bytes_max -= growth_bytes
                size += write.size_bytes
                if chosen and (
                    len(chosen) >= writes_max or size > size_bytes_max or work > rules.STEP_WORK_MAX
                ):
                    return chosen
                work += 0 if work_of is None else work_of(write)
                keys[write.key] = None
                chosen.append(self._aged(queue.writes[at], now))
                queue.proposed = write.sequence
        return chosen

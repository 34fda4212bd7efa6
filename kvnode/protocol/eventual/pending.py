"""The eventual writes that one replica of a shard holds and that have no place in the log yet.

Owns acceptance (numbering the replica's own writes), what other replicas sent, what each peer is known to hold, and which
writes the leader puts into the log next. Never decides whether a write takes effect: that is `verdict`, at apply.

Invariants: of one origin, everything up to `held` is either here or has a place in the log; a write is dropped only when
the *local* apply of its log entry says so (docs/protocols/eventual.md); the leader proposes one origin's writes in order and
without gaps, so that a watermark is enough to apply each exactly once (invariant 9).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterator
from operator import attrgetter
from typing import Final

from kvapi.v1 import replication_pb2
from kvnode.protocol.eventual.watermarks import EVERYTHING, Watermarks
from kvnode.protocol.eventual.write import NO_TTL, Ttl, Write, write_of
from kvnode.types import Change, Hlc, Index, NodeName, Origin, Seconds, Shard

_SEQUENCE: Final = attrgetter("sequence")
UNLIMITED: Final = 1 << 60
"""A number of bytes that no writes reach."""


class _Held:
    __slots__ = ("offset_bytes", "sequence", "since", "write")

    def __init__(self, since: Seconds, write: Write, offset_bytes: int) -> None:
        self.since = since
        self.write = write
        self.sequence = write.sequence
        self.offset_bytes = offset_bytes
        """The queue's `total_bytes` before this write."""


class _Queue:
    """One origin's held writes, oldest first."""

    def __init__(self) -> None:
        self.held = 0
        """Everything up to this sequence is held here, or has a place in the log, maybe only by a peer's word."""
        self.proven = 0
        """The same without anybody's word: held here, or applied here. What peers may count on."""
        self.durable = 0
        """The same, on this node's disk."""
        self.proposed = 0
        """Leader: everything up to this has been put into the log in this term."""
        self.writes: list[_Held] = []
        self.total_bytes = 0
        """The size of all writes that the queue has ever held."""

    def behind(self, sequence: int) -> int:
        """Where in `writes` the first one above `sequence` is."""
        return bisect_right(self.writes, sequence, key=_SEQUENCE)


class PendingWrites:
    """All held writes of a shard, by origin and by key."""

    def __init__(self, shard: Shard, me: Origin, held_max: int, handoff_after: Seconds) -> None:
        """`held_max` writes at most; others' writes are passed on after `handoff_after` without a place in the log."""
        self.shard = shard
        self.me = me
        self.held_max = held_max
        self.handoff_after = handoff_after
        self._queues: dict[Origin, _Queue] = {}
        self._by_key: dict[bytes, list[Write]] = {}
        self._peer_holds: dict[tuple[NodeName, Origin], int] = {}
        self.size = 0
        self._turn = 0
        self.numbered = 0
        """The last sequence that this life has given, maybe by a former replica: the next only once that one is `held`."""
        self.ack_wanted = 0
        """A caller waits until several replicas hold this node's own writes up to this sequence."""

    @property
    def is_full(self) -> bool:
        """Whether no further write can be held."""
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
    ) -> Write:
        """Numbers a write of this replica's own clients and holds it."""
        queue = self._queue(self.me)
        self.numbered = queue.held + 1
        write = Write(self.me, self.numbered, hlc, base, key, change, traceparent, ttl.ttl_ms, ttl.keep)
        self._hold(queue, write, now)
        return write

    def on_batch(
        self,
        batch: replication_pb2.EventualBatch,
        sequenced: int,
        now: Seconds,
        room_bytes: int = UNLIMITED,
        may_exceed: bool = False,
    ) -> list[Write]:
        """Holds what is new of a peer's batch and answers it, for the disk. A gap, or a full replica, ends it early.

        `sequenced` is this replica's own watermark for the origin: what has a place in the log is not held again.
        The writes must fit into `room_bytes`, except for the last one if `may_exceed` is set.
        """
        queue = self._queue(Origin(batch.node, batch.incarnation))
        self._prove(queue, sequenced)
        settled = max(sequenced, batch.sequenced)
        queue.held = max(queue.held, settled)
        queue.durable = max(queue.durable, settled)
        new = []
        for write in map(write_of, batch.writes):
            if write.sequence <= queue.held:
                continue
            if write.sequence > queue.held + 1 or self.is_full:
                break
            growth_bytes = write.growth_bytes
            if growth_bytes and room_bytes < (1 if may_exceed else growth_bytes):
                break
            room_bytes -= growth_bytes
            self._hold(queue, write, now)
            new.append(write)
        return new

    def restore(self, write: Write, sequenced: int, now: Seconds) -> None:
        """Holds a write that was found on disk, unless it has its place in the log."""
        queue = self._queue(write.origin)
        queue.held = max(queue.held, sequenced)
        queue.proven = max(queue.proven, sequenced)
        # (Writes come in each origin's order: see `Replica.restore_held`.)
        if write.sequence > queue.held:
            self._hold(queue, write, now)
        queue.durable = queue.held

    def _queue(self, origin: Origin) -> _Queue:
        queue = self._queues.get(origin)
        if queue is None:
            queue = self._queues[origin] = _Queue()
        return queue

    def _hold(self, queue: _Queue, write: Write, now: Seconds) -> None:
        held = _Held(now, write, queue.total_bytes)
        queue.total_bytes += write.size_bytes
        if queue.proven + 1 == held.sequence:
            queue.proven = held.sequence
        queue.held = held.sequence
        queue.writes.append(held)
        self._by_key.setdefault(write.key, []).append(write)
        self.size += 1

    def _prove(self, queue: _Queue, applied: int) -> None:
        """The origin's writes up to `applied` are applied here; what is held without a gap behind them is proven too."""
        queue.proven = max(queue.proven, applied)
        if queue.writes and queue.writes[0].sequence == queue.proven + 1:
            for write in queue.writes:
                if write.sequence != queue.proven + 1:
                    break
                queue.proven = write.sequence

    def on_durable(self, origin: Origin, sequence: int) -> None:
        """Everything of the origin up to `sequence` is on this node's disk."""
        queue = self._queue(origin)
        queue.durable = max(queue.durable, sequence)

    def shown(self, origin: Origin) -> int:
        """Everything of the origin up to this is in what this replica shows: durably held, or applied."""
        queue = self._queues.get(origin)
        return min(queue.proven, queue.durable) if queue else 0

    def held(self, origin: Origin) -> int:
        """Everything of the origin up to this is held or applied here."""
        queue = self._queues.get(origin)
        return queue.proven if queue else 0

    def on_sequenced(self, origin: Origin, sequence: int) -> None:
        """The local state machine applied the origin's writes up to `sequence`: they are history now. `EVERYTHING`: so are
        those of its earlier lives, and nothing needs to be known of them any more."""
        if sequence == EVERYTHING:
            self._retire(origin)
            return
        queue = self._queue(origin)
        placed = queue.behind(sequence)
        for held in queue.writes[:placed]:
            same_key = self._by_key[held.write.key]
            same_key.remove(held.write)
            if not same_key:
                del self._by_key[held.write.key]
        del queue.writes[:placed]
        self.size -= placed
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

    def held_at_key(self, key: bytes) -> list[Write]:
        """Held writes to one key, those not durable yet too."""
        return self._by_key.get(key, [])

    def at_key(self, key: bytes) -> list[Write]:
        """Held writes to one key that may be shown: a write that this node could still forget must be seen by nobody."""
        held = self._by_key.get(key)
        return [w for w in held if w.sequence <= self._queues[w.origin].durable] if held else []

    def keys_held(self) -> Iterator[bytes]:
        """Keys that have held writes, in no useful order."""
        return iter(self._by_key)

    def writes(self) -> Iterator[Write]:
        """All held writes, each origin's in order."""
        for queue in self._queues.values():
            for held in queue.writes:
                yield held.write

    def size_bytes_after(self, sequences: dict[Origin, int]) -> int:
        """Return the size of the held writes above each origin's given sequence."""
        size_bytes = 0
        for origin, queue in self._queues.items():
            first = queue.behind(sequences.get(origin, 0))
            if first < len(queue.writes):
                size_bytes += queue.total_bytes - queue.writes[first].offset_bytes
        return size_bytes

    @property
    def has_own_writes(self) -> bool:
        """Whether a write that this node accepted, in any incarnation, is still held."""
        return any(
            origin.node == self.me.node and len(queue.writes) > 0 for origin, queue in self._queues.items()
        )

    def shown_after(self, told: dict[Origin, int]) -> list[Write]:
        """The held writes that may be shown, behind these sequences; each origin's in order."""
        found: list[Write] = []
        for origin, queue in self._queues.items():
            known = told.get(origin, 0)
            shown = self.shown(origin)
            found += [held.write for held in queue.writes[queue.behind(known) : queue.behind(shown)]]
        return found

    def positions(self) -> dict[Origin, int]:
        """Of each origin with held writes the last one that may be shown: who saw all of them saw these."""
        return {
            origin: min(queue.writes[-1].sequence, queue.durable)
            for origin, queue in self._queues.items()
            if queue.writes
        }

    def own_floor(self, applied: Index) -> Index:
        """No write that this node accepted, in any incarnation, and that still waits has a base below this."""
        bases = [
            q.writes[0].write.base
            for origin, q in self._queues.items()
            if origin.node == self.me.node and q.writes
        ]
        return min(bases) if bases else applied

    def unplaced_life(self) -> int:
        """Everything that this node accepted in lives before this one has a place in the log."""
        waiting = [
            o.incarnation for o, queue in self._queues.items() if o.node == self.me.node and queue.writes
        ]
        return min(waiting) if waiting else self.me.incarnation

    # ---- to peers ---------------------------------------------------------------------------------------------------

    def batches_for(
        self, peer: NodeName, leader: NodeName, writes_max: int, size_bytes_max: int, now: Seconds
    ) -> list[replication_pb2.EventualBatch]:
        """What the peer may lack. This node's own durable writes leave for the leader at once, and for everybody where there is
        no `leader` (""), or somebody waits for that; else they come to the others with their place in the log. That may take
        `handoff_after`, but only a tenth of it while the leader does not say that it holds them. Others' writes are passed on
        when they have waited for `handoff_after`.

        At most `writes_max` writes; the last one may go beyond `size_bytes_max`.
        """
        batches = []
        for origin, queue in self._queues.items():
            if writes_max <= 0 or size_bytes_max <= 0 or origin.node == peer:
                continue
            known = self._peer_holds.get((peer, origin))
            if not queue.writes:
                if origin == self.me and self.ack_wanted > (known or 0):
                    batches.append(
                        replication_pb2.EventualBatch(
                            shard=self.shard,
                            node=origin.node,
                            incarnation=origin.incarnation,
                            sequenced=queue.held,
                        )
                    )
                continue
            relayed = origin.node != self.me.node
            first = queue.writes[0]
            wait = self.handoff_after
            if not relayed and (leader in ("", peer) or self.ack_wanted > (known or 0)):
                wait = 0.0
            elif (
                not relayed
                and leader != self.me.node
                and self._peer_holds.get((leader, origin), 0) < first.sequence
            ):
                wait /= 10
            if now < first.since + wait:
                continue
            if known is not None and known >= queue.durable:
                continue
            batch = replication_pb2.EventualBatch(
                shard=self.shard,
                node=origin.node,
                incarnation=origin.incarnation,
                sequenced=queue.writes[0].sequence - 1,
            )
            if known is not None or not relayed:
                for at in range(queue.behind(known or 0), queue.behind(queue.durable)):
                    write = queue.writes[at].write
                    batch.writes.add().MergeFromString(write.encode())
                    writes_max = writes_max - 1
                    size_bytes_max = size_bytes_max - write.size_bytes
                    if writes_max <= 0 or size_bytes_max <= 0:
                        break
                if not batch.writes:
                    continue
            batches.append(batch)
        return batches

    def on_peer_holds(self, peer: NodeName, origin: Origin, held: int) -> bool:
        """A peer said what it holds; its word counts, also when it is less than before (it may have lost its disk). Answers
        whether it holds more."""
        known = self._peer_holds.get((peer, origin), -1)
        self._peer_holds[peer, origin] = held
        return held > known

    def set_peers(self, peers: Collection[NodeName]) -> None:
        """Forget what removed members held, so that their copies no longer count towards `acks`."""
        self._peer_holds = {key: held for key, held in self._peer_holds.items() if key[0] in peers}

    def is_covered_by(self, peer: NodeName) -> bool:
        """Whether the peer is known to hold everything that is held here. (Its own writes it has had first.)"""
        return all(
            self._peer_holds.get((peer, origin), -1) >= queue.writes[-1].sequence
            for origin, queue in self._queues.items()
            if queue.writes and origin.node != peer
        )

    def replicas_holding(self, sequence: int) -> int:
        """How many replicas hold this node's own write `sequence` durably, this one included once it does."""
        peers = sum(
            1 for (_, origin), held in self._peer_holds.items() if origin == self.me and held >= sequence
        )
        return peers + (self._queue(self.me).durable >= sequence)

    def relay_deadline(self, now: Seconds) -> Seconds | None:
        """When the oldest write may have waited for long enough to be passed on to everybody; None without any."""
        waiting = [
            queue.writes[0].since
            + (self.handoff_after if origin.node != self.me.node else self.handoff_after / 10)
            for origin, queue in self._queues.items()
            if queue.writes
        ]
        return max(min(waiting), now) if waiting else None

    # ---- the leader -------------------------------------------------------------------------------------------------

    def on_become_leader(self) -> None:
        """Starts from what the log holds: call when every entry of earlier terms has been applied."""
        for queue in self._queues.values():
            queue.proposed = 0

    @property
    def wants_places(self) -> bool:
        """Whether writes are held that were not put into the log in this term."""
        return any(
            queue.writes and queue.writes[-1].sequence > queue.proposed for queue in self._queues.values()
        )

    def next_to_sequence(
        self, sequenced: Watermarks, writes_max: int, size_bytes_max: int, room_bytes: int = UNLIMITED
    ) -> list[Write]:
        """The next writes for the log, each origin's in order without gaps.

        An entry writes a key at most once, so that a revision names one value of a key (invariant 30).
        Once `room_bytes` are used up, only deletes are chosen, and the rest of an origin's writes wait behind its next put.
        """
        chosen: list[Write] = []
        keys: dict[bytes, None] = {}
        size = 0
        # Another origin comes first each time: one that always fills the entry must not starve the others.
        origins = list(self._queues)
        begin = self._turn % max(1, len(origins))
        self._turn = begin + 1
        for origin in origins[begin:] + origins[:begin]:
            queue = self._queues[origin]
            queue.proposed = max(queue.proposed, sequenced[origin])
            for at in range(queue.behind(queue.proposed), len(queue.writes)):
                write = queue.writes[at].write
                if write.sequence != queue.proposed + 1 or write.key in keys:
                    break
                growth_bytes = write.growth_bytes
                if growth_bytes and room_bytes <= 0:
                    break
                room_bytes -= growth_bytes
                size += write.size_bytes
                if chosen and (len(chosen) >= writes_max or size > size_bytes_max):
                    return chosen
                keys[write.key] = None
                chosen.append(write)
                queue.proposed = write.sequence
        return chosen

"""The in-memory form of an eventual write."""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from kvnode.codec.messages import EventualWrite
from kvnode.protocol.eventual.seen import NOTHING_SEEN, Seen
from kvnode.types import Change, Hlc, Index, Origin, Value

_origin: Final = lru_cache(maxsize=256)(Origin)


class Ttl(NamedTuple):
    """The expiry options of an eventual write, from its request to its `Write`."""

    ttl_ms: int = 0
    keep: bool | None = None
    """None is the default: an increment keeps the key's expiry time or lease, and other writes remove it."""
    kept_ms: int = 0
    """See `EventualWrite.kept_ttl_ms`."""
    seen: int = 0
    """See `EventualWrite.seen_ttl`."""


NO_TTL: Final = Ttl()


class Write(Value):
    """An eventual write, with the fields of `EventualWrite`."""

    def __init__(
        self,
        origin: Origin,
        sequence: int,
        hlc: Hlc,
        base: Index,
        key: bytes,
        change: Change,
        traceparent: str = "",
        ttl_ms: int = 0,
        keep_ttl: bool | None = None,
        seen: Seen = NOTHING_SEEN,
        is_pinned: bool = False,
        kept_ttl_ms: int = 0,
        seen_ttl: int = 0,
    ) -> None:
        self.origin = origin
        self.sequence = sequence
        self.hlc = hlc
        self.base = base
        self.key = key
        self.change = change
        self.traceparent = traceparent
        self.ttl_ms = ttl_ms
        self.keep_ttl = self.adds if keep_ttl is None else keep_ttl
        self.seen = seen
        self.is_pinned = is_pinned
        self.kept_ttl_ms = kept_ttl_ms
        self.seen_ttl = seen_ttl
        self.size_bytes: int = len(key) + len(self.value) + 64
        """The approximate encoded size."""
        for latest in seen.after:
            self.size_bytes += len(latest.node) + 16
        # These fields change on the write's way into the log. Set them only on a `copy`.
        self.skipped = 0
        self.replaced_by = 0
        self.waited_ms = 0
        self.place: Index = 0

    def _fields(self) -> tuple[object, ...]:
        return (
            self.origin,
            self.sequence,
            self.hlc,
            self.base,
            self.key,
            self.change,
            self.traceparent,
            self.ttl_ms,
            self.keep_ttl,
            self.seen,
            self.is_pinned,
            self.kept_ttl_ms,
            self.seen_ttl,
            self.skipped,
            self.replaced_by,
            self.waited_ms,
            self.place,
        )

    def copy(self) -> Write:
        """Return a copy that may be modified. A flush may be reading this object on another thread."""
        return write_of(self.to_message())

    def continues(self, sequence: int) -> bool:
        """Return True if this is the origin's next write after the sequence number."""
        return self.sequence - self.skipped - 1 <= sequence < self.sequence

    def overwrites(self, earlier: Write) -> bool:
        """Return True if this write makes its origin's previous write of the key unnecessary."""
        if self.adds or earlier.adds or earlier.is_pinned:
            return False
        return not self.keep_ttl or not earlier.decides_ttl

    @property
    def decides_ttl(self) -> bool:
        """True if the write has set, replaced or ended the key's TTL at its origin."""
        return not self.keep_ttl or (not self.kept_ttl_ms and bool(self.ttl_ms or self.seen_ttl))

    @property
    def lifetime_ms(self) -> int:
        """The time after which the write's effect ends at its origin, or 0 if it does not expire."""
        return self.ttl_ms if self.decides_ttl else self.kept_ttl_ms

    def has_expired_after(self, age_ms: int) -> bool:
        """Return True if the write's effect has ended at its origin when the write has this age."""
        return 0 < self.lifetime_ms < age_ms

    @property
    def ttl_left_ms(self) -> int | None:
        """The TTL that remains after the time for which the write was pending, or None if it has no TTL."""
        return max(0, self.ttl_ms - self.waited_ms) if self.ttl_ms else None

    @property
    def adds(self) -> bool:
        """True if the write is an increment."""
        return isinstance(self.change, int)

    @property
    def is_blind(self) -> bool:
        """True if the write uses neither the value nor the TTL of the version that it replaces."""
        return not (self.adds or self.keep_ttl)

    @property
    def value(self) -> bytes:
        """The value of a put. Empty for other writes."""
        return self.change if isinstance(self.change, bytes) else b""

    @property
    def growth_bytes(self) -> int:
        """The disk space that the write needs.

        A delete needs none, so a full store can be emptied (invariant 31).
        """
        return 0 if self.change is None else self.size_bytes

    def to_message(self) -> EventualWrite:
        """Return the write as a protobuf message."""
        change = self.change
        return EventualWrite(
            node=self.origin.node,
            incarnation=self.origin.incarnation,
            sequence=self.sequence,
            hlc=self.hlc,
            base=self.base,
            key=self.key,
            value=self.value,
            deletion=change is None,
            traceparent=self.traceparent,
            increment=change if isinstance(change, int) else None,
            ttl_ms=self.ttl_ms,
            keep_ttl=None if self.keep_ttl == self.adds else self.keep_ttl,
            committed=self.seen.committed,
            received=self.seen.received,
            received_term=self.seen.received_term,
            after=self.seen.after,
            skipped=self.skipped,
            replaced_by=self.replaced_by,
            is_pinned=self.is_pinned,
            kept_ttl_ms=self.kept_ttl_ms,
            seen_ttl=self.seen_ttl,
            waited_ms=self.waited_ms,
            place=self.place,
        )

    def encode(self) -> bytes:
        """Encode the write as an `EventualWrite`, for the disk and for peers."""
        return self.to_message().encode()


def write_of(message: EventualWrite) -> Write:
    """Convert a protobuf message into a `Write`."""
    change: Change = None if message.deletion else message.value
    write = Write(
        _origin(message.node, message.incarnation),
        message.sequence,
        message.hlc,
        message.base,
        message.key,
        change if message.increment is None else message.increment,
        message.traceparent,
        message.ttl_ms,
        message.keep_ttl,
        Seen(message.committed, message.after, message.received, message.received_term),
        message.is_pinned,
        message.kept_ttl_ms,
        message.seen_ttl,
    )
    write.skipped = message.skipped
    write.replaced_by = message.replaced_by
    write.waited_ms = message.waited_ms
    write.place = message.place
    return write


def decode_write(data: bytes) -> Write:
    """Decode an `EventualWrite`. Raise `DecodeError` if it is malformed."""
    return write_of(EventualWrite.decode(data))

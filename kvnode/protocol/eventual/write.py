"""The in-memory form of an eventual write."""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from kvnode.codec.messages import EventualWrite
from kvnode.types import Change, Hlc, Index, Origin, Value

_origin: Final = lru_cache(maxsize=256)(Origin)


class Ttl(NamedTuple):
    """The expiry options of an eventual write, from its request to its `Write`."""

    ttl_ms: int = 0
    keep: bool | None = None
    """None is the default: an increment keeps the key's expiry time or lease, and other writes remove it."""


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
        )

    @property
    def adds(self) -> bool:
        """True if the write is an increment."""
        return isinstance(self.change, int)

    @property
    def value(self) -> bytes:
        """The value of a put. Empty for other writes."""
        return self.change if isinstance(self.change, bytes) else b""

    @property
    def size_bytes(self) -> int:
        """The approximate encoded size."""
        return len(self.key) + len(self.value) + 64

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
        )

    def encode(self) -> bytes:
        """Encode the write as an `EventualWrite`, for the disk and for peers."""
        return self.to_message().encode()


def write_of(message: EventualWrite) -> Write:
    """Convert a protobuf message into a `Write`."""
    change: Change = None if message.deletion else message.value
    return Write(
        _origin(message.node, message.incarnation),
        message.sequence,
        message.hlc,
        message.base,
        message.key,
        change if message.increment is None else message.increment,
        message.traceparent,
        message.ttl_ms,
        message.keep_ttl,
    )


def decode_write(data: bytes) -> Write:
    """Decode an `EventualWrite`. Raise `DecodeError` if it is malformed."""
    return write_of(EventualWrite.decode(data))

"""Records where in each shard's log a session has read, so that its watches miss no change.

A session token holds the newest position of each shard. A watch needs the oldest position at which the
session's knowledge of the watched keys was current.

Invariant: for every key that the session has read or written, a watch starts no later than the latest such
operation.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from kvapi.v1 import kv_pb2
from kvclient._requests import DELETE, GET, GET_RESERVED, INCREMENT, POP, PUT, RANGE, TXN, TXN_READ_ONLY, Call
from kvclient._session import positions_of

READS_MAX = 1_024
"""Beyond this number, the oldest reads count as reads of all keys. Some watches then start too early."""

Positions = dict[int, int]
"""Log indexes by shard."""


class Span(NamedTuple):
    """The keys in [start, end). An `end` of None is unbounded."""

    start: bytes
    end: bytes | None

    @classmethod
    def of_key(cls, key: bytes) -> Span:
        """Return the span of one key."""
        return cls(key, key + b"\0")

    @classmethod
    def of_bounds(cls, request: kv_pb2.RangeRequest | kv_pb2.WatchRequest) -> Span:
        """Return the span that a request's `prefix`, `start` and `end` select together."""
        stem = request.prefix.rstrip(b"\xff")
        after_prefix = stem[:-1] + bytes([stem[-1] + 1]) if stem else b""
        return cls(
            max(request.prefix, request.start), min(filter(None, (after_prefix, request.end)), default=None)
        )

    def overlaps(self, other: Span) -> bool:
        """Return True if both spans have a key in common."""
        return (self.end is None or other.start < self.end) and (other.end is None or self.start < other.end)

    def covers(self, other: Span) -> bool:
        """Return True if this span has every key of the other."""
        return self.start <= other.start and (
            self.end is None or (other.end is not None and other.end <= self.end)
        )


class _Read(NamedTuple):
    positions: Positions
    is_full: bool
    """True if the read returned the values of all its keys, apart from later pages. A count does not."""


class SessionReads:
    """The reads of one session, the latest last. Not thread-safe.

    Args:
        start: The token from which the session continues. It names no keys, so it counts as a read of all
            keys.
    """

    def __init__(self, start: list[kv_pb2.SessionPosition]) -> None:
        self._reads: dict[tuple[Span, bytes], _Read] = {}
        """The reads by span and by the token of their next page, which is empty for a finished read."""
        self._floor: Positions = {}
        for position in start:
            # A watch's token may lie inside a log entry. Only the previous entry has been seen completely.
            _lower(self._floor, {position.shard: max(0, position.revision - bool(position.ordinal))})
        self._newest: Positions = {}
        for position in start:
            self.note_newest({position.shard: position.revision})

    def record(self, call: Call, response: Any) -> None:
        """Remember an operation that has succeeded."""
        request = call.request
        if call.method is RANGE:
            self._record_page(request, response)
        elif call.method is TXN or call.method is TXN_READ_ONLY:
            self._record_txn(request, response)
        elif call.method is GET or call.method is GET_RESERVED:
            self._add(
                Span.of_key(request.key), _Read({response.served.shard: response.served.revision}, True)
            )
        elif call.method in (PUT, DELETE, POP, INCREMENT):
            # A strong write's response may be sent after later entries, so its own revision counts.
            key = response.key if call.method is PUT and request.sequential else request.key
            position = response.revision or response.served.revision
            self._add(Span.of_key(key), _Read({response.served.shard: position}, call.strong))

    def watch_token(self, token: bytes, request: kv_pb2.WatchRequest) -> bytes:
        """Return the session's `token`, moved back to where a watch of the keys of `request` must start."""
        watched = Span.of_key(request.key) if request.key else Span.of_bounds(request)
        starts: Positions = {}
        positions = positions_of(token)
        for (span, next_page), read in reversed(self._reads.items()):
            if span.overlaps(watched):
                _lower(starts, read.positions)
                if read.is_full and not next_page and span.covers(watched):
                    # This read has replaced all earlier knowledge of the watched keys. The position of
                    # another shard may be from before a split, and would then count for its children.
                    positions = [each for each in positions if each.shard in starts]
                    break
        else:
            _lower(starts, self._floor)
        for position in positions:
            if starts.get(position.shard, position.revision) < position.revision:
                position.revision = starts[position.shard]
                position.ordinal = 0
        return kv_pb2.SessionToken(positions=positions).SerializeToString() if positions else token

    def oldest_token(self) -> bytes:
        """Return a token of the oldest reads.

        Appending it affects no read, as servers use the newest position.
        """
        oldest = dict(self._floor)
        for read in self._reads.values():
            _lower(oldest, read.positions)
        older = [
            {"shard": shard, "revision": index}
            for shard, index in oldest.items()
            if index < self._newest[shard]
        ]
        return kv_pb2.SessionToken(positions=older).SerializeToString()

    def _record_page(self, request: kv_pb2.RangeRequest, response: kv_pb2.RangeResponse) -> None:
        span = Span.of_bounds(request)
        positions = {served.shard: served.revision for served in response.served}
        self.note_newest(positions)
        is_full = not (request.keys_only or request.count_only)
        if request.page_token:
            earlier = self._reads.pop((span, request.page_token), _Read({}, False))
            _lower(positions, earlier.positions)
            is_full = is_full and earlier.is_full
        self._add(span, _Read(positions, is_full), response.next_page_token)

    def _record_txn(self, request: kv_pb2.TxnRequest, response: kv_pb2.TxnResponse) -> None:
        positions = {served.shard: served.revision for served in response.served}
        self.note_newest(positions)
        _lower(positions, {position.shard: position.revision for position in response.read_at})
        for compare in request.compare:
            self._add(Span.of_key(compare.key), _Read(positions, False))
        for operation in request.then if response.succeeded else request.otherwise:
            kind = operation.WhichOneof("operation")
            if kind == "range":
                self._add(Span.of_bounds(operation.range), _Read(positions, False))
            elif kind is not None:
                self._add(Span.of_key(getattr(operation, kind).key), _Read(positions, True))

    def _add(self, span: Span, read: _Read, next_page: bytes = b"") -> None:
        self.note_newest(read.positions)
        earlier = self._reads.pop((span, next_page), None)
        if earlier is not None and (next_page or not read.is_full):
            read = _Read(_lower(dict(read.positions), earlier.positions), read.is_full and earlier.is_full)
        self._reads[span, next_page] = read
        if len(self._reads) > READS_MAX:
            _lower(self._floor, self._reads.pop(next(iter(self._reads))).positions)

    def note_newest(self, positions: Positions) -> None:
        """Record that the session's token has reached these positions."""
        for shard, index in positions.items():
            self._newest[shard] = max(index, self._newest.get(shard, 0))


def _lower(positions: Positions, others: Positions) -> Positions:
    """Lower `positions` in place to the minimum of both, and return it."""
    for shard, index in others.items():
        positions[shard] = min(index, positions.get(shard, index))
    return positions

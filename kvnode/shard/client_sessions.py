"""Deduplicates client writes, so that a retried request executes at most once (Ongaro 2014, section 6.3).

This is replicated state. Only log entries change it, and it takes the time only from their timestamps. It is
bounded in count, size and idle time. A request whose result was evicted fails when it is retried. It never
executes a second time.

Invariant 12 of docs/guarantees.md has two parts:

- A retry of an executed request either returns the first result or is rejected permanently. It is rejected if
  its sequence number is at most the session's `forgotten` or, once the session is evicted, if its `started`
  is at most `horizon`. This holds because a session's `active_at` is at least the `started` of every request
  it executed, `horizon` is at least the `active_at` of every evicted session, and a recreated session stores
  the current `horizon` as `after`.
- A new request is rejected only if the shard cannot distinguish it from a retry.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvapi.v1 import replication_pb2
from kvnode import limits
from kvnode.codec.messages import RequestId
from kvnode.errors import CompareFailed, SessionExpired
from kvnode.types import Hlc, Index, Value

RESULT_OVERHEAD_BYTES: Final = 120
SKEW: Hlc = limits.CLOCK_SKEW_MS_MAX << 16
IDLE: Hlc = limits.CLIENT_SESSION_IDLE_MS_MAX << 16


class WriteResult(Value):
    """The result of a strong put or delete that took effect."""

    __slots__ = ("existed", "revision", "sequence_offset")

    def __init__(self, revision: Index, existed: bool, sequence_offset: int = 0) -> None:
        self.revision = revision
        self.existed = existed
        self.sequence_offset = sequence_offset
        """For a sequential put, its sequence number minus its revision."""

    def _fields(self) -> tuple[object, ...]:
        return self.revision, self.existed, self.sequence_offset


class TxnResult(Value):
    """The result of an executed transaction."""

    __slots__ = ("response",)

    def __init__(self, response: bytes) -> None:
        self.response = response
        """The serialized `TxnResponse`, or b"" if a push committed the transaction and could not build it."""

    def _fields(self) -> tuple[object, ...]:
        return (self.response,)


class CompareFailure(NamedTuple):
    """The result of a conditional write whose key had a different revision.

    This is stored in place of the exception, because a raised exception keeps its traceback's frames alive.
    """

    revision: Index
    message: str

    def error(self) -> CompareFailed:
        """Return the error for the client."""
        return CompareFailed(self.message, revision=self.revision)


Result = WriteResult | CompareFailure | TxnResult
"""A result that is remembered for retries."""


class _Session:
    """The remembered results of one client's writes to this shard."""

    __slots__ = ("active_at", "active_index", "after", "forgotten", "results", "size_bytes")

    def __init__(self, after: Hlc, forgotten: int = 0, active_at: Hlc = 0, active_index: Index = 0) -> None:
        self.after = after
        self.forgotten = forgotten
        self.active_at = active_at
        self.active_index = active_index
        self.size_bytes = 0
        self.results: dict[int, Result] = {}


class ClientSessions:
    """The client sessions of one shard, ordered from least to most recently active."""

    def __init__(self) -> None:
        self.horizon: Hlc = 0
        """The latest activity timestamp of any evicted session."""
        self.time: Hlc = 0
        """The highest timestamp of any entry that carried a request id."""
        self._sessions: OrderedDict[bytes, _Session] = OrderedDict()
        self._size_bytes = 0
        self._changed: dict[bytes, None] = {}

    def __len__(self) -> int:
        return len(self._sessions)

    # ---- lookup --------------------------------------------------------------------------------------------

    def find(self, request: RequestId, now: Hlc) -> Result | SessionExpired | None:
        """Return the request's earlier result, or None if the shard has never executed it.

        Return `SessionExpired` if the shard cannot tell. `now` is the timestamp of the entry being applied.
        """
        self.time = max(self.time, now)
        self._expire_idle()
        session = self._sessions.get(request.session) or _Session(after=self.horizon)
        result = session.results.get(request.sequence)
        if result is not None:
            return result
        latest = max(self.time + SKEW, self.horizon + 1)
        if request.sequence > session.forgotten and session.after < request.started <= latest:
            return None
        clock = max(self.horizon + 1, self.time)
        return SessionExpired(
            f"cannot tell whether request {request.sequence} of client {request.session.hex()[:8]} was "
            "already executed: it is too old, or the client's clock is too far ahead; "
            "this attempt was not executed",
            clock=clock,
        )

    def result_of(self, request: RequestId) -> Result | None:
        """Return the request's result if the shard still has it. Change nothing."""
        session = self._sessions.get(request.session)
        return None if session is None else session.results.get(request.sequence)

    def is_new(self, request: RequestId) -> bool:
        """Return True if it is certain that no applied entry has executed the request. Change nothing."""
        session = self._sessions.get(request.session)
        if session is None:
            return request.started > self.horizon
        return request.sequence > session.forgotten and request.sequence not in session.results

    def record(self, request: RequestId, result: Result, index: Index) -> None:
        """Remember the result of a request that entry `index` executed.

        That entry must have called `find`, or else the anchor's vote for the transaction that it commits.
        """
        session = self._sessions.get(request.session)
        if session is None:
            session = self._sessions[request.session] = _Session(after=self.horizon)
        self._sessions.move_to_end(request.session)
        self._changed[request.session] = None
        session.active_at = max(session.active_at, max(self.time, request.started))
        session.active_index = index
        # A client that reuses the id of a prepared transaction for another write has a result already.
        replaced = session.results.get(request.sequence)
        session.results[request.sequence] = result
        self._grow(session, _size(result) - (0 if replaced is None else _size(replaced)))
        if request.acknowledged > session.forgotten:
            self._forget_up_to(session, request.acknowledged)
        while (
            len(session.results) > limits.CLIENT_RESULTS_PER_SESSION_MAX
            or session.size_bytes > limits.CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX
        ):
            self._forget_lowest(session)
        while len(self._sessions) > limits.CLIENT_SESSIONS_PER_SHARD_MAX or (
            self._size_bytes > limits.CLIENT_RESULTS_SIZE_BYTES_MAX and len(self._sessions) > 1
        ):
            self._drop_longest_idle()

    # ---- eviction ------------------------------------------------------------------------------------------

    def _forget_up_to(self, session: _Session, sequence: int) -> None:
        session.forgotten = max(session.forgotten, sequence)
        for old in [number for number in session.results if number <= session.forgotten]:
            self._grow(session, -_size(session.results.pop(old)))

    def _grow(self, session: _Session, size_bytes: int) -> None:
        session.size_bytes += size_bytes
        self._size_bytes += size_bytes

    def _forget_lowest(self, session: _Session) -> None:
        # Evict an eighth at once, so that a full session does not need a sort for every write.
        self._forget_up_to(session, sorted(session.results)[len(session.results) // 8])

    def _expire_idle(self) -> None:
        while self._sessions and next(iter(self._sessions.values())).active_at + IDLE < self.time:
            self._drop_longest_idle()

    def _drop_longest_idle(self) -> None:
        name, session = self._sessions.popitem(last=False)
        self.horizon = max(self.horizon, session.active_at)
        self._size_bytes -= session.size_bytes
        self._changed[name] = None

    # ---- rows ----------------------------------------------------------------------------------------------

    def rows_due(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the id and row of each session that changed since the last call.

        The row of an evicted one is None.
        """
        changed = self._changed
        self._changed = {}
        for name in changed:
            session = self._sessions.get(name)
            yield name, None if session is None else _encode(name, session)

    def restore(self, rows: Iterator[bytes], horizon: Hlc, time: Hlc) -> None:
        """Load the sessions from their stored rows."""
        self.horizon = horizon
        self.time = time
        stored = [replication_pb2.ClientSession.FromString(row) for row in rows]
        for message in sorted(stored, key=lambda session: session.active_index):
            session = _Session(message.after, message.forgotten, message.active_at, message.active_index)
            for result in message.results:
                session.results[result.sequence] = _decode_result(result)
            self._sessions[message.session] = session
            self._grow(session, sum(map(_size, session.results.values())))


def _size(result: Result) -> int:
    if isinstance(result, TxnResult):
        return RESULT_OVERHEAD_BYTES + len(result.response)
    return RESULT_OVERHEAD_BYTES + (len(result.message) if isinstance(result, CompareFailure) else 0)


def _encode(name: bytes, session: _Session) -> bytes:
    row = replication_pb2.ClientSession(
        session=name,
        forgotten=session.forgotten,
        active_at=session.active_at,
        active_index=session.active_index,
        after=session.after,
    )
    for sequence, result in session.results.items():
        stored = row.results.add(sequence=sequence)
        if isinstance(result, TxnResult):
            stored.response = result.response
        elif isinstance(result, CompareFailure):
            stored.compare_failed, stored.message = result
        else:
            stored.revision = result.revision
            stored.existed = result.existed
            stored.sequence_offset = result.sequence_offset
    return row.SerializeToString()


def _decode_result(stored: replication_pb2.ClientSession.Result) -> Result:
    if stored.HasField("compare_failed"):
        return CompareFailure(stored.compare_failed, stored.message)
    if stored.revision:
        return WriteResult(stored.revision, stored.existed, stored.sequence_offset)
    return TxnResult(stored.response)

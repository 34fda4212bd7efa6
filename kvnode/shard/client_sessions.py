"""Deduplicates client writes, so that a retried request executes at most once (Ongaro 2014, section 6.3).

This is replicated state. Only log entries change it, and it takes the time only from their timestamps. It is
bounded in count, size and idle time. A request whose result was evicted fails when it is retried. It never
executes a second time. Large responses have rows of their own, and only a retry reads them.

Invariant 12 of docs/guarantees.md has two parts:

- A retry of an executed request either returns the first result or is rejected permanently. It is rejected if
  its sequence number is at most the session's `forgotten` or, once the session is evicted, if its `started`
  is at most `horizon`. This holds because a session's `active_at` is at least the `started` of every request
  it executed, `horizon` is at least the `active_at` of every evicted session, and a recreated session stores
  the current `horizon` as `after`.
- A new request is rejected only if the shard cannot distinguish it from a retry.

Users are isolated (invariant 59). Each has its own sessions and its own horizon, and a full shard evicts the
sessions of the user who has the most.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvapi.v1 import replication_pb2
from kvnode import rules
from kvnode.codec.messages import RequestId
from kvnode.errors import (
    CompareFailed,
    CorruptRow,
    InvalidRequest,
    KvnodeError,
    OutcomeUnknown,
    SessionExpired,
)
from kvnode.shard.placement import Table
from kvnode.shard.row_layout import CLIENT, RESPONSE
from kvnode.types import Hlc, Index, Value

SKEW: Hlc = rules.CLOCK_SKEW_MS_MAX << 16
IDLE: Hlc = rules.CLIENT_SESSION_IDLE_MS_MAX << 16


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
        """The serialized response, or b"" if it could not be built or stored."""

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
LOST: Final = TxnResult(b"")
"""The result of a write that was executed, but whose response is not stored."""
_NOT_STORED_MESSAGE: Final = (
    "the request was executed, but its response is not stored; read the keys to see its effect"
)


def answer_to_retry(
    known: Result | KvnodeError | None, lease: int
) -> WriteResult | TxnResult | KvnodeError | None:
    """Return the outcome of a request for which `ClientSessions.look_up` has returned `known`.

    `lease` is the result of `LeaseGrants.lease_of`. Return None if the request is new.
    """
    if isinstance(known, TxnResult) and len(known.response):
        return known
    if lease:
        return OutcomeUnknown(_NOT_STORED_MESSAGE, executed="true", lease=lease)
    if isinstance(known, TxnResult):
        return OutcomeUnknown(_NOT_STORED_MESSAGE, executed="true")
    return known.error() if isinstance(known, CompareFailure) else known


class _LargeResponse:
    """Stands in memory for a response that is in a row of its own."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes


_Kept = Result | _LargeResponse


class _Session:
    """The remembered results of one client's writes to this shard."""

    def __init__(self, user: _User, session_id: bytes, after: Hlc) -> None:
        self.user = user
        self.id = session_id
        self.after = after
        self.forgotten = 0
        self.active_at: Hlc = 0
        self.active_index: Index = 0
        self.size_bytes = 0
        self.large_bytes = 0
        """The part of `size_bytes` that is in rows of their own."""
        self.results: dict[int, _Kept] = {}
        self.lowest = 0
        """A lower bound of the sequence numbers in `results`."""
        self.keys_digests: dict[int, int] = {}
        """The `RequestId.keys_digest` of each result that has one."""

    @property
    def response_bytes(self) -> int:
        return self.size_bytes - rules.RESULT_OVERHEAD_BYTES * len(self.results)

    def response_key(self, sequence: int) -> bytes:
        return RESPONSE + session_name(self.id, self.user.number) + sequence.to_bytes(8, "big")


class _User:
    """The sessions of one `RequestId.owner`, by name, from least to most recently active."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.horizon: Hlc = 0
        """The latest activity timestamp of any session of this user that was evicted at a limit."""
        self.sessions: OrderedDict[bytes, _Session] = OrderedDict()
        self.size_bytes = 0
        self.response_bytes = 0
        self.large_bytes = 0

    @property
    def memory_bytes(self) -> int:
        return rules.SESSION_MEMORY_BYTES * len(self.sessions) + self.size_bytes - self.large_bytes


def session_name(session_id: bytes, owner: int) -> bytes:
    """Return the name of a user's session, which is also the key of its row."""
    return session_id + owner.to_bytes(4, "big") if owner or not len(session_id) else session_id


class ClientSessions:
    """The client sessions of one shard."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self.horizon: Hlc = 0
        """The latest activity timestamp of any session that has expired. It applies to all users."""
        self.time: Hlc = 0
        """The highest timestamp of any entry that carried a request id."""
        self.unflushed_bytes = 0
        """The size of the small responses in the sessions that the next flush must write."""
        self._sessions: OrderedDict[bytes, _Session] = OrderedDict()
        """The sessions of all users, from least to most recently active."""
        self._users: dict[int, _User] = {}
        self._size_bytes = 0
        self._large_bytes = 0
        self._changed: dict[bytes, int] = {}
        """The changed rows by name, each with its share of `unflushed_bytes`."""

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def response_bytes(self) -> int:
        """The size of all stored responses."""
        return sum([user.response_bytes for user in self._users.values()])

    @property
    def memory_bytes(self) -> int:
        """The approximate memory of all sessions."""
        return rules.SESSION_MEMORY_BYTES * len(self._sessions) + self._size_bytes - self._large_bytes

    # ---- lookup --------------------------------------------------------------------------------------------

    def find(self, request: RequestId, now: Hlc) -> Result | SessionExpired | InvalidRequest | None:
        """Return the result of `look_up` for an entry with the timestamp `now`, and expire idle sessions."""
        self.time = max(self.time, now)
        self._expire_idle()
        known = self.look_up(request)
        if known is None and request.started > max(self.time + SKEW, self._horizon_of(request.owner) + 1):
            return self._expired(request)
        return known

    def look_up(self, request: RequestId) -> Result | SessionExpired | InvalidRequest | None:
        """Return the request's earlier result, or None if no applied entry has executed it. Change nothing.

        Return `SessionExpired` if the shard cannot tell, and `InvalidRequest` if the id was used for other
        keys, whose results the user may no longer be allowed to see.
        """
        session = self._sessions.get(session_name(request.session, request.owner))
        if session is None:
            return None if request.started > self._horizon_of(request.owner) else self._expired(request)
        result = session.results.get(request.sequence)
        if result is None:
            is_new = request.sequence > session.forgotten and request.started > session.after
            return None if is_new else self._expired(request)
        if session.keys_digests.get(request.sequence, 0) != request.keys_digest:
            return InvalidRequest("request", "this request id was already used for other keys; use a new id")
        if not isinstance(result, _LargeResponse):
            return result
        try:
            return TxnResult(self._table.get(session.response_key(request.sequence)) or b"")
        except CorruptRow:  # Only the client's answer depends on the row. The store has reported it.
            return LOST

    def _horizon_of(self, owner: int) -> Hlc:
        user = self._users.get(owner)
        return self.horizon if user is None else max(self.horizon, user.horizon)

    def _expired(self, request: RequestId) -> SessionExpired:
        return SessionExpired(
            f"cannot tell whether request {request.sequence} of client {request.session.hex()[:8]} was "
            "already executed: it is too old, or the client's clock is too far ahead; "
            "this attempt was not executed",
            clock=max(self._horizon_of(request.owner) + 1, self.time),
        )

    def record(self, request: RequestId, result: Result, index: Index) -> None:
        """Remember the result of a request that entry `index` executed.

        That entry must have called `find`, or else the anchor's vote for the transaction that it commits.
        """
        name = session_name(request.session, request.owner)
        session = self._sessions.get(name)
        if session is None:
            session = self._add_session(request.session, request.owner, self._horizon_of(request.owner))
        else:
            self._sessions.move_to_end(name)
            session.user.sessions.move_to_end(name)
        session.active_at = max(session.active_at, max(self.time, request.started))
        session.active_index = index
        self._store(session, request.sequence, result, request.keys_digest)
        if request.acknowledged > session.forgotten:
            self._forget_up_to(session, request.acknowledged)
        while (
            len(session.results) > rules.CLIENT_RESULTS_PER_SESSION_MAX
            or session.size_bytes > rules.CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX
        ):
            self._forget_lowest(session)
        self._on_changed(name, session.response_bytes - session.large_bytes)
        while len(self._sessions) > rules.CLIENT_SESSIONS_PER_SHARD_MAX:
            self._evict(max(self._users.values(), key=_by_sessions))
        while self._size_bytes > rules.CLIENT_RESULTS_SIZE_BYTES_MAX and len(self._sessions) > 1:
            self._evict(max(self._users.values(), key=_by_size))

    def _user(self, number: int) -> _User:
        user = self._users.get(number)
        if user is None:
            user = _User(number)
            self._users[number] = user
        return user

    def _add_session(self, session_id: bytes, owner: int, after: Hlc) -> _Session:
        name = session_name(session_id, owner)
        session = _Session(self._user(owner), session_id, after)
        self._sessions[name] = session
        session.user.sessions[name] = session
        return session

    def _store(self, session: _Session, sequence: int, result: _Kept, keys_digest: int) -> None:
        # A client that reuses the id of a prepared transaction for another write has a result already.
        if sequence in session.results:
            self._remove(session, sequence)
        if isinstance(result, TxnResult) and len(result.response) > rules.SMALL_RESPONSE_SIZE_BYTES:
            self._table.put(session.response_key(sequence), result.response)
            result = _LargeResponse(len(result.response))
        session.results[sequence] = result
        if sequence < session.lowest:
            session.lowest = sequence
        if keys_digest:
            session.keys_digests[sequence] = keys_digest
        self._count(session, result, 1)

    def _remove(self, session: _Session, sequence: int) -> None:
        session.keys_digests.pop(sequence, 0)
        result = session.results.pop(sequence)
        if isinstance(result, _LargeResponse):
            self._table.delete(session.response_key(sequence))
        self._count(session, result, -1)

    def _count(self, session: _Session, result: _Kept, sign: int) -> None:
        size_bytes = sign * _size(result)
        session.size_bytes += size_bytes
        session.user.size_bytes += size_bytes
        session.user.response_bytes += size_bytes - sign * rules.RESULT_OVERHEAD_BYTES
        self._size_bytes += size_bytes
        if isinstance(result, _LargeResponse):
            session.large_bytes += sign * result.size_bytes
            session.user.large_bytes += sign * result.size_bytes
            self._large_bytes += sign * result.size_bytes

    def _on_changed(self, name: bytes, response_bytes: int) -> None:
        self.unflushed_bytes += response_bytes - self._changed.get(name, 0)
        self._changed[name] = response_bytes

    # ---- eviction ------------------------------------------------------------------------------------------

    def discard_responses(self) -> None:
        """Replace the responses of the user who has the most bytes of them by `LOST`."""
        if not self._users:
            return
        for name, session in max(self._users.values(), key=_by_response_bytes).sessions.items():
            if session.response_bytes:
                for sequence, result in list(session.results.items()):
                    if not isinstance(result, WriteResult):
                        self._store(session, sequence, LOST, session.keys_digests.get(sequence, 0))
                self._on_changed(name, 0)

    def shrink(self, memory_bytes_max: int) -> None:
        """Evict sessions of the users who take the most memory, until the rest fits or a step is over."""
        for _ in range(rules.EVICTIONS_PER_ENTRY_MAX):
            if self.memory_bytes <= memory_bytes_max:
                return
            self._evict(max(self._users.values(), key=_by_memory))

    def forget_all(self, now: Hlc) -> None:
        """Drop all results, so that the shard cannot tell the outcome of any request started by `now`."""
        self.horizon = max(self.horizon, now)
        for name in list(self._sessions):
            self.horizon = max(self.horizon, self._drop(name).active_at)

    def _forget_up_to(self, session: _Session, sequence: int) -> None:
        session.forgotten = max(session.forgotten, sequence)
        results = session.results
        # A busy client acknowledges a few of its many results with each write, which must not scan them all.
        if session.forgotten - session.lowest < len(results):
            numbers = [number for number in range(session.lowest, session.forgotten + 1) if number in results]
        else:
            numbers = [number for number in results if number <= session.forgotten]
        for old in numbers:
            self._remove(session, old)
        session.lowest = session.forgotten + 1

    def _forget_lowest(self, session: _Session) -> None:
        # Evict an eighth at once, so that a full session does not need a sort for every write.
        self._forget_up_to(session, sorted(session.results)[len(session.results) // 8])

    def _expire_idle(self) -> None:
        while self._sessions and next(iter(self._sessions.values())).active_at + IDLE < self.time:
            self.horizon = max(self.horizon, self._drop(next(iter(self._sessions))).active_at)

    def _evict(self, user: _User) -> None:
        """Drop the user's longest idle session. Only that user's new requests can be rejected as a result."""
        user.horizon = max(user.horizon, self._drop(next(iter(user.sessions))).active_at)
        self._on_changed(session_name(b"", user.number), 0)

    def _drop(self, name: bytes) -> _Session:
        session = self._sessions.pop(name)
        del session.user.sessions[name]
        for sequence in list(session.results):
            self._remove(session, sequence)
        self._on_changed(name, 0)
        return session

    # ---- rows ----------------------------------------------------------------------------------------------

    def rows_due(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the name and row of each session and each user's horizon that changed since the last call.

        The row of an evicted session is None.
        """
        changed = self._changed
        self._changed = {}
        self.unflushed_bytes = 0
        horizons = {session_name(b"", number): user for number, user in self._users.items()}
        for name in changed:
            if (user := horizons.get(name)) is not None:
                yield name, _encode_horizon(user.number, user.horizon)
            else:
                session = self._sessions.get(name)
                yield name, None if session is None else _encode(session)

    def newest_rows(self, size_bytes_max: int) -> list[tuple[bytes, bytes | None]]:
        """Return the rows of a copy from which idle sessions are evicted until it has this size.

        The users get equal shares, and leave what they do not need to the larger ones.
        This object does not change. Raises `CorruptRow`.
        """
        rows: list[tuple[bytes, bytes | None]] = []
        users = sorted(self._users.values(), key=_by_size)
        for done, user in enumerate(users):
            horizon = user.horizon
            left = size_bytes_max // (len(users) - done)
            for name, session in reversed(list(user.sessions.items())):
                size_bytes = rules.SESSION_MEMORY_BYTES + session.size_bytes
                if size_bytes > left:
                    horizon = max(horizon, session.active_at)
                    continue
                left -= size_bytes
                size_bytes_max -= size_bytes
                rows.append((CLIENT + name, _encode(session)))
                for sequence, result in session.results.items():
                    if isinstance(result, _LargeResponse):
                        key = session.response_key(sequence)
                        rows.append((key, self._table.get(key)))
            if horizon:
                rows.append((CLIENT + session_name(b"", user.number), _encode_horizon(user.number, horizon)))
        return rows

    def restore(self, rows: Iterator[bytes], horizon: Hlc, time: Hlc) -> None:
        """Load the sessions from their stored rows."""
        self.horizon = horizon
        self.time = time
        stored = [replication_pb2.ClientSession.FromString(row) for row in rows]
        for message in sorted(stored, key=lambda session: session.active_index):
            if not message.session:
                self._user(message.owner).horizon = message.after
                continue
            session = self._add_session(message.session, message.owner, message.after)
            session.forgotten = message.forgotten
            session.active_at = message.active_at
            session.active_index = message.active_index
            for result in message.results:
                self._store(session, result.sequence, _decode_result(result), result.keys_digest)


# The user's number breaks ties, because the order of the users differs after a restart.


def _by_sessions(user: _User) -> tuple[int, int]:
    return len(user.sessions), user.number


def _by_size(user: _User) -> tuple[int, int]:
    return user.size_bytes, user.number


def _by_response_bytes(user: _User) -> tuple[int, int]:
    return user.response_bytes, user.number


def _by_memory(user: _User) -> tuple[int, int]:
    return user.memory_bytes, user.number


def _size(result: _Kept) -> int:
    if isinstance(result, _LargeResponse):
        return rules.RESULT_OVERHEAD_BYTES + result.size_bytes
    if isinstance(result, TxnResult):
        return rules.RESULT_OVERHEAD_BYTES + len(result.response)
    return rules.RESULT_OVERHEAD_BYTES + (len(result.message) if isinstance(result, CompareFailure) else 0)


def _encode_horizon(owner: int, horizon: Hlc) -> bytes:
    return replication_pb2.ClientSession(owner=owner, after=horizon).SerializeToString()


def _encode(session: _Session) -> bytes:
    row = replication_pb2.ClientSession(
        session=session.id,
        owner=session.user.number,
        forgotten=session.forgotten,
        active_at=session.active_at,
        active_index=session.active_index,
        after=session.after,
    )
    for sequence, result in session.results.items():
        stored = row.results.add(sequence=sequence, keys_digest=session.keys_digests.get(sequence, 0))
        if isinstance(result, TxnResult):
            stored.response = result.response
        elif isinstance(result, _LargeResponse):
            stored.response_size_bytes = result.size_bytes
        elif isinstance(result, CompareFailure):
            stored.compare_failed, stored.message = result
        else:
            stored.revision = result.revision
            stored.existed = result.existed
            stored.sequence_offset = result.sequence_offset
    return row.SerializeToString()


def _decode_result(stored: replication_pb2.ClientSession.Result) -> _Kept:
    if stored.response_size_bytes:
        return _LargeResponse(stored.response_size_bytes)
    if stored.HasField("compare_failed"):
        return CompareFailure(stored.compare_failed, stored.message)
    if stored.revision:
        return WriteResult(stored.revision, stored.existed, stored.sequence_offset)
    return TxnResult(stored.response)

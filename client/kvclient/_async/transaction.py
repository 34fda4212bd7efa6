"""Optimistic transactions: read, buffer the writes, and commit if nothing that was read has changed.

Invariants:
- Nothing is written unless the body completes without an exception, and then all of it or nothing.
- Every key that was read is compared at commit with the revision that was read.
- An exception of the body propagates only if the keys that it has read belong to one state of the store.
"""

from __future__ import annotations

import copy
import enum
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import TracebackType
from typing import Any, overload

from kvclient import _hints
from kvclient import _requests as requests
from kvclient._async.txn import AsyncTxn
from kvclient._backend import async_ as _backend
from kvclient._decoding import default_value, unstored_value, value_from
from kvclient._lease_requests import LeaseHandle, keep_ttl_of
from kvclient._namespace import Namespace
from kvclient._requests import Call
from kvclient._reservation import Reservation
from kvclient._typed_reads import TypedReads
from kvclient.errors import (
    Conflict,
    DeadlineExceeded,
    KvError,
    Overloaded,
    QueueTimeout,
    TransientError,
    Unavailable,
)
from kvclient.expressions import Delete, Increment, Key, Put
from kvclient.types import Consistency, Duration, StrOrBytes, TxnResult, Value

RESERVE_TIMEOUT_S = 4.5
"""The timeout of a read that waits for a reservation. Its first attempt outlasts a node's longest wait."""
RELEASE_TIMEOUT_S = 0.5
"""The timeout for releasing a reservation. If that fails, the node expires the reservation by itself."""


class _State(enum.Enum):
    NEW = "can be used only inside `async with`"
    OPEN = ""
    CLOSED = "has ended; create a new one"


@_hints.explains_mistakes(_hints.TRANSACTION)
class AsyncOptimisticTransaction:
    """A transaction that reads keys, buffers its writes, and commits them when its block ends.

    Create it with `kv.transaction()` or `kv.run_in_transaction`. The commit raises `Conflict` if a key that
    was read has changed. Nothing is written in that case, or if the block raises. If the block raises after
    reading several keys, and one of them has changed, `Conflict` replaces its exception.
    """

    def __init__(  # noqa: DOC101, DOC103
        self,
        execute: Callable[[Call, Duration | None], Awaitable[Any]],
        namespace: Namespace,
        deadline: float | None = None,
        reservation: Reservation | None = None,
    ) -> None:
        self._execute = execute
        self._namespace = namespace
        self._deadline = deadline
        self._reservation = reservation
        self._prefetched: dict[bytes, Value | None] = {}
        """The keys that were read in advance, because the previous attempt had read them."""
        self._reserved: dict[bytes, None] = {}
        """The keys for which other transactions wait until this one has ended."""
        self._queueing = _backend.Semaphore(1)
        """Held by the `get` that waits for a reservation."""
        self._state = _State.NEW
        self._read: dict[bytes, Value | None] = {}
        self._requested: set[bytes] = set()
        """The keys that the body has passed to `get`, including those that it had written before."""
        self._writes: dict[bytes, Put | Delete | Increment] = {}
        self._typed = TypedReads()
        self.result: TxnResult | None = None
        """The result of the commit. It is None before the commit, and if there was nothing to commit."""

    async def __aenter__(self) -> AsyncOptimisticTransaction:
        if self._state is not _State.NEW:
            raise requests.invalid("transaction", "was already entered; create a new one")
        self._state = _State.OPEN
        if self._reservation is not None:
            keys = sorted(self._reservation.keys)
            await self._release(
                self._reservation, [key for key in self._reservation.held if key not in keys[:1]]
            )
            for key in keys:
                self._prefetched[key] = await self._fetch_reserved(self._reservation, key)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._state = _State.CLOSED
        if self._reservation is not None:
            self._reservation.keys = list(self._read)
            self._reservation.held = list(self._reserved)
        if error is None:
            await self._commit()
        elif (
            len(self._read) > 1
            and isinstance(error, Exception)
            and not isinstance(error, Conflict | TransientError)
        ):
            # The reads happened at different times, so the body may have rejected a state that never existed.
            self._writes.clear()
            await self._commit()
            self.result = None
        # After a conflict, the next attempt takes over the reservations.
        if (
            self._reservation is not None
            and self._reserved
            and isinstance(error, Exception | None)
            and not isinstance(error, Conflict)
        ):
            await self._release(self._reservation, list(self._reserved))

    @overload
    async def get(self, key: StrOrBytes, *, default: None = None) -> Value | None: ...

    @overload
    async def get(self, key: StrOrBytes, *, default: StrOrBytes) -> Value: ...

    async def get(self, key: StrOrBytes, *, default: StrOrBytes | None = None) -> Value | None:
        """Read a key with a strong read. Reading it again returns the same value without a request.

        The transaction sees its own puts and deletes. The `Value` of an uncommitted put has only `key` and
        `value`: its `revision` is 0, and its other fields are blank.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            default: The value of a key that does not exist. The result is then a `Value` at revision 0.

        Returns:
            A `Value`, as from the client's `get`, or None if the key does not exist.

        Raises:
            InvalidArgument: The transaction is not open, or has already incremented the key.
        """
        self._check_open()
        raw = requests.key_bytes(key)
        missing = default_value(raw, default)
        self._requested.add(raw)
        written = self._writes.get(raw)
        if isinstance(written, Increment):
            message = f"{requests.quoted(raw)} is incremented at commit; read it before incrementing it"
            raise requests.invalid("key", message)
        if written is not None:
            return (
                self._typed.track(unstored_value(Value, raw, written.value))
                if isinstance(written, Put)
                else missing
            )
        if raw not in self._read:
            fetched = self._prefetched[raw] if raw in self._prefetched else await self._fetch(raw)
            self._check_open()
            self._read.setdefault(raw, fetched)  # Concurrent reads of a key all return the first response.
        value = self._read[raw]
        return missing if value is None else self._typed.track(value)

    async def _fetch(self, key: bytes) -> Value | None:
        left = self._time_left()
        if self._reservation is None:
            call = requests.get_call(self._namespace.full_key(key), Consistency.STRONG, None)
            return value_from(await self._execute(call, left), key)
        try:
            call = requests.reserved_get_call(self._namespace.full_key(key), self._reservation.encode(left))
            return value_from(await self._execute(call, left), key)
        except Conflict:  # Other transactions are queued for the key.
            # A concurrent `get` may be waiting in a queue. If this attempt ended first, that reservation
            # would be granted after the next attempt has tried to release it.
            await self._queueing.acquire(math.inf)
            try:
                if not self._reserved:
                    self._check_open()
                    return await self._fetch_reserved(self._reservation, key)
            finally:
                self._queueing.release()
            # Waiting while holding a reservation could deadlock. The next attempt reserves in key order.
            self._read.setdefault(key, None)
            raise

    async def _fetch_reserved(self, reservation: Reservation, key: bytes) -> Value | None:
        while True:
            left = self._time_left()
            self._reserved[key] = None
            try:
                call = requests.reserved_get_call(
                    self._namespace.full_key(key), reservation.encode(left, wait=True)
                )
                timeout = RESERVE_TIMEOUT_S if left is None else min(left, RESERVE_TIMEOUT_S)
                return value_from(await self._execute(call, timeout), key)
            except Conflict:  # The node ends the wait after a second, but keeps the position in the queue.
                pass
            except Unavailable, Overloaded, DeadlineExceeded:
                # The request has timed out. The transaction's timeout may be longer, to outlast an election.
                if left is None or left <= RESERVE_TIMEOUT_S:
                    raise

    async def _release(self, reservation: Reservation, keys: list[bytes]) -> None:
        """Release the reservations of the keys. If that fails, they expire."""
        with suppress(KvError):
            for key in keys:
                left = self._time_left()
                call = requests.reserved_get_call(
                    self._namespace.full_key(key), reservation.encode(None, over=True)
                )
                await self._execute(call, RELEASE_TIMEOUT_S if left is None else min(left, RELEASE_TIMEOUT_S))

    def put(
        self,
        key: StrOrBytes,
        value: StrOrBytes = requests.MISSING,
        *,
        json: Any = requests.MISSING,
        ttl: Duration | None = None,
        lease: LeaseHandle | int | None = None,
        keep_ttl: bool | None = None,
    ) -> None:
        """Write a key at commit. The last write of a key wins.

        A model or a dataclass that this transaction has read keeps the stored fields that it does not know,
        as in `update`.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            value: Up to 1.5 MiB. Give either this or `json`.
            json: A document, a pydantic model or a dataclass to store as JSON instead of `value`.
            ttl: Seconds after which the key is deleted.
            lease: A lease or its id. The key is deleted when the lease ends.
            keep_ttl: If True, a key that has a TTL or a lease keeps it. The default is True if this
                transaction has read the key and neither `ttl` nor `lease` is given, and False otherwise.

        Raises:
            InvalidArgument: An argument is invalid, or the transaction is not open.
        """
        self._check_open()
        raw = requests.key_bytes(key)
        keep_ttl = keep_ttl_of(keep_ttl, raw in self._requested and ttl is None and lease is None)
        document = json if json is requests.MISSING else self._typed.document(raw, json)
        text = requests.content(value, document)
        put = Put(raw, requests.value_bytes(text), ttl=ttl, lease=lease, keep_ttl=keep_ttl)
        if self._read.get(raw) is not None and raw not in self._writes and not self._typed.has_decoded(raw):
            requests.warn_if_lossy(text)
        self._typed.check_replacement(raw, json, put.value)
        self._writes[raw] = _replacing(self._writes.get(raw), put)

    def delete(self, key: StrOrBytes) -> None:
        """Delete a key at commit.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.

        Raises:
            InvalidArgument: The key is invalid, or the transaction is not open.
        """
        self._check_open()
        delete = Delete(key)
        self._typed.forget(delete.key)
        self._writes[delete.key] = delete

    def increment(
        self, key: StrOrBytes, by: int = 1, *, ttl: Duration | None = None, keep_ttl: bool | None = None
    ) -> None:
        """Add to the integer that a key holds, at commit.

        The key need not be read, so concurrent increments do not conflict.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            by: The amount to add, which may be negative.
            ttl: Seconds after which the key is deleted. It applies only if the key has no TTL or lease yet.
            keep_ttl: If False, `ttl` replaces the key's TTL or lease.

        Raises:
            InvalidArgument: The transaction is not open, or has already put or deleted the key.
        """
        self._check_open()
        increment = Increment(key, by)
        before = self._writes.get(increment.key)
        if before is not None and not isinstance(before, Increment):
            raise requests.invalid(
                "key",
                f"{requests.quoted(increment.key)} is already written in this transaction; put the sum",
            )
        total = by + (before.by if before is not None else 0)
        self._writes[increment.key] = _replacing(before, Increment(key, total, ttl=ttl, keep_ttl=keep_ttl))

    async def _commit(self) -> None:
        if not self._read and not self._writes:
            return
        # The first write chooses the coordinating shard. Keys that were read may be contended, so they go
        # first.
        writes = sorted(self._writes.values(), key=lambda write: write.key not in self._read)
        reservation_id = b"" if self._reservation is None else self._reservation.transaction
        txn = AsyncTxn(self._execute, self._namespace, reservation_id).then(*writes)
        for key, value in self._read.items():
            txn.if_(Key(key).revision == (0 if value is None else value.revision))
        self.result = await txn.commit(timeout=self._time_left())
        if self._writes:
            self._reserved = {key: None for key in self._reserved if key not in self._read}
        if not self.result.succeeded:
            raise Conflict(
                "another client has changed a key that the transaction had read; nothing was written"
            )

    def _time_left(self) -> float | None:
        """Return the timeout for the next request, or None for the client's default."""
        if self._deadline is None:
            return None
        left = self._deadline - time.monotonic()
        if left <= 0:
            raise QueueTimeout("the timeout expired before the transaction was committed")
        return left

    def _check_open(self) -> None:
        if self._state is not _State.OPEN:
            raise requests.invalid("transaction", self._state.value)


def _replacing(earlier: Put | Delete | Increment | None, later: Put | Increment) -> Put | Increment:
    """Return `later` with the expiry that the key would have if `earlier` were applied first.

    A transaction sends only its last write of a key, so `keep_ttl` is resolved against the dropped write.
    """
    if earlier is None or not later.keep_ttl:
        return later
    merged = copy.copy(later)
    object.__setattr__(merged, "keep_ttl", not isinstance(earlier, Delete) and earlier.keep_ttl)
    lease = earlier.lease if isinstance(earlier, Put) else 0
    if not isinstance(earlier, Delete) and (earlier.ttl_ms or lease):
        object.__setattr__(merged, "ttl_ms", earlier.ttl_ms)
        if isinstance(merged, Put):
            object.__setattr__(merged, "lease", lease)
    return merged

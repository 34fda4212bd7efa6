"""Optimistic transactions: read, decide, buffer writes, and commit if nothing that was read has changed.

Owns what one transaction has read and wants to write, and its place in the lines of hot keys. Never retries:
`run_in_transaction` does.

Invariants:
- Nothing is written before the body has ended well, and then all of it or nothing.
- Everything that was read is compared at commit, with the revision that was read.
"""

from __future__ import annotations

import enum
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import TracebackType
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient import _requests as requests
from kvclient import types
from kvclient._async.txn import AsyncTxn
from kvclient._lease_requests import Duration, keep_ttl_of
from kvclient._requests import Call
from kvclient.errors import Conflict, DeadlineExceeded, KvError, QueueTimeout, Overloaded, Unavailable
from kvclient.expressions import Delete, Increment, Key, Put, replacing
from kvclient.types import StrOrBytes, Consistency

RESERVE_TIMEOUT_S = 4.5
"""For one call of a read that stands in line: what its first attempt gets of that is more than a node keeps it waiting."""
RELEASE_TIMEOUT_S = 0.5
"""For telling others that it is their turn: afterwards a node knows by itself."""


class _State(enum.Enum):
    NEW = "is used only inside `async with`"
    OPEN = ""
    CLOSED = "has ended: make a new one"


class Reservation:
    """The place of one transaction, over all its attempts, among those that want the same keys: see `Turn` in kv.proto.

    The first attempt waits only where others stand in line, and for one key. Each further one first reads what the one before
    had read, and in the order of the keys: so no two wait for each other.
    """

    def __init__(self, transaction: bytes) -> None:
        """`transaction`: 16 random bytes."""
        self.transaction = transaction
        self.began = time.monotonic()
        self.keys: list[bytes] = []
        """What the latest attempt has read."""

    def turn(self, left: float | None, **how: bool) -> kv_pb2.Turn:
        """For the next read; `left`: seconds that the transaction still has."""
        waited_ms = int(1000 * (time.monotonic() - self.began))
        within_ms = 0 if left is None else int(1000 * left) + 1
        return kv_pb2.Turn(transaction=self.transaction, waited_ms=waited_ms, within_ms=within_ms, **how)


class AsyncOptimisticTransaction:
    """Made by `kv.transaction()`, for `async with`; see there."""

    def __init__(
        self,
        execute: Callable[[Call, float | None], Awaitable[Any]],
        deadline: float | None = None,
        line: Reservation | None = None,
    ) -> None:
        self._execute = execute
        self._deadline = deadline
        self._line = line
        self._foreseen: dict[bytes, tuple[bytes | None, int]] = {}
        """What was read because the attempt before had read it."""
        self._turns: dict[bytes, None] = {}
        """Keys that others wait for until this transaction has ended."""
        self._state = _State.NEW
        self._read: dict[bytes, tuple[bytes | None, int]] = {}
        """Key -> value and revision."""
        self._asked: set[bytes] = set()
        """Keys that the body has passed to `get`, including those that it had written before."""
        self._writes: dict[bytes, Put | Delete | Increment] = {}
        self.result: types.TxnResult | None = None
        """Of the commit; None before it, and where there was nothing to commit."""

    async def __aenter__(self) -> AsyncOptimisticTransaction:
        if self._state is not _State.NEW:
            raise requests.invalid("transaction", "was begun already: make a new one")
        self._state = _State.OPEN
        if self._line is not None:
            for key in sorted(self._line.keys):
                self._foreseen[key] = await self._fetch_in_turn(self._line, key)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._state = _State.CLOSED
        if self._line is not None:
            self._line.keys = list(self._read)
        if error is None:
            await self._commit()
        # (After a conflict the next attempt goes on with the same turns.)
        if (
            self._line is not None
            and self._turns
            and isinstance(error, Exception | None)
            and not isinstance(error, Conflict)
        ):
            await self._leave(self._line)

    async def get(self, key: StrOrBytes) -> bytes | None:
        """What `key` holds; None if it does not exist.

        What this transaction has written itself comes first; else it is a strong read, made once a key. The value alone: of a
        write that is not committed there is nothing else to tell.
        """
        self._check_open()
        raw = requests.key_bytes(key)
        self._asked.add(raw)
        written = self._writes.get(raw)
        if isinstance(written, Increment):
            raise requests.invalid(
                "key", f"{requests.quoted(raw)} is added to at commit; read it before that"
            )
        if written is not None:
            return written.value if isinstance(written, Put) else None
        if raw not in self._read:
            seen = self._foreseen.get(raw) or await self._fetch(raw)
            self._check_open()
            self._read.setdefault(raw, seen)  # Of reads that overlap the first to end is everybody's.
        return self._read[raw][0]

    async def _fetch(self, key: bytes) -> tuple[bytes | None, int]:
        left = self._time_left()
        if self._line is None:
            return _seen(await self._execute(requests.get_call(key, Consistency.STRONG, None), left))
        try:
            return _seen(await self._execute(requests.reserved_get_call(key, self._line.turn(left)), left))
        except Conflict:  # Others stand in line.
            if not self._turns:
                return await self._fetch_in_turn(self._line, key)
            # Whoever waits for one key while others wait for it at another may wait for them: again, in the order of the keys.
            self._read.setdefault(key, (None, 0))
            raise

    async def _fetch_in_turn(self, line: Reservation, key: bytes) -> tuple[bytes | None, int]:
        while True:
            left = self._time_left()
            self._turns[key] = None
            try:
                call = requests.reserved_get_call(key, line.turn(left, wait=True))
                return _seen(await self._execute(call, RESERVE_TIMEOUT_S if left is None else min(left, RESERVE_TIMEOUT_S)))
            except Conflict:  # After a second; the place is kept.
                pass
            except (Unavailable, Overloaded, DeadlineExceeded):
                # The call's own timeout is over. The transaction's may be longer, for example to outlast an election.
                if left is None or left <= RESERVE_TIMEOUT_S:
                    raise

    async def _leave(self, line: Reservation) -> None:
        """Nothing was committed that would have told the others that it is their turn."""
        with suppress(KvError):
            for key in self._turns:
                left = self._time_left()
                call = requests.reserved_get_call(key, line.turn(None, over=True))
                await self._execute(call, RELEASE_TIMEOUT_S if left is None else min(left, RELEASE_TIMEOUT_S))

    def put(
        self,
        key: StrOrBytes,
        value: StrOrBytes,
        *,
        ttl: Duration | None = None,
        lease: int | None = None,
        keep_ttl: bool | None = None,
    ) -> None:
        """Write `key` at commit. The last write of a key wins.

        Args:
            key: The key to write.
            value: Its new value.
            ttl: Seconds after which the key is deleted.
            lease: The id of a lease with which the key is deleted.
            keep_ttl: Whether a key that has a TTL or a lease keeps it, as in the client's `put`. The default is True if this
                transaction has read the key and neither `ttl` nor `lease` is given, and False otherwise.

        Raises:
            InvalidArgument: An argument is invalid, or the transaction is not open.
        """
        self._check_open()
        raw = requests.key_bytes(key)
        keep_ttl = keep_ttl_of(keep_ttl, raw in self._asked and ttl is None and lease is None)
        self._writes[raw] = replacing(
            self._writes.get(raw), Put(raw, value, ttl=ttl, lease=lease, keep_ttl=keep_ttl)
        )

    def delete(self, key: StrOrBytes) -> None:
        """Delete `key` at commit."""
        self._check_open()
        delete = Delete(key)
        self._writes[delete.key] = delete

    def increment(
        self, key: StrOrBytes, by: int = 1, *, ttl: Duration | None = None, keep_ttl: bool | None = None
    ) -> None:
        """Add `by` to the number that `key` holds, at commit. The key need not be read, so others may add to it meanwhile.

        `ttl` (seconds) and `keep_ttl` are those of the client's `increment`.
        """
        self._check_open()
        increment = Increment(key, by)
        before = self._writes.get(increment.key)
        if before is not None and not isinstance(before, Increment):
            raise requests.invalid(
                "key", f"{requests.quoted(increment.key)} is written in this transaction: write the sum"
            )
        total = by + (before.by if before is not None else 0)
        self._writes[increment.key] = replacing(before, Increment(key, total, ttl=ttl, keep_ttl=keep_ttl))

    async def _commit(self) -> None:
        if not self._read and not self._writes:
            return
        # (What others may want, too, decides where the commit begins: there they go one after the other.)
        writes = sorted(self._writes.values(), key=lambda write: write.key not in self._read)
        txn = AsyncTxn(self._execute, self._line.transaction if self._line is not None else b"").then(*writes)
        txn.if_(*(Key(key).revision == revision for key, (_, revision) in self._read.items()))
        self.result = await txn.commit(timeout=self._time_left())
        if self._writes:
            self._turns = {key: None for key in self._turns if key not in self._read}
        if not self.result.succeeded:
            raise Conflict(
                "another client has changed a key that the transaction had read; nothing was written"
            )

    def _time_left(self) -> float | None:
        """For the next operation; None: as long as the client allows. Raises `QueueTimeout`."""
        if self._deadline is None:
            return None
        left = self._deadline - time.monotonic()
        if left <= 0:
            raise QueueTimeout("time ran out before the transaction was committed")
        return left

    def _check_open(self) -> None:
        if self._state is not _State.OPEN:
            raise requests.invalid("transaction", self._state.value)


def _seen(response: kv_pb2.GetResponse) -> tuple[bytes | None, int]:
    return (response.value, response.revision) if response.found else (None, 0)

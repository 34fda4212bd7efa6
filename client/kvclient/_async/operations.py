"""The operations that clients and sessions have in common.

Owns their signatures and defaults. Never sends: `_execute` and `_execute_many` of the class that uses this do.
"""

from __future__ import annotations

import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from typing import Any, ClassVar, TypeVar, overload

from kvclient import _requests as requests
from kvclient import _retry, types
from kvclient._async import bulk
from kvclient._async.batch import AsyncBatch
from kvclient._async.lease import AsyncLease
from kvclient._async.transaction import AsyncOptimisticTransaction, Reservation
from kvclient._async.txn import AsyncTxn
from kvclient._backend import async_ as _backend
from kvclient._lease_requests import Duration, expiring
from kvclient._requests import Call, invalid, quoted, read_consistency
from kvclient.errors import Conflict, DeadlineExceeded, KvError, Unsupported
from kvclient.types import (
    StrOrBytes,
    Consistency,
    ConsistencyLike,
    KeyValue,
    RangePage,
    WriteConsistency,
    consistency_of,
)

T = TypeVar("T")

PAGE_ITEMS = 500
"""Items that an iteration asks for at a time."""


class AsyncOperations:
    """Everything one can do with keys.

    Keys and values are bytes, or str, which is sent as UTF-8. `timeout` is in seconds, for all attempts together; without it
    the client's holds. All operations raise `kvclient.errors.KvError`; a write that may have happened raises `OutcomeUnknown`.
    """

    _default_read: ClassVar[Consistency] = Consistency.STRONG
    _rng: random.Random

    def deadline_of(self, timeout: float | None) -> float:
        """When an operation that begins now must have ended, in monotonic seconds: after `timeout`, or the client's.

        Raises `InvalidArgument` for a wrong time-out, and on another event loop than the client's.
        """
        raise NotImplementedError

    async def _execute(self, call: Call, timeout: float | None) -> Any:
        raise NotImplementedError

    async def _execute_many(self, calls: list[Call], timeout: float | None) -> list[Any | KvError]:
        raise NotImplementedError

    @overload
    async def get(
        self,
        key: StrOrBytes,
        *,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> types.Value | None: ...

    @overload
    async def get(
        self,
        key: StrOrBytes,
        *,
        default: T,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> types.Value | T: ...

    async def get(
        self,
        key: StrOrBytes,
        *,
        default: Any = None,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Any:
        """What `key` holds; `default` if it does not exist.

        `max_staleness`, in seconds, asks for a bounded read. `get_result` also tells what was served where there is no value.
        """
        call = requests.get_call(
            key, read_consistency(consistency, max_staleness, self._default_read), max_staleness
        )
        value = types.value_from(await self._execute(call, timeout), call.request.key)
        return default if value is None else value

    async def get_result(
        self,
        key: StrOrBytes,
        *,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> types.GetResult:
        """As `get`, with what was served in any case: `result.value`, `result.served`."""
        call = requests.get_call(
            key, read_consistency(consistency, max_staleness, self._default_read), max_staleness
        )
        return types.get_result_from(await self._execute(call, timeout), call.request.key)

    async def get_many(
        self,
        keys: Iterable[StrOrBytes],
        *,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> dict[StrOrBytes, types.Value | None]:
        """What each of `keys` holds, by the key as it was given; None for those that do not exist.

        Each is read as `get` does; together they are not one snapshot. Raises the first error.
        """
        if isinstance(keys, (str, bytes)):
            raise invalid("keys", f"is one key, {quoted(keys)}; give several, or use get")
        level = read_consistency(consistency, max_staleness, self._default_read)
        calls = {key: requests.get_call(key, level, max_staleness) for key in keys}
        found: dict[StrOrBytes, types.Value | None] = {}
        answers = await self._execute_many(list(calls.values()), timeout)
        for (key, call), answer in zip(calls.items(), answers, strict=True):
            if isinstance(answer, KvError):
                raise answer
            found[key] = types.value_from(answer, call.request.key)
        return found

    async def exists(
        self,
        key: StrOrBytes,
        *,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Whether `key` exists; it costs as much as `get`."""
        return (
            await self.get(key, consistency=consistency, max_staleness=max_staleness, timeout=timeout)
            is not None
        )

    async def put(
        self,
        key: StrOrBytes,
        value: StrOrBytes = requests.MISSING,
        *,
        json: Any = requests.MISSING,
        ttl: Duration | None = None,
        lease: AsyncLease | int | None = None,
        keep_ttl: bool | None = None,
        sequential: bool = False,
        consistency: WriteConsistency = Consistency.STRONG,
        if_revision: int | None = None,
        acks: int | None = None,
        timeout: float | None = None,
    ) -> types.PutResult:
        """Write a key: `value`, or what `json` is as JSON.

        Strong: on a majority's disks before it returns; with `if_revision`, only if the key's revision is that (0: only if it
        does not exist), else `CompareFailed`. Eventual: on `acks` replicas' disks (default 1) before it returns.

        The key is deleted after `ttl` seconds, never earlier, or when `lease` ends. With `keep_ttl=True` a key that has a TTL
        or a lease keeps it, and `ttl` or `lease` applies only to a key that has neither. With `keep_ttl=False` the key loses
        what it had. The default is False, except with `if_revision` and neither `ttl` nor `lease`, as in `compare_and_set`.

        `sequential` appends 16 digits to a key with a `{tag}`, never the same, the newest first in order: see `result.key`.
        """
        call = requests.put_call(
            key, requests.content(value, json), consistency_of(consistency), if_revision, acks
        )
        if sequential:
            call.request.sequential = True
        if isinstance(lease, AsyncLease):
            lease = await lease.id_for(key, timeout=timeout)
        return types.put_result_from(await self._execute(expiring(call, ttl, lease, keep_ttl), timeout))

    async def put_many(
        self,
        items: _backend.Pairs,
        *,
        json: bool = False,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
        consistency: WriteConsistency = Consistency.STRONG,
        timeout: float | None = None,
    ) -> int:
        """Write many keys, in batches of 1,000 that are read from `items` as needed.

        The last value of a key that occurs several times wins; its earlier values may never be written. Different keys of a
        batch are written in no order.

        Args:
            items: A mapping, or an iterable of `(key, value)`. An item `(key, value, ttl)` has its own TTL in seconds, or None.
            json: Whether to encode the values as JSON.
            ttl: Seconds after which each key is deleted.
            keep_ttl: Whether a key that has a TTL or a lease keeps it, as in `put`. The default is False.
            consistency: Strong or eventual.
            timeout: Seconds for each batch.

        Returns:
            The number of items.

        Raises:
            KvError: An item could not be written. `error.position` is the index of the first such item, where a new call can
                resume: all items before it are written, and some after it may be. An exception from `items` is raised
                unchanged, after all earlier items are written.
        """
        level = consistency_of(consistency)

        def encode(key: StrOrBytes, value: Any, ttl: Duration | None = ttl) -> Call:
            content = requests.content(requests.MISSING, value) if json else value
            return expiring(requests.put_call(key, content, level, None, None), ttl, None, keep_ttl)

        return await bulk.put_many(self, items, encode, timeout)

    async def compare_and_set(
        self,
        key: StrOrBytes,
        value: StrOrBytes,
        revision: int,
        *,
        ttl: Duration | None = None,
        lease: AsyncLease | int | None = None,
        keep_ttl: bool | None = None,
        timeout: float | None = None,
    ) -> types.PutResult:
        """Write a key only if its revision is `revision` (0: only if it does not exist), else raise `CompareFailed`.

        The key keeps its TTL or lease, unless `ttl` (seconds) or `lease` replaces it or `keep_ttl=False` removes it. The
        options and the result are those of `put`.
        """
        expected = requests.revision_of("revision", revision)
        return await self.put(
            key, value, ttl=ttl, lease=lease, keep_ttl=keep_ttl, if_revision=expected, timeout=timeout
        )

    @overload
    async def delete(
        self,
        key: StrOrBytes,
        *,
        consistency: WriteConsistency = Consistency.STRONG,
        if_revision: int | None = None,
        acks: int | None = None,
        timeout: float | None = None,
    ) -> types.DeleteResult: ...

    @overload
    async def delete(
        self,
        *,
        prefix: StrOrBytes,
        all_keys: bool = False,
        consistency: WriteConsistency = Consistency.STRONG,
        timeout: float | None = None,
    ) -> int: ...

    async def delete(
        self,
        key: StrOrBytes = requests.MISSING,
        *,
        prefix: StrOrBytes = requests.MISSING,
        all_keys: bool = False,
        consistency: WriteConsistency = Consistency.STRONG,
        if_revision: int | None = None,
        acks: int | None = None,
        timeout: float | None = None,
    ) -> types.DeleteResult | int:
        """Delete a key; options as for `put`. Deleting an absent key succeeds, and the result is false.

        With `prefix` instead of a key: delete all keys that begin with it; returns how many. That is not atomic: after an error
        some are deleted, and what others write meanwhile may stay. All keys have the empty prefix; it needs `all_keys=True`.
        """
        level = consistency_of(consistency)
        if prefix is requests.MISSING and not all_keys:
            call = requests.delete_call(key, level, if_revision, acks)
            return types.delete_result_from(await self._execute(call, timeout))
        if (
            key is not requests.MISSING
            or prefix is requests.MISSING
            or if_revision is not None
            or acks is not None
        ):
            raise invalid(
                "prefix",
                "goes with consistency, timeout and all_keys only; neither with a key nor its options",
            )
        if bool(prefix) == all_keys:
            hint = (
                "is not empty, and all_keys is given"
                if prefix
                else "is empty: that is every key there is; if so, add all_keys=True"
            )
            raise invalid("prefix", hint)
        return await bulk.delete_prefix(self, prefix, level, timeout)

    async def increment(
        self,
        key: StrOrBytes,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
        consistency: WriteConsistency = Consistency.STRONG,
        acks: int | None = None,
        timeout: float | None = None,
    ) -> types.IncrementResult:
        """Add `by`, which may be negative, to the number that `key` holds; an absent key counts as 0. Any number of callers
        may do so at once: none of them waits for another, and each addition counts once.

        Strong: `result.value` is the sum. With `min` or `max` nothing is added if the sum would be out of bounds; the result is
        false then: `if await kv.increment("stock/1", -1, min=0): ...`. Eventual: also while the node is cut off; it is never
        superseded. Raises `NotANumber` for a key that holds something else.

        A key keeps its TTL or lease, and `ttl` applies to a key that has neither. With `keep_ttl=False`, `ttl` replaces it.
        """
        call = requests.increment_call(key, by, min, max, consistency_of(consistency), acks)
        return types.increment_result_from(await self._execute(expiring(call, ttl, None, keep_ttl), timeout))

    def range(
        self,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Iterate over keys in byte order: those with `prefix`, those in [start, end), or both bounds at once; at most `limit`.
        With `reverse` from the last key to the first.

        Pages are fetched as the iteration needs them, each within `timeout` and each as consistent as asked; the pages
        together are not one snapshot.
        """
        if limit is not None and (not isinstance(limit, int) or isinstance(limit, bool) or limit < 0):
            raise invalid("limit", f"{quoted(limit)} is not a whole number, 0 or more")
        if timeout is not None:
            requests.timeout_seconds(timeout)
        level = read_consistency(consistency, max_staleness, self._default_read)
        requests.range_call(
            prefix, start, end, level, max_staleness, keys_only=keys_only, reverse=reverse
        )  # A wrong argument shows here.
        read_page = partial(
            self.range_page,
            prefix=prefix,
            start=start,
            end=end,
            reverse=reverse,
            keys_only=keys_only,
            consistency=level,
            max_staleness=max_staleness,
            timeout=timeout,
        )
        return bulk.read_range(read_page, limit, PAGE_ITEMS)

    async def range_page(
        self,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | None = None,
        limit: int = PAGE_ITEMS,
        page_token: bytes = b"",
        reverse: bool = False,
        keys_only: bool = False,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> RangePage:
        """One page of `range`: at most `limit` (1 to 1,000) items, fewer where they are large. For the next one give its
        `next_page_token` as `page_token` with the other arguments unchanged."""
        level = read_consistency(consistency, max_staleness, self._default_read)
        call = requests.range_call(
            prefix,
            start,
            end,
            level,
            max_staleness,
            limit=limit,
            page_token=page_token,
            keys_only=keys_only,
            reverse=reverse,
        )
        response = await self._execute(call, timeout)
        if response.reverse != reverse:
            raise Unsupported("the node has an older version, which cannot read a range backwards")
        return types.range_page_from(response)

    async def count(
        self,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | None = None,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """How many keys `range` would iterate over, without fetching them."""
        level = read_consistency(consistency, max_staleness, self._default_read)
        call = requests.range_call(prefix, start, end, level, max_staleness, count_only=True)
        response = await self._execute(call, timeout)
        return int(response.count)

    def batch(self) -> AsyncBatch:
        """An empty batch of independent operations: add to it, then `run` it."""
        return AsyncBatch(self._execute_many, self._default_read)

    def txn(self) -> AsyncTxn:
        """An empty transaction of comparisons and operations: add to it, then `run` it."""
        return AsyncTxn(self._execute)

    def transaction(self) -> AsyncOptimisticTransaction:
        """An optimistic transaction: `async with kv.transaction() as t`, with `await t.get(key)`, `t.put(key, value)`, and
        `t.delete(key)`.

        Writes are kept until the body ends, then committed together if nothing that was read has changed; else `Conflict` is
        raised and nothing is written, as when the body raises. Each read, and the commit, may take the client's time.
        `run_in_transaction` tries again by itself.
        """
        return AsyncOptimisticTransaction(self._execute)

    async def run_in_transaction(
        self, body: Callable[[AsyncOptimisticTransaction], Awaitable[T]], *, timeout: float | None = None
    ) -> T:
        """What `await body(t)` returns, run in a transaction that committed.

        After a `Conflict` it is run again, with a new `t`, so it should have no effects but those on `t`; with growing pauses
        until `timeout` is over, which is for all of it together, then the last `Conflict` is raised. All other errors pass.
        """
        deadline = self.deadline_of(timeout)
        lost: Conflict | None = None
        line = Reservation(self._rng.randbytes(16))
        attempt = 1
        while True:
            try:
                async with AsyncOptimisticTransaction(self._execute, deadline, line) as transaction:
                    returned: T = await _backend.run_body(body, transaction)
                return returned
            except Conflict as conflict:
                lost = conflict
            except DeadlineExceeded:
                if lost is None or time.monotonic() < deadline:
                    raise
                raise lost from None
            # (The next attempt stands in line, which is pause enough, unless it loses again.)
            stands_in_line = attempt == 1 and line.keys and lost.retry_after is None
            pause = 0.0 if stands_in_line else _retry.backoff_after(lost, attempt, self._rng)
            if time.monotonic() + pause >= deadline:
                raise lost
            if pause:
                await _backend.sleep(pause)
            attempt += 1

    async def write_status(self, operation_id: str, *, timeout: float | None = None) -> types.WriteStatus:
        """What became of the eventual write whose result had this `operation_id`."""
        return types.write_status_from(
            await self._execute(requests.write_status_call(operation_id), timeout)
        )

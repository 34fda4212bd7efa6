"""Storages for limits, and thus for Flask-Limiter and slowapi. See docs/frameworks/limits.md.

Importing this module registers the schemes `kv://` and `async+kv://`, because limits has no entry points.
"""

from __future__ import annotations

import math
import struct
import time
from functools import partial
from itertools import accumulate
from typing import NamedTuple

from limits import storage
from limits.aio import storage as async_storage
from limits.storage.base import TimestampedSlidingWindow

from kvclient import (
    AsyncOptimisticTransaction,
    AsyncTxn,
    Client,
    Get,
    Increment,
    InvalidArgument,
    Key,
    KvError,
    OptimisticTransaction,
    Txn,
    TxnResult,
    Value,
)
from kvclient.contrib._combining import combine, combine_async
from kvclient.contrib._shared import (
    check_url,
    clamp_ttl,
    encode_name,
    shared_async_client,
    shared_client,
    undecodable,
)

_PREFIX = b"limits/"
_ENTRY = struct.Struct(">dq")
_ENTRIES_MAX = 1_000
"""The size to which the log of a moving window is bounded, because every hit rewrites it."""
_COMBINED_COST_MAX = 2**40
"""The sum of millions of such costs still fits into a counter's 64 bits."""


class KvnodeStorage(
    storage.Storage,
    storage.MovingWindowSupport,
    storage.SlidingWindowCounterSupport,
    TimestampedSlidingWindow,
):
    """A blocking storage for all three strategies of limits, which threads and forked processes may share.

    Args:
        uri: A `kv://` URL. If it is None or only "kv://", KVCLIENT_URL is used.
        wrap_exceptions: If True, a `KvError` is raised as `limits.errors.StorageError`.

    Raises:
        InvalidArgument: The URL is invalid.
    """

    STORAGE_SCHEME = ["kv"]  # noqa: RUF012

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._url = _url(uri)

    @property
    def _kv(self) -> Client:
        return shared_client(self._url)

    @property
    def base_exceptions(self) -> type[Exception]:
        return KvError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        kv = self._kv

        def add(amounts: list[int]) -> list[int]:
            result = kv.increment(_counter_key(key), sum(amounts), ttl=clamp_ttl(expiry))
            return _counts_after_each(amounts, result.value)

        cost = _cost(key, amount)
        return combine((kv, "fixed", key, expiry, _batch_of(cost)), cost, add)

    def get(self, key: str) -> int:
        return _count(self._kv.get(_counter_key(key)))

    def get_expiry(self, key: str) -> float:
        return _expires_at(self._kv.get(_counter_key(key)))

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if _cost(key, amount) <= 0:
            return True
        kv = self._kv
        stored = _log_key(key)

        def acquire(amounts: list[int], transaction: OptimisticTransaction) -> list[bool]:
            allowed, log = _log_with_hits(transaction.get(stored), limit, expiry, amounts)
            if any(allowed):
                transaction.put(stored, log, ttl=clamp_ttl(expiry))
            return allowed

        return combine(
            (kv, "moving", key, limit, expiry),
            amount,
            lambda amounts: kv.run_in_transaction(partial(acquire, amounts)),
        )

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return _moving_window(self._kv.get(_log_key(key)), expiry)

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        kv = self._kv

        def acquire(amounts: list[int]) -> list[bool]:
            window = _SlidingWindow.now(key, expiry)
            while True:
                previous, current = map(_count, kv.get_many(window.keys).values())
                allowed, total = _admit(amounts, window.capacity(limit, previous) - current)
                if not any(allowed):
                    return allowed
                if result := window.add(kv.txn(), total, limit, previous).commit():
                    return allowed
                window = window.for_retry(result)

        cost = _cost(key, amount)
        return combine((kv, "sliding", key, limit, expiry, _batch_of(cost)), cost, acquire)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        window = _SlidingWindow.now(key, expiry)
        return window.state(*self._kv.get_many(window.keys).values())

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._kv.delete_many(_SlidingWindow.now(key, expiry).keys)

    def clear(self, key: str) -> None:
        self._kv.delete_many([_counter_key(key), _log_key(key)])

    def reset(self) -> int:
        return int(self._kv.delete_prefix(_PREFIX))

    def check(self) -> bool:
        try:
            self._kv.get(_PREFIX)  # Unlike a ping, a read needs a majority.
        except KvError:
            return False
        return True


class AsyncKvnodeStorage(
    async_storage.Storage,
    async_storage.MovingWindowSupport,
    async_storage.SlidingWindowCounterSupport,
    TimestampedSlidingWindow,
):
    """The storage for `limits.aio`. It shares its counts with `KvnodeStorage`, and works on any event loop.

    Args:
        uri: An `async+kv://` URL. If it is None or only "async+kv://", KVCLIENT_URL is used.
        wrap_exceptions: If True, a `KvError` is raised as `limits.errors.StorageError`.

    Raises:
        InvalidArgument: The URL is invalid.
    """

    STORAGE_SCHEME = ["async+kv"]  # noqa: RUF012

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._url = _url(uri)

    @property
    def base_exceptions(self) -> type[Exception]:
        return KvError

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        kv = await shared_async_client(self._url)

        async def add(amounts: list[int]) -> list[int]:
            result = await kv.increment(_counter_key(key), sum(amounts), ttl=clamp_ttl(expiry))
            return _counts_after_each(amounts, result.value)

        cost = _cost(key, amount)
        return await combine_async((kv, "fixed", key, expiry, _batch_of(cost)), cost, add)

    async def get(self, key: str) -> int:
        kv = await shared_async_client(self._url)
        return _count(await kv.get(_counter_key(key)))

    async def get_expiry(self, key: str) -> float:
        kv = await shared_async_client(self._url)
        return _expires_at(await kv.get(_counter_key(key)))

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        kv = await shared_async_client(self._url)
        if _cost(key, amount) <= 0:
            return True
        stored = _log_key(key)

        async def acquire(amounts: list[int], transaction: AsyncOptimisticTransaction) -> list[bool]:
            allowed, log = _log_with_hits(await transaction.get(stored), limit, expiry, amounts)
            if any(allowed):
                transaction.put(stored, log, ttl=clamp_ttl(expiry))
            return allowed

        return await combine_async(
            (kv, "moving", key, limit, expiry),
            amount,
            lambda amounts: kv.run_in_transaction(partial(acquire, amounts)),
        )

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        kv = await shared_async_client(self._url)
        return _moving_window(await kv.get(_log_key(key)), expiry)

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        kv = await shared_async_client(self._url)

        async def acquire(amounts: list[int]) -> list[bool]:
            window = _SlidingWindow.now(key, expiry)
            while True:
                previous, current = map(_count, (await kv.get_many(window.keys)).values())
                allowed, total = _admit(amounts, window.capacity(limit, previous) - current)
                if not any(allowed):
                    return allowed
                if result := await window.add(kv.txn(), total, limit, previous).commit():
                    return allowed
                window = window.for_retry(result)

        cost = _cost(key, amount)
        return await combine_async((kv, "sliding", key, limit, expiry, _batch_of(cost)), cost, acquire)

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        kv = await shared_async_client(self._url)
        window = _SlidingWindow.now(key, expiry)
        return window.state(*(await kv.get_many(window.keys)).values())

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        kv = await shared_async_client(self._url)
        await kv.delete_many(_SlidingWindow.now(key, expiry).keys)

    async def clear(self, key: str) -> None:
        kv = await shared_async_client(self._url)
        await kv.delete_many([_counter_key(key), _log_key(key)])

    async def reset(self) -> int:
        kv = await shared_async_client(self._url)
        return int(await kv.delete_prefix(_PREFIX))

    async def check(self) -> bool:
        kv = await shared_async_client(self._url)
        try:
            await kv.get(_PREFIX)
        except KvError:
            return False
        return True


class _SlidingWindow(NamedTuple):
    """The two fixed windows of a limit that overlap the sliding window at one instant."""

    stem: bytes
    """The start of the counters' keys. It is a hash tag, so that their transactions need no locks."""
    number: int
    """The number of the current window since the epoch."""
    length_s: int
    remaining_s: float
    """The time until the current window ends, and until the previous one no longer counts."""

    @classmethod
    def now(cls, key: str, expiry: int) -> _SlidingWindow:
        number, elapsed_s = divmod(time.time(), expiry)
        return cls(_PREFIX + b"sliding/{%s}/" % encode_name(key), int(number), expiry, expiry - elapsed_s)

    def counter_key(self, offset: int) -> bytes:
        return self.stem + b"%d" % (self.number + offset)

    @property
    def keys(self) -> tuple[bytes, bytes]:
        return self.counter_key(-1), self.counter_key(0)

    def capacity(self, limit: int, previous: int) -> int:  # noqa: DOC101, DOC103, DOC201
        """Return the part of the limit that the previous window's count leaves to the current window."""
        return limit - math.floor(previous * self.remaining_s / self.length_s)

    def add[AnyTxn: (Txn, AsyncTxn)](self, txn: AnyTxn, amount: int, limit: int, previous: int) -> AnyTxn:  # noqa: DOC101, DOC103, DOC201
        """Fill a transaction that succeeds if it adds `amount` to the current window's count.

        Without the comparisons, a burst at the end of a window could use the whole limit in both windows.
        """
        following = self.counter_key(1)
        ttl = clamp_ttl(2 * self.length_s)  # A counter is still needed during the next window.
        txn.if_(Key(self.counter_key(-1)).number == previous, Key(following).absent())
        txn.then(Increment(self.counter_key(0), amount, max=self.capacity(limit, previous), ttl=ttl))
        return txn.else_(Get(following))

    def for_retry(self, failed: TxnResult) -> _SlidingWindow:  # noqa: DOC101, DOC103, DOC201
        """Return the window for the attempt after a failed `add`: the following one, if it has begun."""
        if failed.results[0] is None:
            return self
        return self._replace(number=self.number + 1, remaining_s=self.length_s)

    def state(self, previous: Value | None, current: Value | None) -> tuple[int, float, int, float]:
        previous_ttl = self.remaining_s if previous else 0.0
        return _count(previous), previous_ttl, _count(current), self.remaining_s + self.length_s


class _Entry(NamedTuple):
    """An entry of a moving window's log."""

    at: float
    """The Unix time of the hit."""
    amount: int


def _url(uri: str | None) -> str:
    url = (uri or "").removeprefix("async+")
    check_url(url)
    return url


def _cost(key: str, amount: int) -> int:
    if not isinstance(amount, int):
        raise InvalidArgument(f"the cost of a hit of the limit {key!r} is {amount!r}; pass an integer")
    return int(amount)  # The SDK rejects a bool.


def _batch_of(cost: int) -> object:
    """Return a part of the key for `combine` that keeps a huge cost from failing the hits of others."""
    return None if abs(cost) <= _COMBINED_COST_MAX else object()


# Each strategy has its own keys, because limits gives all strategies the same name for a limit.
def _counter_key(key: str) -> bytes:
    return _PREFIX + b"fixed/" + encode_name(key)


def _log_key(key: str) -> bytes:
    return _PREFIX + b"moving/" + encode_name(key)


def _count(found: Value | None) -> int:
    if found is None:
        return 0
    try:
        return int(found.value)
    except ValueError as error:
        raise undecodable(found.key, "the counter of a rate limit", error) from error


def _counts_after_each(amounts: list[int], final: int) -> list[int]:
    """Return the values that a counter would have had if the amounts had been added one at a time."""
    return list(accumulate(amounts, initial=final - sum(amounts)))[1:]


def _admit(amounts: list[int], free: int) -> tuple[list[bool], int]:
    """Return whether each hit, in order, fits into what is `free`, and the sum of those that do."""
    allowed = []
    total = 0
    for amount in amounts:
        allowed.append(total + amount <= free)
        if allowed[-1]:
            total += amount
    return allowed, total


def _expires_at(found: Value | None) -> float:
    remaining_s = found.ttl_remaining if found else None
    return time.time() + (remaining_s or 0.0)


def _entries_after(found: Value | None, start: float) -> list[_Entry]:
    if found is None:
        return []
    try:
        return [_Entry(at, amount) for at, amount in _ENTRY.iter_unpack(found.value) if at > start]
    except struct.error as error:
        raise undecodable(found.key, "the log of a moving window", error) from error


def _moving_window(found: Value | None, expiry: int) -> tuple[float, int]:
    """Return the time of the oldest hit that still counts, and the sum of all such hits."""
    now = time.time()
    entries = _entries_after(found, now - expiry)
    return min((entry.at for entry in entries), default=now), sum(entry.amount for entry in entries)


def _log_with_hits(
    found: Value | None, limit: int, expiry: int, amounts: list[int]
) -> tuple[list[bool], bytes]:
    """Return whether the limit allows each hit, and the log to store if it allows any."""
    now = time.time()
    entries = _entries_after(found, now - expiry)
    allowed, amount = _admit(amounts, limit - sum(entry.amount for entry in entries))
    if not amount:
        return allowed, b""
    slot_s = expiry / _ENTRIES_MAX
    if limit > _ENTRIES_MAX and entries and now // slot_s <= entries[-1].at // slot_s:
        # The merged entry has the later time, so that no hit stops counting early.
        entries[-1] = _Entry(max(now, entries[-1].at), entries[-1].amount + amount)
    else:
        entries.append(_Entry(now, amount))
    return allowed, b"".join(_ENTRY.pack(*entry) for entry in entries)

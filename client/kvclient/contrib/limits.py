"""Storages for limits, and thus for Flask-Limiter and slowapi. See docs/frameworks/limits.md.

Importing this module registers the schemes `kv://` and `async+kv://`, because limits has no entry points.
"""

from __future__ import annotations

import math
import struct
import time
from typing import NamedTuple, cast

from limits import storage
from limits.aio import storage as async_storage
from limits.storage.base import TimestampedSlidingWindow

from kvclient import (
    AsyncOptimisticTransaction,
    Client,
    InvalidArgument,
    KvError,
    OptimisticTransaction,
    Value,
)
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
        amount = _cost(key, amount)
        return cast(int, self._kv.increment(_counter_key(key), amount, ttl=clamp_ttl(expiry)).value)

    def get(self, key: str) -> int:
        return _count(self._kv.get(_counter_key(key)))

    def get_expiry(self, key: str) -> float:
        return _expires_at(self._kv.get(_counter_key(key)))

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if _cost(key, amount) <= 0:
            return True
        stored = _log_key(key)

        def acquire(transaction: OptimisticTransaction) -> bool:
            log = _log_with_hit(transaction.get(stored), limit, expiry, amount)
            if log is not None:
                transaction.put(stored, log, ttl=clamp_ttl(expiry))
            return log is not None

        return self._kv.run_in_transaction(acquire)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return _moving_window(self._kv.get(_log_key(key)), expiry)

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        amount = _cost(key, amount)
        window = _SlidingWindow.now(key, expiry)
        allowed = limit - window.weighted(self._kv.get(window.previous_key))
        return bool(self._kv.increment(window.current_key, amount, max=allowed, ttl=window.counter_ttl))

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        window = _SlidingWindow.now(key, expiry)
        return window.state(*self._kv.get_many(window.keys).values())

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._kv.delete_many(_SlidingWindow.now(key, expiry).keys)

    def clear(self, key: str) -> None:
        self._kv.delete_many([_counter_key(key), _log_key(key)])

    def reset(self) -> int:
        return self._kv.delete_prefix(_PREFIX)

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
        amount = _cost(key, amount)
        return cast(int, (await kv.increment(_counter_key(key), amount, ttl=clamp_ttl(expiry))).value)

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

        async def acquire(transaction: AsyncOptimisticTransaction) -> bool:
            log = _log_with_hit(await transaction.get(stored), limit, expiry, amount)
            if log is not None:
                transaction.put(stored, log, ttl=clamp_ttl(expiry))
            return log is not None

        return await kv.run_in_transaction(acquire)

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        kv = await shared_async_client(self._url)
        return _moving_window(await kv.get(_log_key(key)), expiry)

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        kv = await shared_async_client(self._url)
        amount = _cost(key, amount)
        window = _SlidingWindow.now(key, expiry)
        allowed = limit - window.weighted(await kv.get(window.previous_key))
        return bool(await kv.increment(window.current_key, amount, max=allowed, ttl=window.counter_ttl))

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
        return await kv.delete_prefix(_PREFIX)

    async def check(self) -> bool:
        kv = await shared_async_client(self._url)
        try:
            await kv.get(_PREFIX)
        except KvError:
            return False
        return True


class _SlidingWindow(NamedTuple):
    """The two fixed windows of a limit that overlap the sliding window at one instant."""

    previous_key: bytes
    current_key: bytes
    length_s: int
    remaining_s: float
    """The time until the current window ends, and until the previous one no longer counts."""

    @classmethod
    def now(cls, key: str, expiry: int) -> _SlidingWindow:
        number, elapsed_s = divmod(time.time(), expiry)
        stem = _PREFIX + b"sliding/" + encode_name(key)
        return cls(stem + b"/%d" % (number - 1), stem + b"/%d" % number, expiry, expiry - elapsed_s)

    @property
    def keys(self) -> tuple[bytes, bytes]:
        return self.previous_key, self.current_key

    @property
    def counter_ttl(self) -> float:
        return clamp_ttl(2 * self.length_s)  # A counter is still needed during the next window.

    def weighted(self, previous: Value | None) -> int:
        return math.floor(_count(previous) * self.remaining_s / self.length_s)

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


def _log_with_hit(found: Value | None, limit: int, expiry: int, amount: int) -> bytes | None:
    """Return the log with a new hit and without expired ones, or None if the hit would exceed the limit."""
    now = time.time()
    entries = _entries_after(found, now - expiry)
    if sum(entry.amount for entry in entries) + amount > limit:
        return None
    slot_s = expiry / _ENTRIES_MAX
    if limit > _ENTRIES_MAX and entries and now // slot_s <= entries[-1].at // slot_s:
        # The merged entry has the later time, so that no hit stops counting early.
        entries[-1] = _Entry(max(now, entries[-1].at), entries[-1].amount + amount)
    else:
        entries.append(_Entry(now, amount))
    return b"".join(_ENTRY.pack(*entry) for entry in entries)

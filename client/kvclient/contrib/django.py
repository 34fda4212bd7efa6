"""A cache backend and a session engine for Django. See docs/frameworks/django.md."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import wraps
from typing import Any, TypeVar, cast
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends.cache import SessionStore as CacheSessionStore
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured, SynchronousOnlyOperation

from kvclient import (
    AsyncOptimisticTransaction,
    Client,
    CompareFailed,
    Increment,
    IncrementResult,
    Key,
    NotANumber,
    OptimisticTransaction,
    TxnResult,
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

AsyncMethod = TypeVar("AsyncMethod", bound=Callable[..., Awaitable[Any]])


def _native_on_main_thread(method: AsyncMethod) -> AsyncMethod:
    """Make an async method call its blocking counterpart unless the event loop is on the main thread.

    An ASGI server runs one long-lived loop on the main thread. Under WSGI, Django runs each async view on a
    new loop in another thread, where an asyncio client would have to connect again for every request.
    """
    blocking_name = method.__name__.removeprefix("a")

    @wraps(method)
    async def dispatch(self: KvnodeCache, *args: Any, **kwargs: Any) -> Any:
        if threading.current_thread() is threading.main_thread():
            return await method(self, *args, **kwargs)
        return await sync_to_async(getattr(self, blocking_name))(*args, **kwargs)

    return cast(AsyncMethod, dispatch)


class KvnodeCache(BaseCache):
    """A Django cache in a kvnode cluster. Its methods are those of Django's cache API.

    All operations are linearizable, and raise a `KvError` if they fail. `close`, which Django calls after
    every request, does nothing, because all instances in a process share their connections.

    Args:
        location: The setting LOCATION, which is a `kv://` URL. "" and "kv://" mean KVCLIENT_URL.
        params: The other settings of the cache, such as TIMEOUT and KEY_PREFIX.

    Raises:
        ImproperlyConfigured: LOCATION is not a string.
        InvalidArgument: The URL is invalid.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        if not isinstance(location, str):
            raise ImproperlyConfigured(
                f"the LOCATION of a kvnode cache is a {type(location).__name__}; "
                'list all nodes in one string, such as "kv://host1:7401,host2:7401"'
            )
        check_url(location)
        self._url = location
        # KEY_FUNCTION may put KEY_PREFIX anywhere, so `clear` needs a prefix of its own. Quoting keeps the
        # caches "a" and "a/b" apart.
        self._prefix = f"django/{quote(self.key_prefix, safe='')}/".encode()

    @property
    def _kv(self) -> Client:
        return shared_client(self._url)

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        if timeout is None:
            return None
        return clamp_ttl(timeout) if timeout > 0 else 0

    def _key(self, key: Any, version: int | None) -> bytes:
        return self._prefix + encode_name(self.make_and_validate_key(key, version))

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        found = self._kv.get(self._key(key, version))
        return default if found is None else _loads(found)

    @_native_on_main_thread
    async def aget(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        kv = await shared_async_client(self._url)
        found = await kv.get(self._key(key, version))
        return default if found is None else _loads(found)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        return _loads_many(names, self._kv.get_many(names))

    @_native_on_main_thread
    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        kv = await shared_async_client(self._url)
        names = {self._key(key, version): key for key in keys}
        return _loads_many(names, await kv.get_many(names))

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._kv.exists(self._key(key, version))

    @_native_on_main_thread
    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        kv = await shared_async_client(self._url)
        return await kv.exists(self._key(key, version))

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        stored = self._key(key, version)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            self._kv.delete(stored)
        else:
            self._kv.put(stored, _dumps(value), ttl=ttl)

    @_native_on_main_thread
    async def aset(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        kv = await shared_async_client(self._url)
        stored = self._key(key, version)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            await kv.delete(stored)
        else:
            await kv.put(stored, await _adumps(value), ttl=ttl)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            self.delete_many(data, version)
        else:
            items = {self._key(key, version): _dumps(value) for key, value in data.items()}
            self._kv.put_many(items, ttl=ttl)
        return []

    @_native_on_main_thread
    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        kv = await shared_async_client(self._url)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            await self.adelete_many(data, version)
        else:
            items = {self._key(key, version): await _adumps(value) for key, value in data.items()}
            await kv.put_many(items, ttl=ttl)
        return []

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        stored = self._key(key, version)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return not self._kv.exists(stored)
        try:
            self._kv.put(stored, _dumps(value), ttl=ttl, if_revision=0)
        except CompareFailed:
            return False
        return True

    @_native_on_main_thread
    async def aadd(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        kv = await shared_async_client(self._url)
        stored = self._key(key, version)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return not await kv.exists(stored)
        try:
            await kv.put(stored, await _adumps(value), ttl=ttl, if_revision=0)
        except CompareFailed:
            return False
        return True

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        stored = self._key(key, version)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return bool(self._kv.delete(stored))
        # Django's touch may shorten a timeout, which the SDK's touch never does.
        return self._kv.persist(stored) if ttl is None else self._kv.expire(stored, ttl)

    @_native_on_main_thread
    async def atouch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        kv = await shared_async_client(self._url)
        stored = self._key(key, version)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return bool(await kv.delete(stored))
        return await (kv.persist(stored) if ttl is None else kv.expire(stored, ttl))

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        stored = self._key(key, version)
        if _is_counter(delta):
            try:
                result = self._kv.txn().if_(Key(stored).exists()).then(Increment(stored, delta)).commit()
                if result:
                    return _sum_of(result)
            except NotANumber:
                pass

        # The key is missing, or the servers cannot compute the sum because it is not a 64-bit integer.
        def add(transaction: OptimisticTransaction) -> Any:
            total = _add(key, transaction.get(stored), delta)
            transaction.put(stored, _dumps(total))
            return total

        return self._kv.run_in_transaction(add)

    # The inherited method is a get and a set up to Django 6.0, which loses counts and resets the timeout.
    @_native_on_main_thread
    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        kv = await shared_async_client(self._url)
        stored = self._key(key, version)
        if _is_counter(delta):
            try:
                result = await kv.txn().if_(Key(stored).exists()).then(Increment(stored, delta)).commit()
                if result:
                    return _sum_of(result)
            except NotANumber:
                pass

        async def add(transaction: AsyncOptimisticTransaction) -> Any:
            total = _add(key, await transaction.get(stored), delta)
            transaction.put(stored, _dumps(total))
            return total

        return await kv.run_in_transaction(add)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return bool(self._kv.delete(self._key(key, version)))

    @_native_on_main_thread
    async def adelete(self, key: Any, version: int | None = None) -> bool:
        kv = await shared_async_client(self._url)
        return bool(await kv.delete(self._key(key, version)))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._kv.delete_many([self._key(key, version) for key in keys])

    @_native_on_main_thread
    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        kv = await shared_async_client(self._url)
        await kv.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        self._kv.delete_prefix(self._prefix)

    @_native_on_main_thread
    async def aclear(self) -> None:
        kv = await shared_async_client(self._url)
        await kv.delete_prefix(self._prefix)


class SessionStore(CacheSessionStore):
    """A session in the cache SESSION_CACHE_ALIAS. Loading it raises a `KvError` if the cache does.

    Django's cache engine treats any error as a missing session. Its middleware then deletes the cookie, so
    that an outage logs users out although their sessions are intact.
    """

    def load(self) -> Any:
        return self._loaded(self._cache.get(self.cache_key))

    async def aload(self) -> Any:
        return self._loaded(await self._cache.aget(await self.acache_key()))

    def _loaded(self, data: Any) -> Any:
        if data is not None:
            return data
        self._session_key = None  # Adopting an unknown key from a cookie would allow session fixation.
        return {}


def _is_counter(value: Any) -> bool:
    """Return True for a value that the servers can increment. A bool or an IntEnum must keep its type."""
    return type(value) is int and -(1 << 63) <= value < 1 << 63


def _dumps(value: Any) -> bytes:
    return b"%d" % value if _is_counter(value) else pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


async def _adumps(value: Any) -> bytes:
    try:
        return _dumps(value)
    except SynchronousOnlyOperation:  # Pickling a QuerySet runs its query, which Django forbids on a loop.
        data: bytes = await sync_to_async(_dumps)(value)
        return data


def _loads(found: Value) -> Any:
    data = found.value
    try:
        return pickle.loads(data) if data.startswith(pickle.PROTO) else int(data)
    except Exception as error:  # Unpickling can raise anything.
        raise undecodable(found.key, "an integer or a pickle", error) from error


def _loads_many(names: Mapping[Any, Any], found: Mapping[Any, Value | None]) -> dict[Any, Any]:
    return {names[stored]: _loads(value) for stored, value in found.items() if value is not None}


def _sum_of(result: TxnResult) -> int | None:
    return cast(IncrementResult, result.results[0]).value


def _add(key: Any, found: Value | None, delta: Any) -> Any:
    if found is None:
        raise ValueError(f"Key '{key}' not found. Create it with add() before incrementing it.")
    return _loads(found) + delta

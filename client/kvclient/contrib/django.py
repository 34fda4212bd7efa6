"""A cache backend and a session engine for Django. See docs/frameworks/django.md."""

from __future__ import annotations

import logging
import pickle
import threading
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any, Concatenate
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends.base import UpdateError
from django.contrib.sessions.backends.cache import SessionStore as CacheSessionStore
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured, SynchronousOnlyOperation
from django.db import InterfaceError, OperationalError

import kvclient
from kvclient import Delete, Get, Increment, Key, KvError, Put
from kvclient.contrib._large_values import AnyClient, LargeValues, Steps, run, run_async, scan
from kvclient.contrib._shared import (
    OUTAGE_ERRORS,
    check_url,
    clamp_ttl,
    encode_name,
    shared_async_client,
    shared_client,
)

_UNDECODABLE = "The cache cannot decode the value of the key"

_MISSING = object()
_MOVE_ATTEMPTS = 3
_SUCCESSOR_TTL_S = 300
"""The seconds for which a running request can learn that another one has changed its session's key."""
_OUTAGE_DELETE_TIMEOUT_S = 1
"""The timeout of the delete that follows a write which could not reach the cluster."""

_logger = logging.getLogger("django.contrib.sessions")


def _methods[**P, T](
    steps: Callable[Concatenate[KvnodeCache, AnyClient, P], Steps[T]],
) -> tuple[
    Callable[Concatenate[KvnodeCache, P], T], Callable[Concatenate[KvnodeCache, P], Coroutine[Any, Any, T]]
]:
    """Return the blocking method `NAME` and the async method `aNAME` that run the steps `_NAME`.

    An ASGI server runs one long-lived loop on the main thread. Under WSGI, Django runs each async view on a
    new loop in another thread, where an asyncio client would have to connect again for every request. The
    async method therefore calls the blocking one there.
    """
    name = steps.__name__.removeprefix("_")

    def blocking(self: KvnodeCache, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(steps(self, shared_client(self._url), *args, **kwargs))

    async def asynchronous(self: KvnodeCache, /, *args: P.args, **kwargs: P.kwargs) -> T:
        if threading.current_thread() is threading.main_thread():
            return await run_async(steps(self, await shared_async_client(self._url), *args, **kwargs))
        result: T = await sync_to_async(getattr(self, name))(*args, **kwargs)
        return result

    blocking.__name__ = name
    asynchronous.__name__ = f"a{name}"
    return blocking, asynchronous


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
        self._internal_prefix = self._prefix + b"\xfe"  # No encoded name starts with this byte.
        self._successors = self._internal_prefix + b"successors/"

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        if timeout is None:
            return None
        return clamp_ttl(timeout) if timeout > 0 else 0

    def _key(self, key: Any, version: int | None) -> bytes:
        return self._prefix + encode_name(self.make_and_validate_key(key, version))

    def _values(self, kv: AnyClient) -> LargeValues:
        return LargeValues(kv, self._internal_prefix, is_cache=True)

    def _get(self, kv: AnyClient, key: Any, default: Any = None, version: int | None = None) -> Steps[Any]:
        return (yield from _load(self._values(kv), (yield kv.get(self._key(key, version))), default))

    def _get_many(
        self, kv: AnyClient, keys: Iterable[Any], version: int | None = None
    ) -> Steps[dict[Any, Any]]:
        names = {self._key(key, version): key for key in keys}
        entries = {}
        for stored, found in (yield kv.get_many(names)).items():
            if (value := (yield from _load(self._values(kv), found, _MISSING))) is not _MISSING:
                entries[names[stored]] = value
        return entries

    def _has_key(self, kv: AnyClient, key: Any, version: int | None = None) -> Steps[bool]:
        return (yield from self._values(kv).exists(self._key(key, version)))

    def _set(
        self, kv: AnyClient, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Steps[None]:
        stored = self._key(key, version)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            yield from self._values(kv).delete(stored)
            return
        try:
            yield from self._values(kv).put(stored, (yield from _call(kv, _dumps, value)), ttl)
        except Exception as error:
            yield from self._delete_stale(kv, [stored], error)
            raise

    def _set_many(
        self,
        kv: AnyClient,
        data: Mapping[Any, Any],
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> Steps[list[Any]]:
        items = {self._key(key, version): value for key, value in data.items()}
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            yield from self._values(kv).delete_many(items)
            return []
        try:
            for stored, value in items.items():
                items[stored] = yield from _call(kv, _dumps, value)
            yield from self._values(kv).put_many(items, ttl)
        except Exception as error:
            yield from self._delete_stale(kv, items, error)
            raise
        return []

    def _delete_stale(self, kv: AnyClient, keys: Collection[bytes], error: Exception) -> Steps[None]:
        """Delete the entries of a failed set. Callers such as `cached_db` ignore the error and read on."""
        timeout = _OUTAGE_DELETE_TIMEOUT_S if isinstance(error, OUTAGE_ERRORS) else None
        try:
            yield from self._values(kv).delete_many(keys, timeout)
        except KvError as failure:
            error.add_note(
                f"The old value may remain in the cache, because deleting it failed too: {failure}"
            )

    def _add(
        self, kv: AnyClient, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Steps[bool]:
        stored = self._key(key, version)
        values = self._values(kv)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return not (yield from values.exists(stored))
        data = yield from _call(kv, _dumps, value)
        while not (yield from values.replace(stored, None, data, ttl)):
            if (yield from values.exists(stored)):  # This deletes an entry that has lost a chunk.
                return False
        return True

    def _touch(
        self, kv: AnyClient, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Steps[bool]:
        stored = self._key(key, version)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return (yield from self._values(kv).delete(stored))
        return (yield from self._values(kv).expire(stored, ttl))

    def _incr(self, kv: AnyClient, key: Any, delta: Any = 1, version: int | None = None) -> Steps[Any]:
        stored = self._key(key, version)
        if _is_counter(delta):
            with suppress(kvclient.NotANumber):
                result = yield kv.txn().if_(Key(stored).exists()).then(Increment(stored, delta)).commit()
                if result:
                    return result.results[0].value

        # The key is missing, or the servers cannot compute the sum because it is not a 64-bit integer.
        def add(transaction: Any) -> Steps[Any]:
            found = yield transaction.get(stored)
            if (value := (yield from _load(self._values(kv), found, _MISSING))) is _MISSING:
                raise ValueError(f"Key '{key}' not found. Create it with add() before incrementing it.")
            total = value + delta
            transaction.put(stored, _dumps(total))
            return total

        runner: Callable[[Steps[Any]], Any] = run_async if isinstance(kv, kvclient.AsyncClient) else run
        return (yield kv.run_in_transaction(lambda transaction: runner(add(transaction))))

    def _incr_version(
        self, kv: AnyClient, key: Any, delta: int = 1, version: int | None = None
    ) -> Steps[int]:
        old: int = self.version if version is None else version
        if not (yield from _move(self._values(kv), self._key(key, old), self._key(key, old + delta))):
            raise ValueError(f"Key '{key}' not found in version {old}, so its version cannot change.")
        return old + delta

    def _delete(self, kv: AnyClient, key: Any, version: int | None = None) -> Steps[bool]:
        return (yield from self._values(kv).delete(self._key(key, version)))

    def _delete_many(self, kv: AnyClient, keys: Iterable[Any], version: int | None = None) -> Steps[None]:
        yield from self._values(kv).delete_many([self._key(key, version) for key in keys])

    def _clear(self, kv: AnyClient) -> Steps[None]:
        # The entries are deleted by their first byte, which spares the chunks of concurrent writes.
        yield kv.delete(self._prefix)  # KEY_FUNCTION may return an empty name.
        start = self._prefix + b"\0"
        while found := (yield from scan(kv, 1, prefix=self._prefix, start=start, keys_only=True)):
            first = found[0].key[len(self._prefix)]
            prefix = self._prefix + bytes([first])
            yield kv.delete_prefix(self._successors if prefix == self._internal_prefix else prefix)
            if first == 0xFF:
                break
            start = self._prefix + bytes([first + 1])
        yield from self._values(kv).release_all()

    def _set_existing(self, kv: AnyClient, key: str, value: Any, timeout: float) -> Steps[bool]:
        """Write an entry and return True, unless it does not exist. After an error, the old value stays."""
        stored = self._key(key, None)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return (yield from self._values(kv).delete(stored))
        return (yield from self._values(kv).put_existing(stored, (yield from _call(kv, _dumps, value)), ttl))

    # The successors of an entry form a chain. A link is added only while the last entry exists, and a logout
    # deletes each entry before it reads its link. So a logout either finds a new successor or prevents it.
    def _record_successor(self, kv: AnyClient, old_key: str, new_key: str) -> Steps[bool]:
        """Append an entry to the successors of another. Return False if the last of them is deleted."""
        entry = self._key(old_key, None)
        while True:
            link = self._link(entry)
            txn = kv.txn().if_(Key(entry).exists(), Key(link).absent())
            txn.then(Put(link, self._key(new_key, None), ttl=_SUCCESSOR_TTL_S)).else_(Get(link))
            if result := (yield txn.commit()):
                return True
            if result.results[0] is None:
                return False
            entry = result.results[0].value

    def _delete_successors(self, kv: AnyClient, key: str) -> Steps[None]:
        """Delete the successors of an entry that was just deleted."""
        entry = self._key(key, None)
        while (link := (yield kv.get(self._link(entry)))) is not None:
            entry = link.value
            yield from self._values(kv).delete(entry)

    def _link(self, entry: bytes) -> bytes:
        return self._successors + entry.removeprefix(self._prefix)

    # The inherited `get_or_set`, `decr` and `decr_version` write only through these methods.
    get, aget = _methods(_get)
    get_many, aget_many = _methods(_get_many)
    has_key, ahas_key = _methods(_has_key)
    set, aset = _methods(_set)
    set_many, aset_many = _methods(_set_many)
    add, aadd = _methods(_add)
    touch, atouch = _methods(_touch)
    incr, aincr = _methods(_incr)
    incr_version, aincr_version = _methods(_incr_version)
    delete, adelete = _methods(_delete)
    delete_many, adelete_many = _methods(_delete_many)
    clear, aclear = _methods(_clear)
    # Only the session engine needs these.
    set_existing, aset_existing = _methods(_set_existing)
    record_successor, _ = _methods(_record_successor)
    delete_successors, adelete_successors = _methods(_delete_successors)


class SessionStore(CacheSessionStore):
    """A session in the cache SESSION_CACHE_ALIAS. Loading it raises a `KvError` if the cluster fails.

    Django's cache engine treats any error as a missing session. Its middleware then deletes the cookie, so
    that an outage logs users out although their sessions are intact. Its `save` and `cycle_key` also restore
    a session that a concurrent logout has deleted. This class prevents that if the cache is a `KvnodeCache`.
    """

    _session_key: str | None
    _is_key_verified = False
    """False while the key is only a cookie's claim. A replaced key must give no access to its successors."""

    def load(self) -> Any:
        data = None
        with _ignoring_undecodable():
            data = self._cache.get(self.cache_key)
        return self._loaded(data)

    async def aload(self) -> Any:
        data = None
        with _ignoring_undecodable():
            data = await self._cache.aget(await self.acache_key())
        return self._loaded(data)

    def _loaded(self, data: Any) -> Any:
        self._is_key_verified = True
        if data is not None:
            return data
        self._session_key = None  # Adopting an unknown key from a cookie would allow session fixation.
        return {}

    def save(self, must_create: bool = False) -> None:
        if must_create or self.session_key is None or not isinstance(self._cache, KvnodeCache):
            super().save(must_create)
            self._is_key_verified = True
            return
        data = self._get_session()  # This resets the key if the session does not exist.
        if not (self.session_key and self._cache.set_existing(self.cache_key, data, self.get_expiry_age())):
            raise UpdateError

    async def asave(self, must_create: bool = False) -> None:
        if must_create or self.session_key is None or not isinstance(self._cache, KvnodeCache):
            await super().asave(must_create)
            self._is_key_verified = True
            return
        data = await self._aget_session()
        age = await self.aget_expiry_age()
        if not (self.session_key and await self._cache.aset_existing(await self.acache_key(), data, age)):
            raise UpdateError

    # `flush` and `aflush` call these methods.
    def delete(self, session_key: str | None = None) -> None:
        super().delete(session_key)
        if session_key in (None, self.session_key) and (entry := self._verified_entry()):
            self._cache.delete_successors(entry)

    async def adelete(self, session_key: str | None = None) -> None:
        await super().adelete(session_key)
        if session_key in (None, self.session_key) and (entry := self._verified_entry()):
            await self._cache.adelete_successors(entry)

    def _verified_entry(self) -> str | None:
        """Return the session's key in a `KvnodeCache`, if this object has loaded or created the session."""
        if self._is_key_verified and self.session_key and isinstance(self._cache, KvnodeCache):
            return f"{self.cache_key_prefix}{self.session_key}"
        return None

    # A missing old key does not prove a logout. If a user submits a login form twice, both requests change
    # the key, and the second one must keep the data too.
    def cycle_key(self) -> None:
        self._get_session()
        old_key = self.session_key
        old_entry = self._verified_entry()
        self.create()
        if old_key is None:
            return
        if old_entry and not self._cache.record_successor(old_entry, self.cache_key):
            self.clear()
            self.save()
        self.delete(old_key)

    async def acycle_key(self) -> None:
        await sync_to_async(self.cycle_key)()


@contextmanager
def _ignoring_undecodable() -> Iterator[None]:
    """Log and suppress the error for a session that cannot be unpickled."""
    try:
        yield
    except Exception as error:
        if not any(note.startswith(_UNDECODABLE) for note in getattr(error, "__notes__", ())):
            raise
        # The error's note contains the session key, which is a secret.
        _logger.warning("A session cannot be unpickled, so its user gets a new one: %r", error)


def _move(values: LargeValues, source: bytes, target: bytes) -> Steps[bool]:
    """Give an entry another key and keep its TTL. Return False if the entry does not exist."""
    if source == target:
        return (yield from values.exists(source))
    for attempt in count():
        # A busy counter could fail the comparison for ever, so it is deleted first. A large value never is,
        # because any client may collect its chunks from then on.
        if attempt >= _MOVE_ATTEMPTS and (popped := (yield from values.pop_small(source))) is not None:
            yield from values.put(target, popped.value, _remaining_ttl(popped))
            break
        found = yield values.kv.get(source)
        if (data := (yield from values.read(found))) is None:
            return False
        is_unchanged = Key(source).revision == found.revision
        if (yield from values.put_if(target, data, _remaining_ttl(found), [is_unchanged], [Delete(source)])):
            break
    yield from values.release([source])
    return True


def _remaining_ttl(found: kvclient.Value) -> float | None:
    return None if found.ttl_remaining is None else clamp_ttl(found.ttl_remaining)


def _is_counter(value: Any) -> bool:
    """Return True for a value that the servers can increment. A bool or an IntEnum must keep its type."""
    return type(value) is int and -(1 << 63) <= value < 1 << 63


def _call[T](kv: AnyClient, function: Callable[..., T], *arguments: Any) -> Steps[T]:
    """Pickle or unpickle. That runs a query for a QuerySet, for example, which Django forbids on a loop."""
    try:
        return function(*arguments)
    except SynchronousOnlyOperation:
        if not isinstance(kv, kvclient.AsyncClient):
            raise
    result: T = yield sync_to_async(function)(*arguments)
    return result


def _dumps(value: Any) -> bytes:
    return b"%d" % value if _is_counter(value) else pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _loads(key: bytes, data: bytes) -> Any:
    try:
        if data.startswith(pickle.PROTO):
            return pickle.loads(data)
        with suppress(ValueError):  # Callers of `incr` would take a ValueError for a missing key.
            return int(data)
        raise pickle.UnpicklingError("the value is neither an integer nor a pickle")
    except SynchronousOnlyOperation, InterfaceError, OperationalError, KvError, MemoryError:
        raise  # The value may be intact, so a session must not be replaced.
    except Exception as error:  # Unpickling can raise anything.
        # Libraries catch the original class, which Django's own backends raise too.
        error.add_note(
            f"{_UNDECODABLE} {key!r}; delete the key, and if another program wrote it, give each program its "
            "own namespace."
        )
        raise


def _load(values: LargeValues, found: kvclient.Value | None, default: Any) -> Steps[Any]:
    """Return the object in a key that was just read, or `default` if the key does not exist."""
    if found is None or (data := (yield from values.read(found))) is None:
        return default
    return (yield from _call(values.kv, _loads, found.key, data))

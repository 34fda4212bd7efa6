"""The key-value operations that clients and sessions share."""

from __future__ import annotations

import copy
import inspect
import os
import time
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from typing import Any, ClassVar, overload

from kvclient import _decoding as decoding
from kvclient import _hints, _retry, types
from kvclient import _requests as requests
from kvclient._async import bulk
from kvclient._async.batch import AsyncBatch
from kvclient._async.context import ClientContext
from kvclient._async.put_leases import lease_id
from kvclient._async.transaction import AsyncOptimisticTransaction
from kvclient._async.txn import AsyncTxn
from kvclient._backend import async_ as _backend
from kvclient._lease_requests import LeaseHandle, expiring, required_ttl_ms
from kvclient._namespace import ROOT, Namespace
from kvclient._requests import Call, consistency_of, invalid, quoted, read_consistency
from kvclient._reservation import Reservation
from kvclient._typed_reads import TypedDocument
from kvclient.errors import Conflict, DeadlineExceeded, KvError, SessionInvalid
from kvclient.types import (
    Consistency,
    ConsistencyLike,
    Duration,
    KeyValue,
    RangePage,
    StrongConsistency,
    StrOrBytes,
    UnknownCount,
    WriteConsistency,
)

PAGE_ITEMS = 500
"""The number of keys that `range` fetches per page."""
PLAUSIBLE_TIMEOUT_S_MAX = 120
"""No failover takes this long, so a longer timeout of a put was probably meant as a TTL."""


def _warn_if_meant_as_ttl(timeout_s: float) -> None:
    if timeout_s > PLAUSIBLE_TIMEOUT_S_MAX:
        warnings.warn(
            f"timeout={timeout_s:g} limits how long put waits, and does not make the key expire. Pass "
            f"ttl={timeout_s:g} for that. If you do mean the wait, pass keep_ttl=True or False.",
            RuntimeWarning,
            skip_file_prefixes=(os.path.dirname(_hints.__file__) + os.sep,),
        )


@_hints.explains_mistakes(_hints.CLIENT)
class AsyncOperations:
    """Reads and writes keys. Every operation can raise a `KvError`."""

    _default_read: ClassVar[Consistency] = Consistency.STRONG

    def __init__(self, context: ClientContext, namespace: Namespace = ROOT) -> None:  # noqa: DOC101, DOC103
        self._context = context
        self._namespace = namespace

    @property
    def prefix(self) -> bytes:
        """The prefix that the namespace adds to each key. It is empty without a namespace."""
        return self._namespace.prefix

    def _execute(self, call: Call, timeout: Duration | None) -> Awaitable[Any]:
        until = self._context.until(timeout)
        return self._context.executor.execute(call, until)

    def _execute_many(self, calls: list[Call], timeout: Duration | None) -> Awaitable[list[Any | KvError]]:
        return self._context.execute_many(calls, timeout)

    @overload
    async def get(
        self,
        key: StrOrBytes,
        *,
        default: None = None,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> types.Value | None: ...

    @overload
    async def get(
        self,
        key: StrOrBytes,
        *,
        default: StrOrBytes,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> types.Value: ...

    async def get(
        self,
        key: StrOrBytes,
        *,
        default: StrOrBytes | None = None,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> types.Value | None:
        """Read a key.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            default: The value of a key that does not exist. The result is then a `Value` at revision 0.
            consistency: "strong", "eventual", "bounded" or, in a session, "session". Defaults to "strong", or
                to "session" in a session.
            max_staleness: Seconds by which the serving replica may lag. It implies "bounded" consistency.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            A `Value` with the key's value and revision, or None if the key does not exist.

        Raises:
            Unavailable: No replica could serve the read in time.
            DeadlineExceeded: The timeout expired.

        Example:
            if (greeting := await kv.get("greeting")) is not None:
                print(greeting.text, greeting.revision)
        """
        resolved = read_consistency(consistency, max_staleness, self._default_read)
        call = requests.get_call(self._namespace.full_key(key), resolved, max_staleness)
        missing = None if default is None else decoding.default_value(key, default)
        value = decoding.value_from(await self._execute(call, timeout), call.request.key, self.prefix)
        return missing if value is None else value

    async def get_result(
        self,
        key: StrOrBytes,
        *,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> types.GetResult:
        """Read a key, and report the serving replica even if the key does not exist.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            consistency: "strong", "eventual", "bounded" or, in a session, "session". Defaults to "strong", or
                to "session" in a session.
            max_staleness: Seconds by which the serving replica may lag. It implies "bounded" consistency.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            A `GetResult`, which is true if the key exists.
        """
        resolved = read_consistency(consistency, max_staleness, self._default_read)
        call = requests.get_call(self._namespace.full_key(key), resolved, max_staleness)
        return decoding.get_result_from(await self._execute(call, timeout), call.request.key, self.prefix)

    @overload
    async def get_many[AnyKey: StrOrBytes](
        self,
        keys: Iterable[AnyKey],
        *,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> dict[AnyKey, types.Value | None]: ...

    # mypy needs this overload for a list literal that mixes str and bytes.
    @overload
    async def get_many(  # type: ignore[overload-cannot-match]
        self,
        keys: Iterable[StrOrBytes],
        *,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> dict[StrOrBytes, types.Value | None]: ...

    async def get_many(
        self,
        keys: Iterable[StrOrBytes],
        *,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> dict[Any, types.Value | None]:
        """Read several keys concurrently. The reads are independent and do not form a snapshot.

        Args:
            keys: The keys to read.
            consistency: "strong", "eventual", "bounded" or, in a session, "session". Defaults to "strong", or
                to "session" in a session.
            max_staleness: Seconds by which the serving replica may lag. It implies "bounded" consistency.
            timeout: Seconds for all reads together. None applies the client's default to each chunk of keys.

        Returns:
            A dict from each key, as it was given, to its `Value`, or to None if the key does not exist.

        Raises:
            KvError: The error of the first read that failed.
        """
        if isinstance(keys, (str, bytes)):
            raise invalid(
                "keys", f"expected several keys, got the single key {quoted(keys)}; use get for one key"
            )
        resolved = read_consistency(consistency, max_staleness, self._default_read)
        calls = {
            key: requests.get_call(self._namespace.full_key(key), resolved, max_staleness) for key in keys
        }
        found: dict[StrOrBytes, types.Value | None] = {}
        outcomes = await self._execute_many(list(calls.values()), timeout)
        for (key, call), outcome in zip(calls.items(), outcomes, strict=True):
            if isinstance(outcome, KvError):
                raise outcome
            found[key] = decoding.value_from(outcome, call.request.key, self.prefix)
        return found

    async def exists(
        self,
        key: StrOrBytes,
        *,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Check whether a key exists. This costs as much as `get`.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            consistency: "strong", "eventual", "bounded" or, in a session, "session". Defaults to "strong", or
                to "session" in a session.
            max_staleness: Seconds by which the serving replica may lag. It implies "bounded" consistency.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            True if the key exists.
        """
        found = await self.get(key, consistency=consistency, max_staleness=max_staleness, timeout=timeout)
        return found is not None

    async def put(
        self,
        key: StrOrBytes,
        value: StrOrBytes = requests.MISSING,
        *,
        json: Any = requests.MISSING,
        ttl: Duration | None = None,
        lease: LeaseHandle | int | None = None,
        keep_ttl: bool | None = None,
        sequential: bool = False,
        consistency: WriteConsistency = Consistency.STRONG,
        if_revision: int | None = None,
        acks: int | None = None,
        timeout: Duration | None = None,
    ) -> types.PutResult:
        """Write a key.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            value: Up to 1.5 MiB. Give either this or `json`.
            json: A document, a pydantic model or a dataclass to store as JSON instead of `value`.
            ttl: Seconds after which the key is deleted. It is never deleted earlier.
            lease: A lease or its id. The key is deleted when the lease ends. The first use of a lease object
                in a shard makes an extra request, which has its own `timeout`.
            keep_ttl: If True, the key keeps its TTL or lease, and `ttl` or `lease` applies only if it has
                neither. If False, it loses them. The default is False, except with `if_revision` and neither
                `ttl` nor `lease`.
            sequential: If True, 16 unique digits are appended to the key, which must contain a `{tag}`. Newer
                keys sort first. The result has the full `key`.
            consistency: "strong" returns when a majority has stored the write, and "eventual" as soon as one
                replica has.
            if_revision: Write only if the key is at this revision, where 0 means that it must not exist. For
                strong writes only. The put still replaces the whole value, so it warns about a model that
                could drop the fields of a newer one. `update` keeps them.
            acks: The number of replicas that must store an eventual write before it returns. The default is
                1.
            timeout: Seconds for all attempts together. None uses the client's default. It is no TTL, so more
                than two minutes cause a warning unless `ttl`, `lease` or `keep_ttl` is given.

        Returns:
            A `PutResult` with the key's new revision, or with the `operation_id` of an eventual write.

        Raises:
            CompareFailed: The key is not at `if_revision`. Nothing was written.
            LeaseExpired: The lease has expired or was revoked. Nothing was written.
            OutcomeUnknown: The write was sent but got no response, so it may or may not have taken effect.

        Example:
            await kv.put("greeting", "hello")
            await kv.put("user/7", json={"name": "Ada"}, ttl=3600)
        """
        if timeout is not None and ttl is None and lease is None and keep_ttl is None:
            _warn_if_meant_as_ttl(requests.timeout_seconds(timeout))
        call = requests.put_call(
            self._namespace.full_key(key),
            requests.content(value, json),
            consistency_of(consistency),
            if_revision,
            acks,
        )
        if sequential:
            call.request.sequential = True
        if lease is not None and isinstance(lease, LeaseHandle):
            lease = await lease_id(lease, call.request.key, timeout)
        response = await self._execute(expiring(call, ttl, lease, keep_ttl), timeout)
        return decoding.put_result_from(response, self.prefix)

    async def put_many(
        self,
        items: _backend.Pairs,
        *,
        as_json: bool = False,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
        consistency: WriteConsistency = Consistency.STRONG,
        timeout: Duration | None = None,
    ) -> int:
        """Write many keys, in batches of 1,000 that are read from `items` as needed.

        If a key occurs several times, its last value wins, and its earlier values may never be written.
        Different keys of a batch are written in no particular order.

        Args:
            items: A mapping, or an iterable of `(key, value)`. An item `(key, value, ttl)` has its own TTL.
            as_json: If True, the values are encoded as JSON.
            ttl: Seconds after which each key is deleted.
            keep_ttl: If True, a key that has a TTL or a lease keeps it, as in `put`. The default is False.
            consistency: "strong" returns when a majority has stored the write, and "eventual" as soon as one
                replica has.
            timeout: Seconds for each batch. None uses the client's default.

        Returns:
            The number of items.

        Raises:
            KvError: An item could not be written. `error.position` is the index of the first such item, where
                a new call can resume: all items before it are written, and some after it may be. An exception
                from `items` is raised unchanged, after all earlier items are written.
        """
        resolved = consistency_of(consistency)

        def encode(key: StrOrBytes, value: Any, ttl: Duration | None = ttl) -> Call:
            content = requests.content(requests.MISSING, value) if as_json else value
            call = requests.put_call(self._namespace.full_key(key), content, resolved, None, None)
            return expiring(call, ttl, None, keep_ttl)

        return await bulk.put_many(self._execute_many, items, encode, timeout)

    async def compare_and_set(
        self,
        key: StrOrBytes,
        value: StrOrBytes,
        revision: int,
        *,
        ttl: Duration | None = None,
        lease: LeaseHandle | int | None = None,
        keep_ttl: bool | None = None,
        timeout: Duration | None = None,
    ) -> types.PutResult:
        """Write a key only if it is still at `revision`.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            value: The new value, up to 1.5 MiB.
            revision: The expected revision, from an earlier read or write. 0 means that the key must not
                exist.
            ttl: Seconds after which the key is deleted. This replaces the key's TTL or lease.
            lease: A lease or its id. This replaces the key's TTL or lease.
            keep_ttl: By default the key keeps its TTL or lease unless `ttl` or `lease` is given. False
                removes them.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            A `PutResult` with the key's new revision.

        Raises:
            CompareFailed: The key has another revision, which is in `error.revision`. Nothing was written.
            OutcomeUnknown: The write was sent but got no response, so it may or may not have taken effect.

        Example:
            current = await kv.get("config")
            await kv.compare_and_set("config", "v2", 0 if current is None else current.revision)
        """
        expected = requests.revision_of("revision", revision)
        return await self.put(
            key, value, ttl=ttl, lease=lease, keep_ttl=keep_ttl, if_revision=expected, timeout=timeout
        )

    async def update[T](
        self,
        key: StrOrBytes,
        model: type[T],
        change: Callable[[T], T | None],
        *,
        default: T | None = None,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> T:
        """Change a JSON value atomically. Stored fields that `model` does not know are kept.

        This needs pydantic. It runs an optimistic transaction, so concurrent updates all take effect.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            model: The type of the value, as for `Value.json`.
            change: A regular function that receives the current value, and either modifies it or returns a
                new one. A dict must be modified. The function runs again after a conflict, so it should
                have no other side effects. If it raises, nothing is written.
            default: The value to start from if the key does not exist. `change` receives a copy.
            ttl: Seconds after which the key is deleted. By default the key keeps its TTL or lease.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            The value that was written.

        Raises:
            KeyError: The key does not exist, and no `default` was given.
            InvalidJson: The stored value does not fit the model.
            InvalidArgument: The new value does not fit the model, or a field that the model does not know
                could be lost, for example because its object was replaced. Nothing was written.
            OutcomeUnknown: The update may or may not have taken effect.

        Example:
            user = await kv.update("user/7", User, lambda user: user.tags.append("admin"))
        """
        raw = requests.key_bytes(key)
        if not callable(change) or inspect.iscoroutinefunction(change):
            raise invalid("change", "expected a regular function that takes the value, such as a lambda")

        if isinstance(default, type):
            raise invalid("default", f"expected a value, such as {default.__name__}(), got the class")
        from kvclient import _models

        async def body(transaction: AsyncOptimisticTransaction) -> T:
            stored = await transaction.get(raw)
            if stored is not None:
                value = stored.json(model)
            elif default is not None:
                value = copy.deepcopy(default)
            else:
                raise KeyError(f"the key {quoted(key)} does not exist; pass default= to create it")
            value = _models.changed(value, model, change)
            transaction.put(raw, json=TypedDocument(value, model), ttl=ttl)
            return value

        return await self.run_in_transaction(body, timeout=timeout)

    async def delete(
        self,
        key: StrOrBytes,
        *,
        consistency: WriteConsistency = Consistency.STRONG,
        if_revision: int | None = None,
        acks: int | None = None,
        timeout: Duration | None = None,
    ) -> types.DeleteResult:
        """Delete a key. Deleting a key that does not exist is not an error.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            consistency: "strong" or "eventual", as for `put`.
            if_revision: Delete only if the key is at this revision. For strong deletes only.
            acks: The number of replicas that must store an eventual delete. The default is 1.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            A `DeleteResult`, which is false if a strong delete found no key.

        Raises:
            CompareFailed: The key is not at `if_revision`. Nothing was deleted.
            OutcomeUnknown: The key may or may not have been deleted.
        """
        call = requests.delete_call(
            self._namespace.full_key(key), consistency_of(consistency), if_revision, acks
        )
        return decoding.delete_result_from(await self._execute(call, timeout))

    async def pop(self, key: StrOrBytes, *, timeout: Duration | None = None) -> types.Value | None:
        """Delete a key and return its value. Of several concurrent callers, only one gets the value.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            The key as it was before the deletion, or None if it did not exist.

        Raises:
            OutcomeUnknown: The key may or may not have been deleted.

        Example:
            if (code := await kv.pop("reset-code/7")) is not None:
                print(code.text)
        """
        call = requests.pop_call(self._namespace.full_key(key))
        return decoding.previous_from(await self._execute(call, timeout), call.request.key, self.prefix)

    async def delete_many(
        self,
        keys: Iterable[StrOrBytes],
        *,
        consistency: WriteConsistency = Consistency.STRONG,
        timeout: Duration | None = None,
    ) -> int | UnknownCount:
        """Delete several keys concurrently. The deletes are independent and not atomic.

        Args:
            keys: The keys to delete. They need not exist.
            consistency: "strong" or "eventual", as for `put`.
            timeout: Seconds for all deletes together. None applies the client's default to each chunk of
                keys.

        Returns:
            The number of keys that existed. It is an `UnknownCount` after eventual deletes, and if a strong
            delete has replaced an eventual write that is stranded, for example on a failed node.

        Raises:
            InvalidArgument: A key is invalid. Nothing was deleted.
            KvError: The error of the first delete that failed. Other keys may be deleted.
        """
        if isinstance(keys, (str, bytes)):
            raise invalid(
                "keys", f"expected several keys, got the single key {quoted(keys)}; use delete for one key"
            )
        full_keys = map(self._namespace.full_key, keys)
        return await bulk.delete_many(self._execute_many, full_keys, consistency_of(consistency), timeout)

    async def delete_prefix(
        self,
        prefix: StrOrBytes,
        *,
        all_keys: bool = False,
        consistency: WriteConsistency = Consistency.STRONG,
        on_progress: Callable[[int], object] | None = None,
        timeout: Duration | None = None,
    ) -> int | UnknownCount:
        """Delete all keys that start with `prefix`. The servers delete up to 1,000 keys per log entry.

        This is not atomic. After an error some keys may be deleted, and keys that other clients write in the
        meantime may remain. The keys of locks are deleted like any others, so their holders lose them.

        Args:
            prefix: The prefix of the keys to delete.
            all_keys: Must be True if, and only if, `prefix` is empty. This guards against accidents. In a
                namespace it selects only the keys that start with the namespace's prefix.
            consistency: "strong" or "eventual", as for `put`. An eventual deletion works without a leader,
                but is much slower, because the client lists the keys and deletes each of them. It needs a
                replica that has the client's own writes.
            on_progress: A function that receives the number of keys deleted so far, after each page.
            timeout: Seconds for each page of keys. None uses the client's default.

        Returns:
            The number of deleted keys. It is an `UnknownCount` if a strong deletion has replaced an eventual
            write that is stranded, for example on a failed node.

        Raises:
            KvError: The error of the page that failed. Call the method again to delete the rest.
        """
        resolved = consistency_of(consistency)
        full_prefix = self.prefix + requests.as_bytes("prefix", prefix)
        requests.check_flag("all_keys", all_keys)
        if prefix and all_keys:
            raise invalid("prefix", "must be empty with all_keys=True")
        if not prefix and not all_keys:
            raise invalid(
                "prefix", "is empty, which selects every key; add all_keys=True if that is intended"
            )
        if resolved is Consistency.STRONG:
            pages = bulk.delete_pages(self._execute, full_prefix, timeout)
        else:
            # A session attaches its own token instead.
            token = self._context.seen.token_for(full_prefix)
            read_page = partial(self._list_page, prefix, token, timeout)
            pages = bulk.delete_listed(
                read_page, partial(self.delete_many, consistency=resolved, timeout=timeout)
            )
        deleted = 0
        is_known = True
        async for count, is_exact in pages:
            deleted += count
            is_known = is_known and is_exact
            if on_progress is not None:
                on_progress(deleted)
        return deleted if is_known else UnknownCount(deleted)

    async def _list_page(
        self, prefix: StrOrBytes, token: bytes, timeout: Duration | None, page_token: bytes
    ) -> types.RangePage:
        """Read a page of keys from any replica that has the writes of `token`."""
        call = requests.range_call(
            prefix,
            None,
            None,
            Consistency.SESSION,
            None,
            limit=requests.RANGE_LIMIT_MAX,
            page_token=page_token,
            keys_only=True,
        )
        self._namespace.add_to_bounds(call.request)
        call.request.session = token
        try:
            return decoding.range_page_from(await self._execute(call, timeout), self.prefix)
        except SessionInvalid:
            if not token or self._default_read is Consistency.SESSION:
                raise
        # The client's writes were lost with their node, or the cluster has been restored.
        return await self._list_page(prefix, b"", timeout, page_token)

    async def expire(self, key: StrOrBytes, ttl: Duration, *, timeout: Duration | None = None) -> bool:
        """Give a key a new TTL, which replaces its TTL or lease. The value is not sent again.

        This is a strong write: the key gets a new revision, and watches report a put.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            ttl: Seconds from now after which the key is deleted.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            True if the key exists. A missing key is not created.

        Raises:
            OutcomeUnknown: The TTL may or may not have been changed.
        """
        call = requests.ttl_call(self._namespace.full_key(key), required_ttl_ms(ttl))
        return bool((await self._execute(call, timeout)).found)

    async def touch(self, key: StrOrBytes, ttl: Duration, *, timeout: Duration | None = None) -> bool:
        """Keep a key for at least `ttl` more seconds. Unlike `expire`, this never shortens its life.

        A key that expires later, has a lease or does not expire stays that way. The key gets a new revision
        in any case.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            ttl: Seconds from now for which the key must be kept.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            True if the key exists. A missing key is not created.

        Raises:
            OutcomeUnknown: The TTL may or may not have been extended.

        Example:
            is_logged_in = await kv.touch("session/7", 1800)
        """
        call = requests.ttl_call(self._namespace.full_key(key), required_ttl_ms(ttl), extend_only=True)
        return bool((await self._execute(call, timeout)).found)

    async def persist(self, key: StrOrBytes, *, timeout: Duration | None = None) -> bool:
        """Remove a key's TTL or lease, so that it no longer expires. The key gets a new revision.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            True if the key exists, even if it had no TTL.

        Raises:
            OutcomeUnknown: The TTL may or may not have been removed.
        """
        call = requests.ttl_call(self._namespace.full_key(key), 0)
        return bool((await self._execute(call, timeout)).found)

    @overload
    async def increment(
        self,
        key: StrOrBytes,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
        consistency: StrongConsistency = Consistency.STRONG,
        acks: int | None = None,
        timeout: Duration | None = None,
    ) -> types.IncrementResult[int]: ...

    @overload
    async def increment(
        self,
        key: StrOrBytes,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
        consistency: WriteConsistency,
        acks: int | None = None,
        timeout: Duration | None = None,
    ) -> types.IncrementResult: ...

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
        timeout: Duration | None = None,
    ) -> types.IncrementResult:
        """Add to the integer that a key holds. A missing key counts as 0.

        Concurrent increments do not conflict, and each counts exactly once. An eventual increment also works
        on a node that is cut off from the others, and later increments do not supersede it.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            by: The amount to add, which may be negative.
            min: Add nothing if the sum would be less than this. For strong increments only.
            max: Add nothing if the sum would be greater than this. For strong increments only.
            ttl: Seconds after which the key is deleted. It applies only if the key has no TTL or lease yet.
            keep_ttl: If False, `ttl` replaces the key's TTL or lease. The default is True.
            consistency: "strong" returns when a majority has stored the write, and "eventual" as soon as one
                replica has.
            acks: The number of replicas that must store an eventual write before it returns. The default is
                1.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            An `IncrementResult`, whose `value` is the sum for a strong increment. It is false if the sum
            would have been out of bounds.

        Raises:
            NotANumber: The key's value is not a decimal integer.
            OutcomeUnknown: The write was sent but got no response, so it may or may not have taken effect.

        Example:
            if not await kv.increment("stock/1", -1, min=0):
                print("sold out")
        """
        call = requests.increment_call(
            self._namespace.full_key(key), by, min, max, consistency_of(consistency), acks
        )
        response = await self._execute(expiring(call, ttl, None, keep_ttl), timeout)
        return decoding.increment_result_from(response)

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
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Iterate over a range of keys in byte order.

        Pages are fetched as the iteration needs them. Each page has the requested consistency, but the pages
        together are not a snapshot.

        Args:
            prefix: Select only the keys with this prefix.
            start: The first key of the range.
            end: The key after the range, which is not included.
            limit: The maximum number of keys. None returns all.
            reverse: If True, iterate from the last key to the first.
            keys_only: If True, values are left out.
            consistency: "strong", "eventual", "bounded" or, in a session, "session". Defaults to "strong", or
                to "session" in a session.
            max_staleness: Seconds by which the serving replica may lag. It implies "bounded" consistency.
            timeout: Seconds for each page. None uses the client's default.

        Returns:
            An iterator of `KeyValue`.

        Raises:
            InvalidArgument: An argument is invalid. This is raised at once, and not by the iteration.

        Example:
            async for item in kv.range(prefix="user/"):
                print(item.key, item.text)
        """
        if limit is not None and (not requests.is_whole(limit) or limit < 0):
            raise invalid("limit", f"{quoted(limit)} is not a whole number, 0 or more")
        if timeout is not None:
            requests.timeout_seconds(timeout)
        resolved = read_consistency(consistency, max_staleness, self._default_read)
        # Build a request now, so that an invalid argument is reported here and not by the iteration.
        requests.range_call(prefix, start, end, resolved, max_staleness, keys_only=keys_only, reverse=reverse)
        read_page = partial(
            self.range_page,
            prefix=prefix,
            start=start,
            end=end,
            reverse=reverse,
            keys_only=keys_only,
            consistency=resolved,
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
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> RangePage:
        """Read one page of a range of keys.

        Args:
            prefix: Select only the keys with this prefix.
            start: The first key of the range.
            end: The key after the range, which is not included.
            limit: The maximum number of keys, from 1 to 1,000. A page of large values has fewer.
            page_token: The `next_page_token` of the previous page. The other arguments must be the same.
            reverse: If True, read from the last key to the first.
            keys_only: If True, values are left out.
            consistency: "strong", "eventual", "bounded" or, in a session, "session". Defaults to "strong", or
                to "session" in a session.
            max_staleness: Seconds by which the serving replica may lag. It implies "bounded" consistency.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            The page. Its `next_page_token` is empty if it is the last one.
        """
        resolved = read_consistency(consistency, max_staleness, self._default_read)
        call = requests.range_call(
            prefix,
            start,
            end,
            resolved,
            max_staleness,
            limit=limit,
            page_token=page_token,
            keys_only=keys_only,
            reverse=reverse,
        )
        self._namespace.add_to_bounds(call.request)
        return decoding.range_page_from(await self._execute(call, timeout), self.prefix)

    async def count(
        self,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | None = None,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Count the keys in a range without fetching them.

        Args:
            prefix: Select only the keys with this prefix.
            start: The first key of the range.
            end: The key after the range, which is not included.
            consistency: "strong", "eventual", "bounded" or, in a session, "session". Defaults to "strong", or
                to "session" in a session.
            max_staleness: Seconds by which the serving replica may lag. It implies "bounded" consistency.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            The number of keys.
        """
        resolved = read_consistency(consistency, max_staleness, self._default_read)
        call = requests.range_call(prefix, start, end, resolved, max_staleness, count_only=True)
        self._namespace.add_to_bounds(call.request)
        response = await self._execute(call, timeout)
        return int(response.count)

    def batch(self) -> AsyncBatch:
        """Start a batch of independent operations.

        Returns:
            An empty batch. Add operations to it, then call `run`.
        """
        return AsyncBatch(self._execute_many, self._namespace, self._default_read)

    def txn(self) -> AsyncTxn:
        """Start an atomic if-then-else transaction on keys that are known in advance.

        Returns:
            An empty transaction. Add comparisons and operations to it, then call `commit`.
        """
        return AsyncTxn(self._execute, self._namespace)

    def transaction(self) -> AsyncOptimisticTransaction:
        """Start an optimistic transaction, which reads first and commits its writes when its block ends.

        Leaving the block raises `Conflict` if a key that was read has changed. `run_in_transaction` retries
        in that case. Each read and the commit have the client's default timeout.

        Returns:
            The transaction, for use in `async with`.

        Example:
            async with kv.transaction() as t:
                if await t.get("owner") is None:
                    t.put("owner", "ada")
        """
        return AsyncOptimisticTransaction(self._execute, self._namespace)

    async def run_in_transaction[T](
        self, body: Callable[[AsyncOptimisticTransaction], Awaitable[T]], *, timeout: Duration | None = None
    ) -> T:
        """Run a function in an optimistic transaction, and run it again after each conflict.

        Args:
            body: The function, which receives the transaction. It may run several times, so it should have no
                other side effects. Its exception aborts the transaction and propagates, unless the run may
                have read inconsistent values. The function then runs again. If the client cannot check
                that, as in an outage, it raises its own error with the function's as the context.
            timeout: Seconds for all runs together. None uses the client's default.

        Returns:
            The return value of the run that committed.

        Raises:
            Conflict: The transaction still had conflicts when the timeout expired. Nothing was written.
            OutcomeUnknown: The transaction may or may not have committed.

        Example:
            async def double(t: kvclient.AsyncOptimisticTransaction) -> None:
                current = await t.get("n", default="1")
                t.put("n", json=2 * current.json())

            await kv.run_in_transaction(double)
        """
        deadline = self._context.deadline(timeout)
        last_conflict: Conflict | None = None
        reservation = Reservation(self._context.rng.randbytes(16))
        attempt = 1
        while True:
            transaction = AsyncOptimisticTransaction(self._execute, self._namespace, deadline, reservation)
            try:
                async with transaction:
                    returned: T = await _backend.run_body(body, transaction)
                return returned
            except Conflict as conflict:
                last_conflict = conflict
            except DeadlineExceeded:
                if last_conflict is None or time.monotonic() < deadline:
                    raise
                raise last_conflict from None
            # The second attempt waits in the queues of its keys, so it needs no backoff.
            is_queued = attempt == 1 and reservation.keys and last_conflict.retry_after is None
            backoff = 0.0 if is_queued else _retry.backoff_after(last_conflict, attempt, self._context.rng)
            if time.monotonic() + backoff >= deadline:
                raise last_conflict
            if backoff:
                await _backend.sleep(backoff)
            attempt += 1

    async def write_status(self, operation_id: str, *, timeout: Duration | None = None) -> types.WriteStatus:
        """Look up whether an eventual write was applied or superseded.

        Args:
            operation_id: The `operation_id` from the write's result.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            A `WriteStatus`, which is false if the write was superseded or is unknown.
        """
        response = await self._execute(requests.write_status_call(operation_id), timeout)
        return decoding.write_status_from(response, self.prefix)

"""The base class of clients and sessions: the key-value operations together with watches and mirrors."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Literal, Self, overload

from kvapi.v1 import kv_pb2
from kvclient import _hints
from kvclient._async.mirror import AsyncMirror
from kvclient._async.operations import AsyncOperations
from kvclient._async.watch import AsyncWatch
from kvclient._requests import invalid, quoted, read_consistency, token_bytes, watch_request
from kvclient.changes import Change, ChangeKind
from kvclient.types import ConsistencyLike, Duration, StrOrBytes

KindLike = ChangeKind | Literal["put", "delete", "superseded"]


@_hints.explains_mistakes(_hints.CLIENT)
class AsyncKeyspace(AsyncOperations):
    """Reads, writes and watches keys. docs/watch.md states the guarantees of watches."""

    def namespace(self, prefix: StrOrBytes) -> Self:
        """Create a view that adds a prefix to every key, including those of watches and locks.

        Results contain the keys without the prefix. Errors, traces and roles use the full keys.

        Args:
            prefix: The prefix, which follows that of this object's own namespace. End it with a separator,
                because the namespace "app" contains the namespace "app2". A `{tag}` in it puts all of its
                keys into one shard.

        Returns:
            An object with the same methods and connections. It need not be closed.

        Raises:
            InvalidArgument: The prefix is empty, is too long, or has an incomplete `{tag}`.

        Example:
            orders = kv.namespace("orders/")
            await orders.put("7", "paid")
        """
        view = copy.copy(self)
        view._namespace = self._namespace.child(prefix)
        return view

    def _watch_request(
        self,
        key: StrOrBytes | None,
        bounds: tuple[StrOrBytes | None, StrOrBytes | None, StrOrBytes | None],
        consistency: ConsistencyLike | None,
        max_staleness: Duration | None,
    ) -> kv_pb2.WatchRequest:
        resolved = read_consistency(consistency, max_staleness, self._default_read)
        request = watch_request(key, *bounds, resolved, max_staleness)
        if key is None:
            self._namespace.add_to_bounds(request)
        else:
            request.key = self._namespace.full_key(key)
        return request

    def _watch_token(self, request: kv_pb2.WatchRequest) -> bytes:
        """Return the session token from which a watch starts. Only a session has one."""
        return b""

    def _on_watched(self, served: kv_pb2.Served) -> None:
        """Record that a watch or a mirror has received changes. Only a session keeps a token."""

    @overload
    def watch(
        self,
        key: StrOrBytes | None = None,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | None = None,
        snapshot: bool = False,
        resume_token: bytes | None = None,
        resync: Literal[False],
        kinds: KindLike | Iterable[KindLike] | None = None,
        with_previous: bool = False,
        keys_only: bool = False,
        include_superseded: bool = False,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncWatch[Change]: ...

    @overload
    def watch(
        self,
        key: StrOrBytes | None = None,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | None = None,
        snapshot: bool = False,
        resume_token: bytes | None = None,
        resync: bool = True,
        kinds: KindLike | Iterable[KindLike] | None = None,
        with_previous: bool = False,
        keys_only: bool = False,
        include_superseded: bool = False,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncWatch: ...

    def watch(
        self,
        key: StrOrBytes | None = None,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | None = None,
        snapshot: bool = False,
        resume_token: bytes | None = None,
        resync: bool = True,
        kinds: KindLike | Iterable[KindLike] | None = None,
        with_previous: bool = False,
        keys_only: bool = False,
        include_superseded: bool = False,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncWatch:
        """Create a watch of one key or a range. It delivers each change once, and in order within a shard.

        Args:
            key: The key to watch. Give either this, or any of `prefix`, `start` and `end`.
            prefix: Watch the keys with this prefix. The empty prefix selects all keys.
            start: The first key of the range.
            end: The key after the range, which is not included.
            snapshot: If True, the existing keys are delivered first, as puts.
            resume_token: The `resume_token` of an earlier watch, to continue after its last change.
            resync: Applies when no replica has the missed changes any more. If True, the watch delivers the
                keys that differ and then a `Resync`. If False, it raises `Compacted`.
            kinds: One or more of "put", "delete" and "superseded", to deliver only these kinds.
            with_previous: If True, each change includes the key's previous value.
            keys_only: If True, values are left out.
            include_superseded: If True, eventual writes that took no effect are delivered too.
            consistency: The consistency level. Defaults to "strong", or to "session" in a session.
            max_staleness: Seconds by which the serving replica may lag. It implies "bounded" consistency.
            timeout: Seconds for starting the watch, not for running it. None uses the client's default.

        Returns:
            The watch, which starts when it is entered or iterated.

        Raises:
            InvalidArgument: An argument is invalid.

        Example:
            async with kv.watch(prefix="flag/", snapshot=True) as changes:
                async for change in changes:
                    print(change)
        """
        request = self._watch_request(key, (prefix, start, end), consistency, max_staleness)
        request.snapshot = bool(snapshot)
        request.resume = token_bytes("resume_token", resume_token or b"")
        request.resync = bool(resync)
        request.previous = bool(with_previous)
        request.keys_only = bool(keys_only)
        request.superseded = bool(include_superseded)
        if kinds is not None:
            request.only.extend(_event_kinds(kinds))
        request.session = self._watch_token(request)
        return AsyncWatch(self._context, self.prefix, request, timeout, self._on_watched)

    def mirror(
        self,
        prefix: StrOrBytes,
        *,
        keys_only: bool = False,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncMirror:
        """Create a local, read-only mapping that follows the keys with a prefix. It has no tentative values.

        Args:
            prefix: The prefix of the keys to mirror.
            keys_only: If True, values are left out.
            consistency: The consistency level. Defaults to "strong", or to "session" in a session.
            max_staleness: Seconds by which the serving replica may lag. It implies "bounded" consistency.
            timeout: Seconds for which the initial load may make no progress. None uses the client's default.

        Returns:
            The mirror, which loads its keys when it is entered.

        Raises:
            InvalidArgument: An argument is invalid.

        Example:
            async with kv.mirror("flag/") as flags:
                is_enabled = "flag/new-checkout" in flags
        """
        request = self._watch_request(None, (prefix, None, None), consistency, max_staleness)
        request.snapshot = True
        request.resync = True
        request.keys_only = bool(keys_only)
        request.only.extend((kv_pb2.EVENT_KIND_PUT, kv_pb2.EVENT_KIND_DELETE))
        request.session = self._watch_token(request)
        return AsyncMirror(self._context, self.prefix, request, timeout, self._on_watched)


def _event_kinds(kinds: KindLike | Iterable[KindLike]) -> list[kv_pb2.EventKind]:
    names = [kinds] if isinstance(kinds, str) or not isinstance(kinds, Iterable) else list(kinds)
    if not names or any(name not in list(ChangeKind) for name in names):
        raise invalid("kinds", f"expected one or more of {', '.join(ChangeKind)}, got {quoted(kinds)}")
    return [getattr(kv_pb2, f"EVENT_KIND_{name.upper()}") for name in dict.fromkeys(names)]

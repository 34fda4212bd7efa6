"""The operations that last: signatures and defaults of watches and mirrors, for clients and sessions."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, ClassVar, Literal

from kvapi.v1 import kv_pb2
from kvclient._async.mirror import AsyncMirror
from kvclient._async.watch import AsyncWatch
from kvclient._requests import invalid, quoted, read_consistency, token_bytes, watch_request
from kvclient.changes import ChangeKind
from kvclient.types import StrOrBytes, Consistency, ConsistencyLike

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient


class Watching(ABC):
    """docs/watch.md has what each level guarantees. `timeout` is for the beginning."""

    _default_read: ClassVar[Consistency]

    @abstractmethod
    def _carrier(self) -> AsyncClient:
        """Return the client that makes the calls."""

    def _watch_token(self, request: kv_pb2.WatchRequest) -> bytes:
        """Return the session token from which a watch starts. Only a session has one."""
        return b""

    def watch(
        self,
        key: StrOrBytes | None = None,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | None = None,
        snapshot: bool = False,
        resume: bytes | None = None,
        resync: bool = True,
        only: ChangeKind | Literal["put", "delete", "superseded"] | None = None,
        previous: bool = False,
        keys_only: bool = False,
        superseded: bool = False,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> AsyncWatch:
        """The changes of `key`, or of keys as `range` takes them: each once, those of a shard in order.

            async with kv.watch(prefix="flag/", snapshot=True) as changes:
                async for change in changes: ...

        `snapshot`: what is there comes first, as puts. `resume`: go on behind another watch's `token` instead. Where no replica
        remembers the changes since, what is different comes, and then a `Resync`; without `resync` that raises `Compacted`.
        `previous`: with what each key held before. `superseded`: also eventual writes that took no effect.
        """
        level = read_consistency(consistency, max_staleness, self._default_read)
        request = watch_request(key, prefix, start, end, level, max_staleness)
        request.snapshot, request.resume, request.resync = (
            bool(snapshot),
            token_bytes("resume", resume or b""),
            bool(resync),
        )
        request.previous, request.keys_only, request.superseded = (
            bool(previous),
            bool(keys_only),
            bool(superseded),
        )
        if only is not None:
            if only not in list(ChangeKind):
                raise invalid("only", f"{quoted(only)} is none of {', '.join(ChangeKind)}")
            request.only.append(getattr(kv_pb2, f"EVENT_KIND_{only.upper()}"))
        request.session = self._watch_token(request)
        return AsyncWatch(self._carrier(), request, timeout)

    def mirror(
        self,
        prefix: StrOrBytes,
        *,
        keys_only: bool = False,
        consistency: ConsistencyLike | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> AsyncMirror:
        """A mapping of the keys with `prefix` that follows the store, and is read without a call. It shows nothing tentative.

        async with kv.mirror("flag/") as flags:
            if "flag/new-checkout" in flags: ...
        """
        level = read_consistency(consistency, max_staleness, self._default_read)
        request = watch_request(None, prefix, None, None, level, max_staleness)
        request.snapshot, request.resync, request.keys_only = True, True, bool(keys_only)
        request.only.extend((kv_pb2.EVENT_KIND_PUT, kv_pb2.EVENT_KIND_DELETE))
        request.session = self._watch_token(request)
        return AsyncMirror(self._carrier(), request, timeout)

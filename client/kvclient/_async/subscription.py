"""The base class of watches and mirrors, which subscribes to each shard of a key range."""

from __future__ import annotations

import math
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from functools import partial
from typing import Self

from kvapi.v1 import kv_pb2
from kvclient._async.context import ClientContext
from kvclient._backend import async_ as _backend
from kvclient._requests import invalid
from kvclient.errors import Compacted, DeadlineExceeded, KvError
from kvclient.types import Duration
from kvcommon.hashing import shard_of, shards_of_prefix
from kvcommon.watch_client import OnEnd, OnResponse, ShardWatch, shards_after_split

CREDIT = 4 * 1024 * 1024
"""The bytes that a watch may have unread in this process, over all of its shards."""
DENIAL_GRACE_S = 10.0


class _WeakSink:
    """Passes responses to a watch or mirror without keeping it alive."""

    def __init__(  # noqa: DOC101, DOC103
        self,
        on_response: OnResponse,
        on_error: OnEnd,
        on_collected: Callable[[], None],
        changed: _backend.Condition,
    ) -> None:
        self._response_handler = weakref.WeakMethod(on_response, lambda _: on_collected())
        self._error_handler = weakref.WeakMethod(on_error)
        self._changed = changed  # A task that waits for a change may have no other reference.

    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        if (handler := self._response_handler()) is not None:
            handler(response)

    def on_error(self, error: KvError) -> None:
        if (handler := self._error_handler()) is not None:
            handler(error)


class Subscription(ABC):
    """Follows a set of keys with one `ShardWatch` per shard. It ends when it is garbage-collected."""

    def __init__(  # noqa: DOC101, DOC103
        self,
        context: ClientContext,
        namespace_prefix: bytes,
        request: kv_pb2.WatchRequest,
        timeout: Duration | None,
        on_changes: Callable[[kv_pb2.Served], None],
    ) -> None:
        self._on_changes = on_changes
        self._context = context
        self._namespace_prefix = namespace_prefix
        self._request = request
        self._timeout = timeout
        self._is_closed = False
        self._reset()

    def _reset(self) -> None:
        """Create the state that belongs to one process."""
        self._context.enter_process()
        self._streams = self._context.streams
        self._mutex = self._streams.mutex
        self._changed = _backend.Condition(self._mutex)
        self._shard_watches: dict[int, ShardWatch] = {}
        self._starting: set[int] = set()
        """The shards that `open` waits for."""
        self._shards = 0
        self._progress = 0
        """A counter that grows while the initial load advances. Each advance restarts the timeout of `open`.
        """
        self._error: KvError | None = None

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def open(self) -> Self:
        """Start to follow the keys. `async with` calls this.

        Returns:
            This object.

        Raises:
            KvError: No node served the keys within the timeout.
        """
        if self._shard_watches or self._is_closed:
            raise invalid("watch", "was already opened; create a new one")
        try:
            await self._subscribe()
        except BaseException:
            self._is_closed = bool(self._shard_watches)
            raise
        return self

    async def _subscribe(self) -> None:
        context = self._context
        request = self._request
        deadline = context.deadline(self._timeout)
        self._reset()
        self._shards = request.shards = await context.executor.topology.count_shards(deadline)
        shards = _shards_of(request, self._shards)
        if self._shard_watches:
            raise invalid("watch", "is being opened by another task or thread; create a new one")
        if request.consistency == kv_pb2.CONSISTENCY_STRONG:
            context.seen.fill_shards(request, is_write=False)
        try:
            with self._mutex, self._streams.opening():
                self._starting = set(shards)
                # The garbage collector runs on any thread, so the removal waits for the next step.
                remove = partial(self._streams.remove, self._shard_watches.values())
                on_collected = partial(self._streams.defer, remove)
                sink = _WeakSink(self._receive, self._on_error, on_collected, self._changed)
                for shard in shards:
                    self._shard_watches[shard] = self._streams.multiplexer.add(
                        request, shard, CREDIT // len(shards), sink
                    )
                while self._starting and not self._is_closed:
                    if self._error is not None or time.monotonic() >= deadline:
                        raise self._error or self._timeout_error()
                    progress = self._progress
                    await self._changed.wait(deadline)
                    if progress != self._progress:
                        deadline = context.deadline(self._timeout)
                del request.seen[:]  # Only the start of the watch follows the client's writes.
                for watch in self._shard_watches.values():
                    watch.denial_grace_s = self._denial_grace_s()
        except BaseException:
            self._streams.run_soon(partial(self._stop, list(self._shard_watches.values())))
            raise

    async def close(self) -> None:
        """Stop following the keys, also at the nodes. Callers that wait for a change return."""
        self._is_closed = True
        if not self._streams.binding.is_gone():
            self._streams.run_soon(partial(self._stop, list(self._shard_watches.values())))

    @property
    def stale_for(self) -> float:
        """The seconds for which changes may not have reached this process.

        It is normally below 2, and grows while a shard is unreachable or has no majority.
        """
        if self._streams.binding.is_gone():
            return math.inf
        with self._mutex:
            return max(
                map(self._streams.multiplexer.staleness, self._shard_watches.values()), default=math.inf
            )

    def _denial_grace_s(self) -> float:
        """Return the seconds for which rejected credentials are retried. Only files can be replaced."""
        return 0.0 if self._context.uri.credentials.directory is None else DENIAL_GRACE_S

    def _receive(self, response: kv_pb2.WatchResponse) -> None:
        self._context.seen.on_served(response.served, self._request)
        if response.events:
            self._on_changes(response.served)
        self._on_response(response)

    @abstractmethod
    def _on_response(self, response: kv_pb2.WatchResponse) -> None:
        """Handle the next response of a shard. The mutex is held."""

    def _before_split(self, shards: int) -> dict[int, bytes]:
        """Prepare for this many shards. Return the token after which each present shard's children resume."""
        return {shard: watch.token for shard, watch in self._shard_watches.items()}

    def _split(self, shards: int) -> None:
        """Replace the watch of each shard by those of its children. The mutex is held."""
        self._context.router.on_split(shards)
        self._context.executor.topology.refresh_soon()
        tokens = self._before_split(shards)
        parents = dict(self._shard_watches)
        before = self._shards
        self._shards = self._request.shards = shards
        self._shard_watches.clear()
        children = _shards_of(self._request, shards)
        self._starting = {child for child in children if child % before in self._starting}
        for parent in parents.values():
            self._streams.multiplexer.remove(parent)
        for child in children:
            parent = parents[child % before]
            watch = self._shard_watches[child] = self._streams.multiplexer.add(
                self._request,
                child,
                CREDIT // len(children),
                parent.sink,
                token=tokens.get(parent.shard, b""),
            )
            watch.fresh_at = parent.fresh_at
            watch.denial_grace_s = parent.denial_grace_s

    def _on_error(self, error: KvError) -> None:
        if (shards := shards_after_split(error)) > self._shards and not shards % self._shards:
            if not self._is_closed and self._error is None:
                self._split(shards)
            return
        self._error = self._error or error
        self._stop(self._shard_watches.values())

    def _stop(self, watches: Iterable[ShardWatch]) -> None:
        self._streams.remove(watches)
        self._changed.notify_all()

    def _timeout_error(self) -> KvError:
        shard = min(self._starting)
        error = self._shard_watches[shard].error
        if isinstance(error, Compacted) and self._request.resync:
            error = None  # The watch was still trying other nodes, and would then have requested a resync.
        return error or DeadlineExceeded(f"shard {shard} did not start the watch in time")

    def _check_opened(self) -> None:
        if not self._shard_watches:
            raise invalid("watch", "is not open; enter it with `async with`, or call open()")


def _shards_of(request: kv_pb2.WatchRequest, shards: int) -> list[int]:
    return [shard_of(request.key, shards)] if request.key else shards_of_prefix(request.prefix, shards)

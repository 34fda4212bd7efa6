"""What watches and mirrors have in common: a client's feeds with their streams, and the life of whoever follows some.

One mutex guards the feeds and all their sinks.
"""

from __future__ import annotations

import math
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Self

from kvapi.v1 import kv_pb2
from kvclient._backend import async_ as _backend
from kvclient._requests import invalid
from kvclient._routing import REFRESH_REASONS, Router
from kvclient.errors import ClientClosed, Compacted, DeadlineExceeded, KvError
from kvcommon.hashing import shard_of, shards_of_prefix
from kvcommon.watch_client import STEP_S, OnEnd, OnResponse, ShardWatch, WatchMultiplexer

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient

CREDIT = 4 * 1024 * 1024
"""What a watch may have unread in this process, over all its shards."""
DENIAL_GRACE_S = 10.0


class WatchStreams:
    """Gives a client's feeds connections and time."""

    def __init__(self, client: AsyncClient, home: _backend.LoopBinding) -> None:
        self.binding = home
        self._client = weakref.proxy(
            client
        )  # (A client that nobody has any more says that it was not closed.)
        self._router: Router = client._router
        self._uri = client._uri
        self.mutex = _backend.Mutex()
        self.feeds = WatchMultiplexer(self._connect, self._nodes_of, time.monotonic, client._rng)
        self.feeds.on_failure = self._on_failure
        self._open: dict[_backend.WatchStream, None] = {}
        self._put_off: list[Callable[[], None]] = []
        self._stepping: _backend.Task | None = None
        self._closing = _backend.Condition(self.mutex)
        self._is_closed = False

    def ensure_running(self) -> None:
        """Feeds are about to be added, with the mutex held. Raises `ClientClosed`."""
        if self._is_closed:
            raise ClientClosed("the client is closed", definite=True)
        if self._stepping is None:
            self._stepping = _backend.Task(self._step, "kvclient watches")

    def do_soon(self, work: Callable[[], None]) -> None:
        """With the mutex: now, or with the next step. The garbage collector ends loops on any thread, also on its holder."""
        if not self.mutex.acquire(timeout=STEP_S):
            self._put_off.append(work)
            return
        try:
            work()
        finally:
            self.mutex.release()

    def remove(self, feeds: Iterable[ShardWatch]) -> None:
        """End feeds, also at their nodes. The mutex must be held."""
        for feed in feeds:
            self.feeds.remove(feed)

    async def close(self) -> None:
        """End all watches."""
        with self.mutex:
            self._is_closed = True
            self.feeds.close()
            self._closing.notify_all()
            streams = list(self._open)
            stepping = self._stepping
        for stream in streams:
            await stream.ended()
        if stepping is not None:
            await stepping.ended()

    async def _step(self) -> None:
        with self.mutex:
            try:
                while not self.feeds.is_idle:
                    await self._closing.wait(time.monotonic() + STEP_S)
                    if self.binding.is_gone():
                        return  # Greenlets survive a fork, and the child must not continue its parent's watches.
                    while self._put_off:
                        self._put_off.pop()()
                    self.feeds.step()
            except BaseException:
                # Without this job a watch cannot survive a failure, so it must not appear to be alive.
                if not self.binding.is_gone():
                    self.feeds.close("the client's background task was cancelled")
                raise
            finally:
                self._stepping = None

    def _connect(self, node: str, on_response: OnResponse, on_end: OnEnd) -> _backend.WatchStream:
        def responded(response: kv_pb2.WatchResponse) -> None:
            with self.mutex:
                on_response(response)

        def ended(error: KvError) -> None:
            with self.mutex:
                del self._open[stream]
                on_end(error)

        channel = _backend.open_channel(node, self._uri.transport, self._uri.credentials)
        stream = _backend.WatchStream(channel, node, responded, ended)
        self._open[stream] = None
        return stream

    def _nodes_of(self, shard: int) -> dict[str, bool]:
        """The leader, who knows of a change first; the other replicas; the addresses that the user gave, which may be the only
        ways in. Those that are known to answer come before all others."""
        router = self._router
        now = time.monotonic()
        nodes: dict[str, bool] = {}
        if router.map is not None and shard < router.map.shards:
            leader = router.map.leaders[shard]
            nodes = dict.fromkeys(sorted(router.map.replicas[shard], key=lambda node: node != leader), True)
        nodes |= {node: False for node in router.endpoints if node not in nodes}
        return dict(sorted(nodes.items(), key=lambda item: not router.health.is_usable(item[0], now)))

    def _on_failure(self, node: str, error: KvError) -> None:
        if error.reason in REFRESH_REASONS:
            with suppress(ReferenceError):  # The client has been collected, and the next step ends its feeds.
                self._client._refresh_soon()


class _WeakSink:
    """Passes responses to a watch or mirror without keeping it alive. Its feeds end when it is garbage-collected."""

    def __init__(self, follower: Subscription, streams: WatchStreams) -> None:
        feeds = follower._feeds
        # The garbage collector runs on any thread, so the feeds are removed by the next step, with the mutex held.
        self._follower = weakref.ref(
            follower, lambda _: streams._put_off.append(partial(streams.remove, feeds.values()))
        )
        self._changed = follower._changed  # A task that waits for a change may have no other reference.

    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        if (follower := self._follower()) is not None:
            follower.on_response(response)

    def on_error(self, error: KvError) -> None:
        if (follower := self._follower()) is not None:
            follower.on_error(error)


class Subscription(ABC):
    """A `Sink` with a feed in each shard of its keys."""

    def __init__(self, client: AsyncClient, request: kv_pb2.WatchRequest, timeout: float | None) -> None:
        self._client = client
        self._request = request
        self._timeout = timeout
        self._is_closed = False
        self._reset()

    def _reset(self) -> None:
        """Create the state that belongs to one process."""
        self._client._enter_process()
        self._streams = self._client._streams
        self._mutex = self._streams.mutex
        self._changed = _backend.Condition(self._mutex)
        self._feeds: dict[int, ShardWatch] = {}
        self._starting: set[int] = set()
        """The shards that `open` waits for."""
        self._shards = 0
        self._progress = 0
        """Grows while `open` does not wait in vain."""
        self._error: KvError | None = None

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def open(self) -> Self:
        """Start to follow the keys; `async with` calls this. Raises `KvError` if no node serves them within the timeout."""
        if self._feeds or self._is_closed:
            raise invalid("watch", "was opened before; make another one")
        try:
            await self._subscribe()
        except BaseException:
            self._is_closed = bool(self._feeds)
            raise
        return self

    async def _subscribe(self) -> None:
        client = self._client
        request = self._request
        deadline = client.deadline_of(self._timeout)
        self._reset()
        self._shards = request.shards = await client._count_shards(deadline)
        shards = (
            [shard_of(request.key, self._shards)]
            if request.key
            else shards_of_prefix(request.prefix, self._shards)
        )
        if self._feeds:
            raise invalid("watch", "is being opened by another task or thread; make another one")
        try:
            with self._mutex:
                self._streams.ensure_running()
                self._starting = set(shards)
                sink = _WeakSink(self, self._streams)
                for shard in shards:
                    self._feeds[shard] = self._streams.feeds.add(request, shard, CREDIT // len(shards), sink)
                while self._starting and not self._is_closed:
                    if self._error is not None or time.monotonic() >= deadline:
                        raise self._error or self._late()
                    progress = self._progress
                    await self._changed.wait(deadline)
                    if progress != self._progress:
                        deadline = client.deadline_of(self._timeout)
                for feed in self._feeds.values():
                    feed.denial_grace_s = self._denial_grace_s()
        except BaseException:
            self._streams.do_soon(partial(self._stop, list(self._feeds.values())))
            raise

    async def close(self) -> None:
        """Stop following the keys, also at the nodes. Callers that wait for a change return."""
        self._is_closed = True
        if not self._streams.binding.is_gone():
            self._streams.do_soon(partial(self._stop, list(self._feeds.values())))

    @property
    def stale_for(self) -> float:
        """The seconds for which changes may not have reached this process.

        It is below 2 while all is well, and grows while a shard cannot be reached or has no majority.
        """
        if self._streams.binding.is_gone():
            return math.inf
        with self._mutex:
            return max(map(self._streams.feeds.staleness, self._feeds.values()), default=math.inf)

    def _denial_grace_s(self) -> float:
        """Return for how many seconds a refusal of the credentials is retried. Only those in a directory can be replaced."""
        return 0.0 if self._client._uri.credentials.directory is None else DENIAL_GRACE_S

    @abstractmethod
    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        """See `Sink`."""

    def on_error(self, error: KvError) -> None:
        """See `Sink`."""
        self._error = self._error or error
        self._stop(self._feeds.values())

    def _stop(self, feeds: Iterable[ShardWatch]) -> None:
        self._streams.remove(feeds)
        self._changed.notify_all()

    def _late(self) -> KvError:
        shard = min(self._starting)
        error = self._feeds[shard].error
        if isinstance(error, Compacted) and self._request.resync:
            error = None  # The feed was still asking the other nodes, and would then have asked for a resync.
        return error or DeadlineExceeded(f"shard {shard} did not begin the watch in time")

    def _check_opened(self) -> None:
        if not self._feeds:
            raise invalid("watch", "has not begun: enter it with `async with`, or call open()")

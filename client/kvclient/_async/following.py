"""What watches and mirrors have in common: a client's feeds with their streams, and the life of whoever follows some.

One mutex guards the feeds and all their sinks.
"""

from __future__ import annotations

import math
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Self

from kvapi.v1 import kv_pb2
from kvclient._backend import async_ as _backend
from kvclient._requests import invalid
from kvclient._routing import REFRESH_REASONS, Router
from kvclient.errors import ClientClosed, DeadlineExceeded, KvError
from kvclient.feeds import STEP_S, Feed, Feeds, OnEnd, OnResponse
from kvclient.hashing import shard_of, shards_of_prefix

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient

CREDIT = 4 * 1024 * 1024
"""What a watch may have unread in this process, over all its shards."""


class Streams:
    """Gives a client's feeds connections and time."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = weakref.proxy(client)  # (A client that nobody has any more says that it was not closed.)
        self._router: Router = client._router
        self._uri = client._uri
        self.mutex = _backend.Mutex()
        self.feeds = Feeds(self._connect, self._nodes_of, time.monotonic, client._rng)
        self.feeds.on_failure = self._on_failure
        self._open: dict[_backend.WatchStream, None] = {}
        self._put_off: list[Callable[[], None]] = []
        self._stepping: _backend.Job | None = None
        self._closing = _backend.Condition(self.mutex)
        self._is_closed = False

    def keep_going(self) -> None:
        """Feeds are about to be added, with the mutex held. Raises `ClientClosed`."""
        if self._is_closed:
            raise ClientClosed("the client is closed", definite=True)
        if self._stepping is None:
            self._stepping = _backend.Job(self._step, "kvclient watches")

    def do_soon(self, work: Callable[[], None]) -> None:
        """With the mutex: now, or with the next step. The garbage collector ends loops on any thread, also on its holder."""
        if not self.mutex.acquire(timeout=STEP_S):
            self._put_off.append(work)
            return
        try:
            work()
        finally:
            self.mutex.release()

    async def close(self) -> None:
        """End all watches."""
        with self.mutex:
            self._is_closed = True
            self.feeds.close()
            self._closing.notify_all()
            streams, stepping = list(self._open), self._stepping
        for stream in streams:
            await stream.ended()
        if stepping is not None:
            await stepping.ended()

    async def _step(self) -> None:
        with self.mutex:
            while not self.feeds.is_idle:
                await self._closing.wait(time.monotonic() + STEP_S)
                while self._put_off:
                    self._put_off.pop()()
                self.feeds.step()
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
        router, now = self._router, time.monotonic()
        nodes: dict[str, bool] = {}
        if router.map is not None and shard < router.map.shards:
            leader = router.map.leaders[shard]
            nodes = dict.fromkeys(sorted(router.map.replicas[shard], key=lambda node: node != leader), True)
        nodes |= {node: False for node in router.endpoints if node not in nodes}
        return dict(sorted(nodes.items(), key=lambda item: not router.health.is_usable(item[0], now)))

    def _on_failure(self, node: str, error: KvError) -> None:
        if error.reason in REFRESH_REASONS:
            self._client._refresh_soon()


class Follower(ABC):
    """A `Sink` with a feed in each shard of its keys."""

    def __init__(self, client: AsyncClient, request: kv_pb2.WatchRequest, timeout: float | None) -> None:
        self._client, self._request, self._timeout = client, request, timeout
        self._streams = client._streams
        self._mutex = self._streams.mutex
        self._changed = _backend.Condition(self._mutex)
        self._feeds: dict[int, Feed] = {}
        self._starting: set[int] = set()
        """The shards that `open` waits for."""
        self._shards = 0
        self._progress = 0
        """Grows while `open` does not wait in vain."""
        self._error: KvError | None = None
        self._is_closed = False

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def open(self) -> Self:
        """Begin; `async with` does it. Raises `KvError` if that gets nowhere within the time-out."""
        client, request = self._client, self._request
        deadline = client.deadline_of(self._timeout)
        self._shards = request.shards = await client._count_shards(deadline)
        shards = [shard_of(request.key, self._shards)] if request.key else shards_of_prefix(request.prefix, self._shards)
        if self._feeds or self._is_closed:
            raise invalid("watch", "was opened before; make another one")
        try:
            with self._mutex:
                self._streams.keep_going()
                self._starting = set(shards)
                for shard in shards:
                    self._feeds[shard] = self._streams.feeds.add(request, shard, CREDIT // len(shards), self)
                while self._starting and not self._is_closed:
                    if self._error is not None or time.monotonic() >= deadline:
                        raise self._error or self._late()
                    progress = self._progress
                    await self._changed.wait(deadline)
                    if progress != self._progress:
                        deadline = client.deadline_of(self._timeout)
        except BaseException:
            await self.close()
            raise
        return self

    async def close(self) -> None:
        """End it, at the nodes too; who waits for it goes on."""
        if not self._client._home.is_gone():
            self._is_closed = True
            self._streams.do_soon(self._stop)

    @property
    def stale_for(self) -> float:
        """Seconds for which changes may not have reached this process: below two while all is well, growing while a shard
        cannot be reached or has no majority."""
        with self._mutex:
            return max(map(self._streams.feeds.staleness, self._feeds.values()), default=math.inf)

    @abstractmethod
    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        """See `Sink`."""

    def on_error(self, error: KvError) -> None:
        """See `Sink`."""
        self._error = self._error or error
        self._stop()

    def _stop(self) -> None:
        for feed in self._feeds.values():
            self._streams.feeds.remove(feed)
        self._changed.notify_all()

    def _late(self) -> KvError:
        shard = min(self._starting)
        return self._feeds[shard].error or DeadlineExceeded(f"shard {shard} did not begin the watch in time")

    def _check_opened(self) -> None:
        if not self._feeds:
            raise invalid("watch", "has not begun: enter it with `async with`, or call open()")

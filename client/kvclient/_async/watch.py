"""A watch: the changes of some keys, one after the other, as its consumer takes them.

Invariant: `token` is behind exactly what the consumer has taken, whatever has arrived since.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from kvapi.v1 import kv_pb2
from kvclient._async.subscription import Subscription
from kvclient.changes import Change, Resync, change_from
from kvclient.errors import ClientClosed

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient

MARK = kv_pb2.WATCH_STATE_MARK
RESET = kv_pb2.WATCH_STATE_RESET
SYNCED = kv_pb2.WATCH_STATE_SYNCED


class AsyncWatch(Subscription):
    """Made by `kv.watch`. Enter it, then iterate: no change behind the entering is missed. It goes on by itself over failures
    of nodes. A loop over one that was not entered opens it, and closes it when it is left."""

    def __init__(self, client: AsyncClient, request: kv_pb2.WatchRequest, timeout: float | None) -> None:
        super().__init__(client, request, timeout)
        self._unread: deque[tuple[kv_pb2.WatchResponse, float]] = deque()
        """With the times of their arrival."""
        self._taken = 0
        """Events of the first of them."""
        self._tokens: dict[int, bytes] = {}
        self._backlog = Counter[int]()
        """Unread responses, by shard."""
        self._resyncing: dict[int, set[bytes]] = {}
        """The keys that have come so far, by shard."""

    @property
    def resume_token(self) -> bytes:
        """`kv.watch(..., resume=token)` goes on behind the last change that was taken, in any process. `kv.session(token)`
        reads nothing older than that. Opaque."""
        tokens = self._tokens.copy()  # This needs no mutex, which a forked child may inherit locked.
        return self._request.resume if self._starting or not tokens else b"".join(tokens.values())

    async def __aiter__(self) -> AsyncIterator[Change | Resync]:
        is_own = not self._feeds
        if is_own:
            await self.open()
        try:
            while (change := await self.next()) is not None:
                yield change
        finally:
            if is_own:
                await self.close()

    async def next(self, timeout: float | None = None) -> Change | Resync | None:
        """The next change; None if none comes within `timeout` seconds (0: is there), or the watch is closed. Cancelling it
        loses nothing. Raises `Compacted` (only with `resync=False`), `ClientClosed`."""
        until = 0.0 if timeout == 0 else self._client.until(timeout)
        self._check_opened()
        if self._streams.binding.is_gone() and not self._is_closed:
            raise ClientClosed(
                "this watch belongs to the process that this one was forked from, or to an event loop that has ended; "
                "continue with kv.watch(..., resume=watch.token)",
                definite=True,
            )
        if self._is_closed:
            return None
        with self._mutex:
            while not self._is_closed:
                while self._unread:
                    if (change := self._take()) is not None:
                        return change
                if self._error is not None:
                    raise self._error
                if time.monotonic() >= until:
                    break
                await self._changed.wait(until)
        return None

    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        """See `Sink`."""
        served = response.served
        is_mark = response.state == MARK
        is_first = served.shard in self._starting
        if is_first or (is_mark and not self._backlog[served.shard]):
            self._starting.discard(served.shard)
            self._tokens[served.shard] = served.session
        if not is_mark:
            self._backlog[served.shard] += 1
            self._unread.append((response, time.monotonic()))
        if is_first or not is_mark:
            self._changed.notify_all()

    def _take(self) -> Change | Resync | None:
        """The next event, or response without any; None: it is nothing to tell."""
        response, arrived = self._unread[0]
        served = response.served
        events = response.events
        shard = served.shard
        token = served.session
        told: Change | Resync | None = None
        if events:
            event = events[self._taken]
            self._taken += 1
            token = event.token or token
            if shard in self._resyncing:
                self._resyncing[shard].add(event.item.key)
            if event.kind != kv_pb2.EVENT_KIND_UNCHANGED:
                told = change_from(event, response, time.monotonic() - arrived)
        elif response.state == RESET and response.again:
            self._resyncing[shard] = set()
        elif response.state == SYNCED and shard in self._resyncing:
            told = Resync(shard, self._shards, frozenset(self._resyncing.pop(shard)))
        self._tokens[shard] = token
        if self._taken == len(events):
            self._unread.popleft()
            self._backlog[shard] -= 1
            self._taken = 0
            self._streams.feeds.on_read(self._feeds[shard], response.cost)
        return told

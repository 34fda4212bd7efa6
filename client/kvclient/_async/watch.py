"""Watches: iterators over the changes of a set of keys.

Invariant: `resume_token` covers exactly the changes that the application has consumed, and none that have
only arrived.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from typing import cast

from kvapi.v1 import kv_pb2
from kvclient import _hints
from kvclient._async.context import ClientContext
from kvclient._async.subscription import Subscription
from kvclient._decoding import change_from
from kvclient._requests import deadline_after, wait_seconds
from kvclient.changes import Change, Resync
from kvclient.errors import ClientClosed
from kvclient.types import Duration
from kvcommon.watch_client import ShardWatch

PROGRESS = kv_pb2.WATCH_STATE_MARK
RESET = kv_pb2.WATCH_STATE_RESET
SYNCED = kv_pb2.WATCH_STATE_SYNCED


@_hints.explains_mistakes(_hints.WATCH)
class AsyncWatch[Event: Change | Resync = Change | Resync](Subscription):
    """An iterator over the changes of some keys. Create it with `kv.watch`.

    No change that happens after the watch was entered is missed, and the watch fails over to other nodes by
    itself. Iterating over a watch that was not entered opens it, and closes it when the loop ends.

    The optional type argument is the type of the events. With `resync=False`, it is `Change`.
    """

    def __init__(  # noqa: DOC101, DOC103
        self,
        context: ClientContext,
        namespace_prefix: bytes,
        request: kv_pb2.WatchRequest,
        timeout: Duration | None,
        on_changes: Callable[[kv_pb2.Served], None],
    ) -> None:
        super().__init__(context, namespace_prefix, request, timeout, on_changes)
        self._unread: deque[tuple[kv_pb2.WatchResponse, float, ShardWatch]] = deque()
        """The unread responses, each with its monotonic time of arrival and its source."""
        self._taken = 0
        """The number of events that were consumed from the first unread response."""
        self._tokens: dict[ShardWatch, bytes] = {}
        """The token of each shard. That of a parent stays after a split, for children that have none yet."""
        self._backlog = Counter[ShardWatch]()
        """The number of unread responses, by shard."""
        self._resyncing: dict[ShardWatch, set[bytes]] = {}
        """The keys that a running resync has delivered so far, by shard."""

    @property
    def resume_token(self) -> bytes:
        """An opaque token for the position after the last consumed change.

        `kv.watch(..., resume_token=token)` continues from there in any process, and `kv.session(token)` reads
        nothing older.
        """
        tokens = self._tokens.copy()  # This needs no mutex, which a forked child may inherit locked.
        return self._request.resume if self._starting or not tokens else b"".join(tokens.values())

    async def __aiter__(self) -> AsyncIterator[Event]:
        is_own = not self._shard_watches
        if is_own:
            await self.open()
        try:
            while (change := await self.next()) is not None:
                yield change
        finally:
            if is_own:
                await self.close()

    async def next(self, wait_timeout: Duration | None = None) -> Event | None:
        """Wait for the next event. Cancelling this method loses no event.

        Args:
            wait_timeout: Seconds to wait. None waits indefinitely, and 0 returns only an event that has
                arrived.

        Returns:
            The next `Change` or `Resync`, or None if the time ran out or the watch is closed.

        Raises:
            Compacted: The watch has missed changes and was created with `resync=False`.
            ClientClosed: The client was closed, or the watch belongs to a parent process.
        """
        wait_s = wait_seconds(wait_timeout)
        if wait_s != 0:
            self._context.until(None)
        until = deadline_after(wait_s)
        self._check_opened()
        if self._streams.binding.is_gone() and not self._is_closed:
            raise ClientClosed(
                "this watch belongs to the process that this one was forked from, or to an event loop that "
                "has ended; continue with kv.watch(..., resume_token=watch.resume_token)",
                definite=True,
            )
        if self._is_closed:
            return None
        with self._mutex:
            while not self._is_closed:
                while self._unread:
                    if (change := self._take()) is not None:
                        return cast("Event", change)
                if self._error is not None:
                    raise self._error
                if time.monotonic() >= until:
                    break
                await self._changed.wait(until)
        return None

    def _on_response(self, response: kv_pb2.WatchResponse) -> None:
        served = response.served
        is_progress = response.state == PROGRESS
        is_first = served.shard in self._starting
        source = self._shard_watches[served.shard]
        # The unread events of a parent precede the progress of its children.
        is_behind = self._backlog[source] or (self._unread and self._unread[0][2].shards < self._shards)
        if is_first or (is_progress and not is_behind):
            self._starting.discard(served.shard)
            self._tokens[source] = served.session
        if not is_progress:
            self._backlog[source] += 1
            self._unread.append((response, time.monotonic(), source))
        if is_first or not is_progress:
            self._changed.notify_all()

    def _take(self) -> Change | Resync | None:
        """Consume one event, or one response without events. Return None if there is nothing to deliver."""
        response, arrived, source = self._unread[0]
        served = response.served
        events = response.events
        token = served.session
        prefix = self._namespace_prefix
        delivered: Change | Resync | None = None
        if events:
            event = events[self._taken]
            self._taken += 1
            token = event.token or token
            if source in self._resyncing:
                self._resyncing[source].add(event.item.key.removeprefix(prefix))
            if event.kind != kv_pb2.EVENT_KIND_UNCHANGED:
                delivered = change_from(event, response, time.monotonic() - arrived, prefix)
        elif response.state == RESET and response.again:
            self._resyncing[source] = set()
        elif response.state == SYNCED and source in self._resyncing:
            keys = frozenset(self._resyncing.pop(source))
            delivered = Resync(shard=source.shard, shards=source.shards, keys=keys, namespace_prefix=prefix)
        self._tokens[source] = token
        if self._taken == len(events):
            self._unread.popleft()
            self._backlog[source] -= 1
            self._taken = 0
            self._streams.multiplexer.on_read(source, response.cost)
        return delivered

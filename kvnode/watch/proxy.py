"""Proxies a watch of a shard that has no replica on this node.

The node watches a replica as the SDK would, and passes the responses on. It grants credit only for what its
own client has read, so a slow client pauses the remote watcher instead of using memory here.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from copy import copy

from kvapi.v1 import kv_pb2
from kvcommon.errors import KvError
from kvcommon.watch_client import WatchMultiplexer, shards_after_split
from kvnode.errors import KvnodeError
from kvnode.grpc_status import rebuild_error
from kvnode.types import Shard
from kvnode.watch.event_batch import ENCODE_US, Budget, EventBatch

CREDIT = 64 * 1024
MARK = kv_pb2.WATCH_STATE_MARK


class WatchProxy:
    """A `Reader` that is fed by a watch on another node, for which it acts as the `Sink`."""

    def __init__(
        self,
        multiplexer: WatchMultiplexer,
        request: kv_pb2.WatchRequest,
        shard: Shard,
        shards: int,
        wake: Callable[[], None],
    ) -> None:
        self._multiplexer = multiplexer
        self._wake = wake
        self._unread: deque[kv_pb2.WatchResponse] = deque()
        self._served: kv_pb2.Served | None = None
        """The position up to which the client has read."""
        self._error: KvnodeError | None = None
        request = copy(request)
        request.shards = shards
        self._shard_watch = multiplexer.add(request, shard, CREDIT, self, is_patient=False)

    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        """Queue a response. Progress notifications after the first are left to the client's own interval."""
        if response.state != MARK or (self._served is None and not self._unread):
            self._unread.append(response)
            self._wake()
        elif not self._unread:
            self._served = response.served

    def on_error(self, error: KvError) -> None:
        """Record the error that ended the remote watch. `read` raises it after the queued responses."""
        if not shards_after_split(error):  # Otherwise this node will switch too, and then resume the watch.
            self._error = rebuild_error(error.reason, error.message, error.metadata)
            self._wake()

    @property
    def token(self) -> bytes:
        """The resume token after the last response that was read, or empty before the first one."""
        return b"" if self._served is None else self._served.session

    @property
    def is_readable(self) -> bool:
        """True if a response or an error is waiting."""
        return bool(self._unread) or self._error is not None

    def read(self, budget: Budget) -> EventBatch | None:
        """Return the oldest queued response, and grant the remote watch credit for it."""
        if not self._unread and self._error is not None:
            raise self._error
        response = kv_pb2.WatchResponse()
        response.CopyFrom(self._unread.popleft())  # Copy the response, because equal watches share it.
        self._multiplexer.on_read(self._shard_watch, response.cost)
        self._served = response.served
        for field in ("watch", "also", "cost"):
            response.ClearField(field)
        budget.left_us -= ENCODE_US
        return EventBatch(response.SerializeToString(), len(response.events))

    def progress(self) -> EventBatch | None:
        """Return a progress notification, or None if the position is not known yet."""
        if self._served is None:
            return None
        response = kv_pb2.WatchResponse(state=MARK, served=self._served)
        response.served.ClearField("staleness_ms")
        if not self._unread and (staleness := self._multiplexer.staleness(self._shard_watch)) < float("inf"):
            response.served.staleness_ms = int(staleness * 1000) + 1
        return EventBatch(response.SerializeToString())

    def describe(self, batch: EventBatch, header: kv_pb2.WatchResponse) -> None:
        """Add nothing, because the remote replica has already filled in these fields."""

    def close(self) -> None:
        """Cancel the remote watch."""
        self._multiplexer.remove(self._shard_watch)

"""A watch of a shard that is not on this node: the node watches a replica as the SDK would, and passes the responses on.

It grants credit for what its own caller has read, so that a slow one holds up the replica's cursor and fills no memory here.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from kvapi.v1 import kv_pb2
from kvcommon.errors import KvError
from kvcommon.watch_client import WatchMultiplexer
from kvnode.errors import KvnodeError
from kvnode.grpc_status import rebuilt
from kvnode.types import Shard
from kvnode.watch.event_batch import ENCODE_US, Budget, EventBatch

CREDIT = 64 * 1024
MARK = kv_pb2.WATCH_STATE_MARK


class WatchProxy:
    """A `Reader`, and the `Sink` of its feed."""

    def __init__(
        self, feeds: WatchMultiplexer, request: kv_pb2.WatchRequest, shard: Shard, wake: Callable[[], None]
    ) -> None:
        self._feeds = feeds
        self._wake = wake
        self._unread: deque[kv_pb2.WatchResponse] = deque()
        self._served: kv_pb2.Served | None = None
        """Up to where it has been read."""
        self._error: KvnodeError | None = None
        self._feed = feeds.add(request, shard, CREDIT, self, is_patient=False)

    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        """See `Sink`. Its caller gets marks at its own pace."""
        if response.state != MARK or (self._served is None and not self._unread):
            self._unread.append(response)
            self._wake()
        elif not self._unread:
            self._served = response.served

    def on_error(self, error: KvError) -> None:
        """See `Sink`."""
        self._error = rebuilt(error.reason, error.message, error.metadata)
        self._wake()

    @property
    def has_news(self) -> bool:
        """See `Reader`."""
        return bool(self._unread) or self._error is not None

    def read(self, budget: Budget) -> EventBatch | None:
        """See `Reader`."""
        if not self._unread and self._error is not None:
            raise self._error
        response = kv_pb2.WatchResponse()
        response.CopyFrom(self._unread.popleft())  # (Equal watches have got the same one.)
        self._feeds.on_read(self._feed, response.cost)
        self._served = response.served
        for own in ("watch", "also", "cost"):
            response.ClearField(own)
        budget.left_us -= ENCODE_US
        return EventBatch(response.SerializeToString(), len(response.events))

    def mark(self) -> EventBatch | None:
        """See `Reader`."""
        if self._served is None:
            return None
        response = kv_pb2.WatchResponse(state=MARK, served=self._served)
        response.served.ClearField("staleness_ms")
        if not self._unread and (staleness := self._feeds.staleness(self._feed)) < float("inf"):
            response.served.staleness_ms = int(staleness * 1000) + 1
        return EventBatch(response.SerializeToString())

    def describe(self, page: EventBatch, head: kv_pb2.WatchResponse) -> None:
        """See `Reader`: the replica has done it."""

    def close(self) -> None:
        """See `Reader`."""
        self._feeds.remove(self._feed)

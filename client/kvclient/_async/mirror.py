"""A mirror: a mapping in this process that follows some keys of the store.

Invariant: what it has of a shard is that shard's state at one entry of its log, and never goes back: a transaction's changes
there, and the rows of a resync, take effect together.
"""

from __future__ import annotations

import time
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from copy import copy
from typing import TYPE_CHECKING

from kvapi.v1 import kv_pb2
from kvclient._async.following import Follower
from kvclient.errors import ClientClosed, DeadlineExceeded
from kvclient.feeds import FINAL
from kvclient.hashing import shard_of
from kvclient.types import Bytes, KeyValue, key_value_from

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient


class AsyncMirror(Follower, Mapping[Bytes, KeyValue]):
    """Made by `kv.mirror`; complete once it is entered. Reading it makes no call, and works while the cluster is away
    (`stale_for`). Keys are looked up as text or bytes, and iterated as bytes, in order."""

    def __init__(self, client: AsyncClient, request: kv_pb2.WatchRequest, timeout: float | None) -> None:
        super().__init__(client, request, timeout)
        self._rows: dict[int, dict[bytes, KeyValue]] = {}
        self._staged: dict[int, dict[bytes, KeyValue | None]] = {}
        """Both by shard; None: deleted."""
        self._version = 0

    def _check_opened(self) -> None:
        """One that has ended for good, as by a revoked token, does not go on showing what was."""
        super()._check_opened()
        if isinstance(self._error, FINAL):
            raise copy(self._error)

    def __getitem__(self, key: Bytes) -> KeyValue:
        self._check_opened()
        raw = key.encode() if isinstance(key, str) else key
        with self._mutex:
            found = self._rows.get(shard_of(raw, self._shards), {}).get(raw) if isinstance(raw, bytes) else None
        if found is None:
            raise KeyError(key)
        return found

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.copy())

    def __len__(self) -> int:
        self._check_opened()
        with self._mutex:
            return sum(map(len, self._rows.values()))

    def items(self) -> ItemsView[bytes, KeyValue]:
        """Of a `copy`."""
        return self.copy().items()

    def values(self) -> ValuesView[KeyValue]:
        """Of a `copy`."""
        return self.copy().values()

    def copy(self) -> dict[bytes, KeyValue]:
        """What it has now, which changes no more."""
        self._check_opened()
        with self._mutex:
            items = [item for rows in self._rows.values() for item in rows.items()]
        return dict(sorted(items))

    async def wait_for(self, condition: Callable[[], object], timeout: float | None = None) -> None:
        """Until `condition()` is true; it is asked now, and after changes. Raises `DeadlineExceeded`, `ClientClosed`."""
        until = self._client.until(timeout)
        while True:
            version = self._version
            if condition():
                return
            with self._mutex:
                if self._error is not None or self._is_closed:
                    raise self._error or ClientClosed("the mirror was closed", definite=True)
                if time.monotonic() >= until:
                    raise DeadlineExceeded(f"the mirror has not become what was waited for within {timeout} s")
                if version == self._version:
                    await self._changed.wait(until)

    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        """See `Sink`."""
        shard, state = response.served.shard, response.state
        if state == kv_pb2.WATCH_STATE_MARK:
            return
        rows, staged = self._rows.setdefault(shard, {}), self._staged.setdefault(shard, {})
        for event in response.events:
            item = event.item
            if event.kind == kv_pb2.EVENT_KIND_UNCHANGED:
                staged[item.key] = rows[item.key]
            elif not item.tentative:
                staged[item.key] = key_value_from(item) if event.kind == kv_pb2.EVENT_KIND_PUT else None
            if state == kv_pb2.WATCH_STATE_EVENTS and not event.more:
                _take_effect(staged, rows)
        if state == kv_pb2.WATCH_STATE_RESET:
            staged.clear()
        elif state == kv_pb2.WATCH_STATE_SYNCED:
            rows.clear()
            _take_effect(staged, rows)
            self._starting.discard(shard)
        self._streams.feeds.on_read(self._feeds[shard], response.cost)
        self._progress += shard in self._starting
        self._version += 1
        self._changed.notify_all()


def _take_effect(staged: dict[bytes, KeyValue | None], rows: dict[bytes, KeyValue]) -> None:
    for key, item in staged.items():
        if item is None:
            rows.pop(key, None)
        else:
            rows[key] = item
    staged.clear()

"""A mirror: a mapping in this process that follows some keys of the store.

Invariant: what it has of a shard is that shard's state at one entry of its log, and never goes back: a transaction's changes
there, and the rows of a resync, take effect together.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from copy import copy
from typing import TYPE_CHECKING, Self

from kvapi.v1 import kv_pb2
from kvclient._async.subscription import Subscription
from kvclient._backend import async_ as _backend
from kvclient._backend.channels import process_lock
from kvclient._requests import invalid
from kvclient.errors import ClientClosed, DeadlineExceeded, KvError
from kvclient.types import StrOrBytes, KeyValue, key_value_from
from kvcommon.hashing import shard_of

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient

DENIAL_POLL_S = 1.0
"""The interval at which `wait_for` checks whether the nodes refuse the mirror's credentials."""


class AsyncMirror(Subscription, Mapping[StrOrBytes, KeyValue]):
    """A mapping that follows the keys with a prefix, made by `kv.mirror`. It is complete once it is entered.

    Reading it makes no call, and works while the cluster is unreachable; `stale_for` tells for how long that has been so. A
    mirror that has stopped following raises `KvError` from every accessor and never returns old values. Keys are looked up as
    text or bytes, and iterated as bytes, in order.

    In a forked child, a blocking mirror subscribes again at its first use. On asyncio, call `await mirror.open()` there.
    """

    def __init__(self, client: AsyncClient, request: kv_pb2.WatchRequest, timeout: float | None) -> None:
        super().__init__(client, request, timeout)
        self._pid = 0
        """The process in which the subscription is complete; 0 until the mirror has been opened."""

    def _reset(self) -> None:
        super()._reset()
        self._rows: dict[int, dict[bytes, KeyValue]] = {}
        self._staged: dict[int, dict[bytes, KeyValue | None]] = {}
        """Both by shard; None: deleted."""
        self._version = 0

    async def open(self) -> Self:
        """Load the keys and start to follow them; `async with` calls this. Raises `KvError` if no node serves them in time."""
        if self._pid not in (0, os.getpid()) and not self._is_closed:
            await self._resubscribe()
        else:
            await super().open()
            self._pid = os.getpid()
        return self

    async def _resubscribe(self) -> None:
        with process_lock():
            if self._pid != os.getpid():
                await self._subscribe()
                self._pid = os.getpid()

    @property
    def stale_for(self) -> float:
        """The seconds for which changes may not have reached this process; infinite if the mirror has stopped following."""
        try:
            self._check_opened()
        except KvError:
            return math.inf
        return super().stale_for

    def _denial_grace_s(self) -> float:
        return math.inf

    def _check_opened(self) -> None:
        """Raise `KvError` unless the mirror follows the store."""
        if self._is_closed:
            raise ClientClosed(
                "the mirror was closed; keep mirror.copy() to use its contents afterwards", definite=True
            )
        if not self._pid:
            raise invalid("watch", "has not begun: enter it with `async with`, or call open()")
        if self._pid != os.getpid():
            message = (
                "this mirror was opened before the process forked; call `await mirror.open()` in the child"
            )
            _backend.run_from_accessor(self._resubscribe, ClientClosed(message, definite=True))
        if self._streams.binding.is_stopped():
            raise ClientClosed(
                "the mirror does not follow the store, because its event loop is not running", definite=True
            )
        error = self._error or next(
            (feed.denial for feed in self._feeds.values() if feed.denial is not None), None
        )
        if error is not None:
            raise copy(error)

    def __getitem__(self, key: StrOrBytes) -> KeyValue:
        self._check_opened()
        raw = key.encode() if isinstance(key, str) else key
        with self._mutex:
            found = (
                self._rows.get(shard_of(raw, self._shards), {}).get(raw) if isinstance(raw, bytes) else None
            )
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
        """Wait until `condition()` is true. It is evaluated now and after each change.

        Args:
            condition: Usually reads this mirror.
            timeout: Seconds to wait; None waits forever.

        Raises:
            DeadlineExceeded: The timeout has passed.
            KvError: The mirror has stopped following the store.
        """
        until = self._client.until(timeout)
        evaluated = None
        while True:
            self._check_opened()
            version = self._version
            if version != evaluated and condition():
                return
            evaluated = version
            with self._mutex:
                if time.monotonic() >= until:
                    raise DeadlineExceeded(
                        f"the mirror has not become what was waited for within {timeout} s"
                    )
                if version == self._version and self._error is None and not self._is_closed:
                    await self._changed.wait(min(until, time.monotonic() + DENIAL_POLL_S))

    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        """See `Sink`."""
        shard = response.served.shard
        state = response.state
        if state == kv_pb2.WATCH_STATE_MARK:
            return
        rows = self._rows.setdefault(shard, {})
        staged = self._staged.setdefault(shard, {})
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

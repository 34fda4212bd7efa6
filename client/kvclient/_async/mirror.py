"""Mirrors: local mappings that follow a set of keys in the store.

Invariant: a mirror's view of a shard is that shard's state at one log index, and never goes back. The changes
of a transaction in that shard, and the rows of a resync, take effect together.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, ItemsView, Iterator, KeysView, Mapping, ValuesView
from copy import copy
from typing import Self, overload

from kvapi.v1 import kv_pb2
from kvclient._async.subscription import Subscription
from kvclient._backend import async_ as _backend
from kvclient._backend.channels import process_lock
from kvclient._decoding import default_item, key_value_from
from kvclient._requests import deadline_after, invalid, wait_seconds
from kvclient.errors import ClientClosed, DeadlineExceeded, KvError
from kvclient.mirror_snapshot import MirrorSnapshot
from kvclient.types import Duration, KeyValue, StrOrBytes
from kvcommon.hashing import shard_of

DENIAL_POLL_S = 1.0
"""The interval at which `wait_for` checks whether the nodes reject the mirror's credentials."""


class AsyncMirror(Subscription, Mapping[StrOrBytes, KeyValue]):
    """A read-only mapping that follows the keys with a prefix. Create it with `kv.mirror`.

    The mirror is complete once it is entered. Reading it sends no request and works while the cluster is
    unreachable, and `stale_for` reports for how long that has been so. A mirror that has stopped following
    the store raises `KvError` from every accessor instead of returning old values. Keys are looked up as str
    or bytes, and iterated as bytes, in order.

    In a forked child, a blocking mirror subscribes again at its first use. An asyncio mirror must be opened
    again with `open`.
    """

    _pid = 0
    """The process in which the subscription is complete, or 0 until the mirror has been opened."""

    def _reset(self) -> None:
        super()._reset()
        self._rows: dict[int, dict[bytes, KeyValue]] = {}
        self._staged: dict[int, dict[bytes, KeyValue | None]] = {}
        """The changes of an incomplete transaction or resync, by shard. None stands for a delete."""
        self._tokens: dict[int, bytes] = {}
        """For each shard, the last token that lies between two transactions."""
        self._version = 0

    async def open(self) -> Self:
        """Load the keys and start to follow them. `async with` calls this.

        Returns:
            This mirror.

        Raises:
            KvError: No node served the keys within the timeout.
        """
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
        """The seconds for which changes may not have arrived. It is infinite if the mirror has stopped."""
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
            raise invalid("mirror", "is not open; enter it with `async with`, or call open()")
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
            (watch.denial for watch in self._shard_watches.values() if watch.denial is not None), None
        )
        if error is not None:
            raise copy(error)

    def __getitem__(self, key: StrOrBytes) -> KeyValue:
        self._check_opened()
        raw = key.encode() if isinstance(key, str) else key
        if not isinstance(raw, bytes):
            raise KeyError(key)
        with self._mutex:
            found = self._rows.get(shard_of(self._namespace_prefix + raw, self._shards), {}).get(raw)
        if found is None:
            raise KeyError(key)
        return found

    @overload  # type: ignore[override]
    def get(self, key: StrOrBytes, default: None = None) -> KeyValue | None: ...

    @overload
    def get(self, key: StrOrBytes, default: StrOrBytes) -> KeyValue: ...

    def get(self, key: StrOrBytes, default: StrOrBytes | None = None) -> KeyValue | None:
        """Look up a key.

        Args:
            key: The whole key, including the mirror's prefix.
            default: The value of a key that does not exist. The result then has revision 0.

        Returns:
            The key with its value, or None if it does not exist.
        """
        return super().get(key, default_item(key, default))

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.copy())

    def __len__(self) -> int:
        self._check_opened()
        with self._mutex:
            return sum(map(len, self._rows.values()))

    def keys(self) -> KeysView[bytes]:
        """List the keys.

        Returns:
            The keys of a `copy`, which later changes do not affect.
        """
        return self.copy().keys()

    def items(self) -> ItemsView[bytes, KeyValue]:
        """List the keys and values.

        Returns:
            The items of a `copy`, which later changes do not affect.
        """
        return self.copy().items()

    def values(self) -> ValuesView[KeyValue]:
        """List the values.

        Returns:
            The values of a `copy`, which later changes do not affect.
        """
        return self.copy().values()

    def copy(self) -> MirrorSnapshot:
        """Take a snapshot of the mirror.

        Returns:
            A mapping that is read like the mirror, and that later changes do not affect.
        """
        self._check_opened()
        with self._mutex:
            items = [item for rows in self._rows.values() for item in rows.values()]
        return MirrorSnapshot(items)

    async def wait_for(self, condition: Callable[[], object], wait_timeout: Duration | None = None) -> None:
        """Wait until `condition()` is true. It is evaluated at once and after each change.

        Args:
            condition: A function that usually reads this mirror.
            wait_timeout: Seconds to wait. None waits indefinitely.

        Raises:
            DeadlineExceeded: The condition was not met in time.
            KvError: The mirror has stopped following the store.

        Example:
            await flags.wait_for(lambda: "flag/ready" in flags, wait_timeout=10)
        """
        self._context.until(None)
        wait_s = wait_seconds(wait_timeout)
        until = deadline_after(wait_s)
        evaluated = None
        while True:
            self._check_opened()
            version = self._version
            if version != evaluated and condition():
                return
            evaluated = version
            with self._mutex:
                if time.monotonic() >= until:
                    raise DeadlineExceeded(f"the condition was not met within {wait_s or 0:g} s")
                if version == self._version and self._error is None and not self._is_closed:
                    await self._changed.wait(min(until, time.monotonic() + DENIAL_POLL_S))

    def _on_response(self, response: kv_pb2.WatchResponse) -> None:
        shard = response.served.shard
        state = response.state
        rows = self._rows.setdefault(shard, {})
        staged = self._staged.setdefault(shard, {})
        if state == kv_pb2.WATCH_STATE_MARK:
            if not staged:
                self._tokens[shard] = response.served.session
            return
        for event in response.events:
            item = key_value_from(event.item, self._namespace_prefix)
            if event.kind == kv_pb2.EVENT_KIND_UNCHANGED:
                staged[item.key] = rows[item.key]
            elif not item.tentative:
                staged[item.key] = item if event.kind == kv_pb2.EVENT_KIND_PUT else None
            if state == kv_pb2.WATCH_STATE_EVENTS and not event.more:
                _apply_staged(staged, rows)
                self._tokens[shard] = event.token or response.served.session
        if state == kv_pb2.WATCH_STATE_RESET:
            staged.clear()
        elif state == kv_pb2.WATCH_STATE_SYNCED:
            rows.clear()
            _apply_staged(staged, rows)
            self._starting.discard(shard)
        if not staged:
            self._tokens[shard] = response.served.session
        self._streams.multiplexer.on_read(self._shard_watches[shard], response.cost)
        self._progress += shard in self._starting
        self._version += 1
        self._changed.notify_all()

    def _before_split(self, shards: int) -> dict[int, bytes]:
        tokens = self._tokens
        self._tokens = {
            child: tokens[child % self._shards] for child in range(shards) if child % self._shards in tokens
        }
        self._staged = {}
        divided: dict[int, dict[bytes, KeyValue]] = {}
        for rows in self._rows.values():
            for key, item in rows.items():
                divided.setdefault(shard_of(self._namespace_prefix + key, shards), {})[key] = item
        self._rows = divided
        return tokens


def _apply_staged(staged: dict[bytes, KeyValue | None], rows: dict[bytes, KeyValue]) -> None:
    for key, item in staged.items():
        if item is None:
            rows.pop(key, None)
        else:
            rows[key] = item
    staged.clear()

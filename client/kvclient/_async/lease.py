"""A lease as its holder has it: a part in each shard where it has keys, and whether it can still be counted on."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Self

from kvclient._async.renewals import Part
from kvclient._backend import async_ as _backend
from kvclient._lease_requests import grant_call
from kvclient._requests import key_bytes
from kvclient.errors import DeadlineExceeded, LeaseEnded
from kvclient.hashing import shard_of
from kvclient.lease_rules import boot_time
from kvclient.types import Bytes

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient


class Lost:
    """As an event that is set when a lease is over. `if lease.lost:` looks at the clock itself, so it is right also in a
    process that has just woken up."""

    def __init__(self, lease: AsyncLease) -> None:
        self._lease = lease

    def is_set(self) -> bool:
        """Whether it is."""
        return bool(self._lease._why_lost())

    __bool__ = is_set

    async def wait(self, timeout: float | None = None) -> bool:
        """Until it is, or for `timeout` seconds; whether it is."""
        lease, until = self._lease, math.inf if timeout is None else time.monotonic() + timeout
        if not self:
            with lease._renewals.mutex:
                while not lease._why and time.monotonic() < until:
                    await lease._changed.wait(until)
        return self.is_set()


class AsyncLease:
    """Made by `kv.lease`. Its client renews it until it is revoked, which leaving `async with` does."""

    def __init__(self, client: AsyncClient, ttl: float, delay: float = 0.0) -> None:
        """`delay`: the cluster keeps it for so much longer than its holder counts on it."""
        self.ttl = ttl
        self._client, self._renewals, self._delay = client, client._renewals, delay
        self._changed = _backend.Condition(self._renewals.mutex)
        self._parts: dict[int, Part] = {}
        self._granting: set[int] = set()
        self._why = self._trouble = ""
        """Why it is over, and why its last renewal failed."""
        self._is_wanted: Callable[[], bool] = lambda: True
        self._on_lost: Callable[[], None] = lambda: None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.revoke()

    @property
    def lost(self) -> Lost:
        """Set when its keys may be gone: a part was not renewed in time, or was revoked. The other parts are revoked then."""
        return Lost(self)

    @property
    def remaining(self) -> float:
        """Seconds for which it will not expire, whatever happens."""
        if self.lost:
            return 0.0
        return max(0.0, min((part.deadline - boot_time() for part in list(self._parts.values())), default=self.ttl))

    def check(self) -> None:
        """Raises `LeaseEnded` if it is lost. Makes no call."""
        if why := self._why_lost():
            raise LeaseEnded(f"the lease is over: {why}")

    async def id_for(self, key: Bytes, *, timeout: float | None = None) -> int:
        """The id of its part in the key's shard, for `Put` and batches; granted if this is its first key there. Raises
        `LeaseEnded`."""
        client, raw, mutex = self._client, key_bytes(key), self._renewals.mutex
        deadline = client.deadline_of(timeout)
        shard = shard_of(raw, await client._count_shards(deadline))
        with mutex:
            while shard in self._granting:
                if time.monotonic() >= deadline:
                    raise DeadlineExceeded("the lease was not granted in time", key=raw)
                await self._changed.wait(deadline)
            if is_first := shard not in self._parts and not self._why:
                self._granting.add(shard)
        if is_first:
            try:
                await self._grant(shard, raw, timeout)
            finally:
                with mutex:
                    self._granting.discard(shard)
                    self._changed.notify_all()
        self.check()
        return self._parts[shard].id

    async def _grant(self, shard: int, key: bytes, timeout: float | None) -> None:
        call = grant_call(key, self.ttl + self._delay)
        response = await self._client._execute(call, timeout)
        with self._renewals.mutex:
            if not self._why:
                self._parts[shard] = Part(self, response.lease, key, response.clock_drift_max)
                self._renewals.add(self._parts[shard], call.sent)

    async def revoke(self) -> None:
        """End it, and delete its keys. Raises nothing: where the cluster cannot be reached it ends by itself."""
        if self.lost:
            return
        with self._renewals.mutex:
            self._end("it was given back")
            for part in self._parts.values():
                self._renewals.remove(part, revoke=False)
        for part in self._parts.values():
            await self._renewals.revoke(part)

    def _why_lost(self) -> str:
        if self._client._home.is_gone():
            return "it belongs to the process that this one was forked from, or to an event loop that has ended"
        with self._renewals.mutex:
            is_late = any(boot_time() >= part.deadline for part in list(self._parts.values()))
            return self._why or (self._late if is_late else "")

    @property
    def _late(self) -> str:
        return f"it was not renewed within {self.ttl:g} s{self._trouble}"

    # With the mutex held.

    def _look(self, now: float) -> None:
        if not self._is_wanted():
            self._lose("the task or thread that held it has ended")
        for part in self._parts.values():
            if now >= part.deadline:
                self._lose(self._late, part)

    def _lose(self, why: str, by: Part | None = None) -> None:
        """The part that is the cause is left to end by itself: that is what a delay is for."""
        if not self._why:
            self._end(why)
            for part in self._parts.values():
                self._renewals.remove(part, revoke=part is not by)
            self._on_lost()

    def _end(self, why: str) -> None:
        self._why = why
        self._changed.notify_all()

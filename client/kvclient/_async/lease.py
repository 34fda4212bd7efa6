"""Leases as the application uses them. `renewals` keeps them alive."""

from __future__ import annotations

import math
import time
from types import TracebackType
from typing import TYPE_CHECKING, Self

from kvclient._async.keepalive import LeaseState, ShardLease
from kvclient._lease_requests import grant_call
from kvclient._requests import key_bytes
from kvclient.errors import DeadlineExceeded, LeaseExpired
from kvclient.types import StrOrBytes
from kvcommon.hashing import shard_of
from kvcommon.lease_ids import boot_time

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient


class Lost:
    """An event that is set when a lease has ended.

    `if lease.lost:` reads the clock itself, so it is also correct in a process that has just woken up.
    """

    def __init__(self, state: LeaseState) -> None:
        self._state = state

    def is_set(self) -> bool:
        """Return True if the lease has ended or may have. Makes no call."""
        return bool(self._state.loss_reason())

    __bool__ = is_set

    async def wait(self, timeout: float | None = None) -> bool:
        """Wait until the lease is lost or `timeout` seconds pass. Return True if it is lost."""
        state = self._state
        until = math.inf if timeout is None else time.monotonic() + timeout
        if not self:
            with state.keepalive.mutex:
                while not state.end_reason and time.monotonic() < until:
                    await state.changed.wait(until)
        return self.is_set()


class AsyncLease:
    """A lease for keys on any shards, made by `kv.lease`.

    The client renews the lease until it is revoked or the client is closed. Leaving `async with` revokes it. A lease that was
    entered and never left is revoked when this object is garbage-collected.
    """

    def __init__(
        self, client: AsyncClient, ttl: float, delay: float = 0.0, *, is_provisional: bool = False
    ) -> None:
        client._enter_process()
        self.ttl = ttl
        self._client = client
        self._state = LeaseState(client._renewals, ttl, delay, is_provisional=is_provisional)

    async def __aenter__(self) -> Self:
        self._state.keepalive.bind(self._state, self, "a lease")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.revoke()

    @property
    def lost(self) -> Lost:
        """Set when the lease's keys may be gone, because it was revoked or a part of it was not renewed in time."""
        return Lost(self._state)

    @property
    def ttl_remaining(self) -> float:
        """The seconds for which the lease will not expire, whatever happens."""
        if self.lost:
            return 0.0
        return max(0.0, min(self._state.deadline - boot_time(), self.ttl))

    def check(self) -> None:
        """Raise `LeaseExpired` if the lease is lost. Makes no call."""
        if reason := self._state.loss_reason():
            raise LeaseExpired(f"the lease is over: {reason}")

    async def id_for(self, key: StrOrBytes, *, timeout: float | None = None) -> int:
        """Return the lease's id in the shard of `key`, for `Put` and batches. The first use in a shard makes a call.

        Args:
            key: A key that is to be written with this lease.
            timeout: Seconds for the call; by default the client's timeout.

        Raises:
            LeaseEnded: The lease is lost or was revoked.
        """
        state = self._state
        raw = key_bytes(key)
        deadline = self._client.deadline_of(timeout)
        self.check()
        shard = shard_of(raw, await self._client._count_shards(deadline))
        is_first = False
        try:
            with state.keepalive.mutex:
                while shard in state.granting:
                    if time.monotonic() >= deadline:
                        raise DeadlineExceeded("the lease was not granted in time", key=raw)
                    await state.changed.wait(deadline)
                if is_first := shard not in state.parts and not state.end_reason:
                    state.granting.add(shard)
            if is_first:
                await self._grant(shard, raw, timeout)
        finally:
            if is_first:
                with state.keepalive.mutex:
                    state.granting.discard(shard)
                    state.changed.notify_all()
        self.check()
        return state.parts[shard].id

    async def revoke(self) -> None:
        """End the lease and delete its keys, in all shards at once.

        Waits for at most the client's timeout and raises nothing. If the cluster cannot be reached, or the caller is cancelled,
        the revocation continues in the background; if that fails too, the lease expires.
        """
        await self._state.keepalive.release(self._state)

    async def _grant(self, shard: int, key: bytes, timeout: float | None) -> None:
        state = self._state
        call = grant_call(key, self.ttl + state.delay)
        response = await self._client._execute(call, timeout)
        part = ShardLease(state, response.lease, key, response.clock_drift_max, self._client._execute_at_once)
        with state.keepalive.mutex:
            if not state.end_reason:
                state.keepalive.add(part, call.sent)

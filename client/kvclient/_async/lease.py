"""Leases as the application uses them. The `keepalive` module renews them."""

from __future__ import annotations

import time
from typing import Self

from kvclient import _hints
from kvclient._async.context import ClientContext
from kvclient._async.keepalive import POLL_S, LeaseState, ShardLease
from kvclient._backend import async_ as _backend
from kvclient._lease_requests import LeaseHandle, grant_call
from kvclient._namespace import ROOT, Namespace
from kvclient._requests import deadline_after, key_bytes, wait_seconds
from kvclient.errors import DeadlineExceeded, LeaseExpired
from kvclient.types import Duration, StrOrBytes
from kvcommon.hashing import shard_of
from kvcommon.lease_ids import shard_of_lease
from kvcommon.portable import boot_time


class AsyncLossEvent:
    """An event that is set when a lease or a lock has ended, or may have.

    The event is true when it is set. Testing it reads the clock, so `if lease.lost:` is also correct in a
    process that has just been resumed.
    """

    def __init__(self, state: LeaseState) -> None:  # noqa: DOC101, DOC103
        self._state = state

    def is_set(self) -> bool:
        """Check the event without sending a request.

        Returns:
            True if the lease has ended or may have.
        """
        return bool(self._state.loss_reason())

    __bool__ = is_set

    async def wait(self, wait_timeout: Duration | None = None) -> bool:
        """Wait until the lease is lost.

        Args:
            wait_timeout: Seconds to wait. None waits indefinitely.

        Returns:
            True if the lease is lost, False if the time ran out first.
        """
        state = self._state
        until = deadline_after(wait_seconds(wait_timeout))
        if not self:
            with state.keepalive.mutex:
                while not state.end_reason and time.monotonic() < until:
                    await state.changed.wait(until)
        return self.is_set()


@_hints.explains_mistakes(_hints.LEASE)
class AsyncLease(LeaseHandle):
    """A lease, whose keys are deleted when it ends. Create it with `kv.lease`.

    The client renews the lease until it is revoked or the client is closed. Leaving `async with` revokes it.
    A lease that was entered and never left is revoked when this object is garbage-collected.
    """

    def __init__(  # noqa: DOC101, DOC103
        self, context: ClientContext, state: LeaseState, namespace: Namespace = ROOT
    ) -> None:
        self._context = context
        self._namespace = namespace
        self._state = state

    async def __aenter__(self) -> Self:
        self._state.keepalive.bind(self._state, self, "a lease")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.revoke()

    @property
    def ttl(self) -> float:
        """The seconds for which the lease lives after each renewal."""
        return self._state.ttl

    @property
    def lost(self) -> AsyncLossEvent:
        """The event that is set when the lease was revoked or was not renewed in time."""
        return AsyncLossEvent(self._state)

    @property
    def ttl_remaining(self) -> float:
        """The seconds for which the lease will not expire, even if it is not renewed again."""
        if self.lost:
            return 0.0
        return max(0.0, min(self._state.deadline - boot_time(), self.ttl))

    def check(self) -> None:
        """Verify that the lease is still live, without sending a request.

        Raises:
            LeaseExpired: The lease is lost or was revoked.
        """
        if reason := self._state.loss_reason():
            raise LeaseExpired(f"the lease has ended: {reason}")

    async def id_for(self, key: StrOrBytes, *, timeout: Duration | None = None) -> int:
        """Get the lease's id in the shard of a key. The first use in a shard sends a request.

        Writes accept the lease object itself, so the id is needed only to pass the lease to another program.

        Args:
            key: A key that is to be written with this lease.
            timeout: Seconds for the request. None uses the client's default.

        Returns:
            The id, which is valid for all keys in that shard.

        Raises:
            LeaseExpired: The lease is lost or was revoked.
        """
        return await self.id_for_full_key(self._namespace.full_key(key), timeout=timeout)

    async def id_for_full_key(self, key: StrOrBytes, *, timeout: Duration | None = None) -> int:
        """Work like `id_for`, but do not add the prefix of the namespace in which the lease was created.

        Args:
            key: A key together with the prefix of its namespace.
            timeout: Seconds for the request. None uses the client's default.

        Returns:
            The id, which is valid for all keys in that shard.
        """
        state = self._state
        raw = key_bytes(key)
        deadline = self._context.deadline(timeout)
        self.check()
        topology = self._context.executor.topology
        shards = await topology.count_shards(deadline)
        shard = shard_of(raw, shards)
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
        while shards == await topology.count_shards(deadline):
            self.check()
            if shard in state.parts:
                return state.parts[shard].id
            if time.monotonic() >= deadline:
                raise DeadlineExceeded("the cluster's new map did not arrive in time", key=raw)
            topology.refresh_soon()  # The grant has reached another shard, so the cluster was recreated.
            await _backend.sleep(POLL_S)
        return await self.id_for_full_key(key, timeout=timeout)  # The number of shards has changed.

    async def revoke(self) -> None:
        """End the lease and delete its keys, in all shards concurrently.

        This waits for at most the client's default timeout and raises nothing. If the cluster is unreachable
        or the caller is cancelled, the revocation continues in the background. If that fails too, the lease
        expires.
        """
        await self._state.keepalive.release(self._state)

    async def _grant(self, shard: int, key: bytes, timeout: Duration | None) -> None:
        state = self._state
        call = grant_call(key, self.ttl + state.delay)
        response = await self._context.execute(call, timeout)
        part = ShardLease(
            state, response.lease, key, response.clock_drift_max, self._context.execute_unqueued
        )
        with state.keepalive.mutex:
            # Around a split, two grants can reach the same shard. The later one stays empty, and expires.
            if not state.end_reason and shard_of_lease(part.id) not in state.parts:
                state.keepalive.add(part, call.sent)

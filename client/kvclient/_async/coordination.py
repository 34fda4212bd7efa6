"""Leases, and what is made of them: signatures and defaults of locks, semaphores, elections and barriers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Literal

from kvclient._async.barrier import Party
from kvclient._async.lease import AsyncLease
from kvclient._async.lock import AsyncLock, LockOptions
from kvclient._async.lock_key import queue_prefix
from kvclient._async.watch_api import Watching
from kvclient._lease_requests import LEASE_TTL_S, Duration, leases_call, revoke_call, seconds
from kvclient._requests import RANGE_LIMIT_MAX, TIMEOUT_S_MAX, invalid, quoted, value_bytes
from kvclient.types import StrOrBytes, KeyValue, LeaseStatus

TTL_S = 15.0


class Coordination(Watching):
    """Read docs/locks.md first. `ttl` is how long a holder that has died is in the way, and about how long a living one can do
    without the cluster: seconds, 5 or more."""

    def lease(self, ttl: Duration = TTL_S) -> AsyncLease:
        """A lease for keys on any shards, which are deleted when this process no longer renews it.

        Use it as `async with kv.lease(15) as lease: await kv.put("worker/7", address, lease=lease)`.
        """
        return AsyncLease(self._carrier(), seconds("ttl", ttl, LEASE_TTL_S))

    async def list_leases(self, *, timeout: float | None = None) -> AsyncIterator[LeaseStatus]:
        """All that live in the cluster; a lease of the SDK is one for each shard where it has keys."""
        client = self._carrier()
        after = 0
        while page := (await client._execute(leases_call(after), timeout)).leases:
            for one in page:
                yield LeaseStatus(one.lease, one.ttl_ms / 1e3, one.left_ms / 1e3, tuple(one.keys))
            after = page[-1].lease

    async def revoke_lease(self, lease: int, *, timeout: float | None = None) -> bool:
        """End anybody's lease by its id; whether it lived. Its holder hears of that only with its next renewal. After an error
        it may have ended or not: ask again."""
        return bool((await self._carrier()._execute(revoke_call(None, lease), timeout)).found)

    def lock(
        self,
        name: StrOrBytes,
        *,
        ttl: Duration = TTL_S,
        timeout: Duration | None = None,
        limit: int = 1,
        value: StrOrBytes | None = None,
        delay: Duration = 0.0,
        on_loss: Literal["cancel", "tell"] = "cancel",
    ) -> AsyncLock:
        """Return a fair lock, for `async with kv.lock("nightly") as lock` or for `acquire()` and `release()`.

        Args:
            name: The lock's name, without braces.
            ttl: Seconds, 5 or more, after which the lock of a dead holder ends.
            timeout: Seconds that `async with` waits before it raises `LockTimeout`. None waits forever, also through outages
                of the cluster. 0 tries once.
            limit: How many may hold the lock at once. All users of a name must give the same limit.
            value: What `holders` and `leaders` show; by default the host name and the process id.
            delay: Additional seconds that the next holder waits after a loss.
            on_loss: With "cancel", leaving the block or releasing a lost lock raises `LockLost`, and on asyncio the task that
                entered the block is cancelled at the loss. A thread must call `lock.check()` before each effect. With "tell",
                only `lock.lost` is set.

        Raises:
            InvalidArgument: An argument is out of range.
        """
        if on_loss not in ("cancel", "tell"):
            raise invalid("on_loss", f"{quoted(on_loss)} is neither 'cancel' nor 'tell'")
        ttl = seconds("ttl", ttl, LEASE_TTL_S)
        options = LockOptions(
            prefix=queue_prefix("lock", name),
            ttl=ttl,
            timeout=_patience(timeout),
            limit=_count("limit", limit),
            value=None if value is None else value_bytes(value),
            delay=seconds("delay", delay, (0, LEASE_TTL_S[1] - ttl)),
            raises_on_loss=on_loss == "cancel",
        )
        return AsyncLock(self._carrier(), options)

    async def lock_queue(self, name: StrOrBytes, *, limit: int = 1, timeout: float | None = None) -> list[KeyValue]:
        """The first `limit` in a lock's line, the oldest first, each with its `value`, and its token as `revision`."""
        line = self._carrier().range(
            prefix=queue_prefix("lock", name), limit=limit, reverse=True, timeout=timeout
        )
        found = []
        async for ticket in line:
            found.append(ticket)
        return found

    async def leaders(self, name: StrOrBytes) -> AsyncIterator[KeyValue | None]:
        """An election is a lock with a `value`: who holds it now, as in `holders`, and again whenever that is another one;
        None: nobody. A slow loop skips those that have come and gone."""
        async with self.mirror(queue_prefix("lock", name)) as line:

            def first() -> KeyValue | None:
                return max(line.values(), key=lambda ticket: ticket.key, default=None)

            def has_changed() -> bool:
                return first() != leader

            while True:
                yield (leader := first())
                await line.wait_for(has_changed)

    async def barrier(
        self, name: StrOrBytes, parties: int, *, ttl: Duration = TTL_S, timeout: Duration | None = None
    ) -> None:
        """Wait until `parties` callers wait at this barrier. Then all of them continue, and the barrier can be used again.

        Args:
            name: The barrier's name, without braces.
            parties: How many callers must arrive.
            ttl: Seconds, 5 or more, for which a caller that has died still counts.
            timeout: Seconds to wait. None waits forever, also through outages of the cluster.

        Raises:
            LockTimeout: Too few callers arrived in time.
        """
        party = Party(self._carrier(), queue_prefix("barrier", name), _count("parties", parties))
        await party.wait(seconds("ttl", ttl, LEASE_TTL_S), _patience(timeout))


def _count(field: str, count: int) -> int:
    if isinstance(count, bool) or not isinstance(count, int) or not 1 <= count < RANGE_LIMIT_MAX:
        raise invalid(field, f"{quoted(count)} is not a whole number from 1 to {RANGE_LIMIT_MAX - 1}")
    return count


def _patience(timeout: Duration | None) -> float | None:
    return None if timeout is None else seconds("timeout", timeout, (0, TIMEOUT_S_MAX))

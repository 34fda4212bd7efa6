"""The client class, which combines the key-value operations with sessions, leases, locks and elections."""

from __future__ import annotations

import random
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Literal

from kvclient import _hints
from kvclient._async.barrier import Party
from kvclient._async.context import ClientContext
from kvclient._async.election import AsyncElection
from kvclient._async.keepalive import LeaseState
from kvclient._async.keyspace import AsyncKeyspace
from kvclient._async.lease import AsyncLease
from kvclient._async.lock import AsyncLock
from kvclient._async.session import AsyncSession
from kvclient._lease_requests import LEASE_TTL_S, leases_call, revoke_call
from kvclient._lock_options import checked_count, lock_options, queue_prefix
from kvclient._metrics import DurationMetric
from kvclient._namespace import ROOT
from kvclient._requests import deadline_after, locate_call, seconds, wait_seconds
from kvclient._tracing import Tracing
from kvclient.errors import ClientClosed
from kvclient.types import Duration, KeyValue, LeaseStatus, Location, Statistics, StrOrBytes
from kvclient.uri import ClusterUri

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.trace import TracerProvider

TTL_S_DEFAULT = 15.0


@_hints.explains_client_mistakes
class AsyncClient(AsyncKeyspace):
    """A client of a kvnode cluster. Create one with `kvclient.connect` and share it within the process.

    The client connects at its first operation. `async with` and `open` connect at once, so that a wrong
    address is reported early. Every operation can raise a `KvError`, such as `Unavailable`,
    `DeadlineExceeded` or `InvalidArgument`. Every duration is a number of seconds or a timedelta.
    """

    def __init__(  # noqa: DOC101, DOC103
        self,
        uri: ClusterUri,
        tracer_provider: TracerProvider | None = None,
        rng: random.Random | None = None,
        meter_provider: MeterProvider | None = None,
    ) -> None:
        namespace = ROOT.child(uri.namespace) if uri.namespace else ROOT
        durations = DurationMetric(meter_provider)
        context = ClientContext(uri, Tracing(tracer_provider), durations, rng or random.Random())
        super().__init__(context, namespace)

    async def __aenter__(self) -> AsyncClient:
        try:
            await self.open()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def open(self, *, wait_timeout: Duration | None = 0) -> None:
        """Connect and fetch the cluster map, unless the client already has one.

        If the cluster could not be reached, the client can still be used or opened again.

        Args:
            wait_timeout: Seconds to wait for a cluster that is still starting. None waits indefinitely. The
                default of 0 fails as soon as every address has refused. If an address does not respond, the
                client keeps trying for its default timeout, unless `fail_fast` is set.

        Raises:
            Unavailable: No node could be reached.
            DeadlineExceeded: The only given node did not respond in time.
            ClientClosed: The client was closed. Create a new one.
        """
        if self._context.is_closed:
            raise ClientClosed("the client is closed", definite=True)
        deadline = self._context.deadline(None)
        wait_s = wait_seconds(wait_timeout)
        if wait_s != 0:
            deadline = deadline_after(wait_s)
        executor = self._context.executor
        await executor.topology.wait_for_map(
            deadline, retry=wait_s != 0, fail_fast=executor.fails_fast and wait_s == 0
        )

    async def close(self) -> None:
        """Release the client's locks and leases, end its watches, and close its connections.

        Queued operations fail with `ClientClosed`, and writes in flight with `OutcomeUnknown`. If the cluster
        is unreachable, closing takes at most the client's default timeout. Closing in a forked child does not
        affect the parent's locks and connections.

        Closing a view from `namespace` does nothing, because its connections and locks belong to its client.
        """
        if self.prefix == self._context.uri.namespace:
            await self._context.close()

    def session(self, token: bytes | str | None = None) -> AsyncSession:
        """Create a session, whose reads see its own writes and never go back in time.

        Args:
            token: The `token` or `token_text` of another session, or the `resume_token` of a watch, to
                continue from there. None or an empty token starts a new session.

        Returns:
            The session. It need not be closed.

        Raises:
            SessionInvalid: The token is malformed.
        """
        return AsyncSession(self._context, self._namespace, token)

    async def locate(self, key: StrOrBytes, *, timeout: Duration | None = None) -> Location:
        """Look up where a key is stored. The key need not exist.

        Args:
            key: The key to locate.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            The key's shard, leader and replicas, as one node currently knows them.
        """
        response = await self._execute(locate_call(self._namespace.full_key(key)), timeout)
        return Location(
            shard=response.shard,
            leader=response.leader,
            replicas=tuple(response.replicas),
            epoch=response.epoch,
        )

    async def ping(self, *, timeout: Duration | None = None) -> float:
        """Check that a node responds and accepts the client's credentials.

        This needs no permission, and it does not show that a majority is up. To check that, read a key.

        Args:
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            The seconds until the response, including the time to connect and to retry.

        Raises:
            Unavailable: No node could be reached.
            Unauthenticated: The node rejected the credentials.
        """
        started = time.monotonic()
        await self.locate("-", timeout=timeout)
        return time.monotonic() - started

    def statistics(self) -> Statistics:
        """Report the outcomes and latencies of this client's operations. A forked child counts from zero.

        Returns:
            A snapshot of all operations since the client was created, including those of its sessions,
            batches and transactions.
        """
        self._context.enter_process()
        return self._context.executor.counters.statistics()

    def lease(self, ttl: Duration = TTL_S_DEFAULT) -> AsyncLease:
        """Create a lease. Its keys are deleted when this process stops renewing it.

        Args:
            ttl: Seconds, from 5 to 86,400, for which the keys outlive this process. It is also about the
                longest outage of the cluster that the lease survives.

        Returns:
            The lease, which can be used for keys in any shard.

        Raises:
            InvalidArgument: `ttl` is out of range.

        Example:
            async with kv.lease(15) as lease:
                await kv.put("worker/7", address, lease=lease)
        """
        self._context.enter_process()
        state = LeaseState(self._context.keepalive, seconds("ttl", ttl, LEASE_TTL_S))
        return AsyncLease(self._context, state, self._namespace)

    async def list_leases(self, *, timeout: Duration | None = None) -> AsyncIterator[LeaseStatus]:
        """Iterate over the live leases of all clients.

        In a namespace, this skips the leases none of whose first four keys is in the namespace.

        Args:
            timeout: Seconds for each page of leases. None uses the client's default.

        Yields:
            The status of each lease. A lease object appears once for each shard in which it was used.
        """
        prefix = self.prefix
        after = 0
        while page := (await self._execute(leases_call(after), timeout)).leases:
            for lease in page:
                keys = tuple(key.removeprefix(prefix) for key in lease.keys if key.startswith(prefix))
                if keys or not prefix:
                    yield LeaseStatus(
                        id=lease.lease, ttl=lease.ttl_ms / 1e3, ttl_remaining=lease.left_ms / 1e3, keys=keys
                    )
            after = page[-1].lease

    async def revoke_lease(self, lease_id: int, *, timeout: Duration | None = None) -> bool:
        """Revoke any client's lease and delete its keys. The holder learns of it only at its next renewal.

        After an error the lease may or may not be revoked, and it is safe to call this method again.

        Args:
            lease_id: The id from `list_leases`, or the `lease` field of one of the lease's keys.
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            True if the lease was live.
        """
        return bool((await self._execute(revoke_call(None, lease_id), timeout)).found)

    def lock(
        self,
        name: StrOrBytes,
        *,
        ttl: Duration = TTL_S_DEFAULT,
        wait_timeout: Duration | None = None,
        value: StrOrBytes | None = None,
        lock_delay: Duration = 0.0,
        on_loss: Literal["cancel", "notify"] = "cancel",
    ) -> AsyncLock:
        """Create a fair distributed lock. docs/locks.md explains what a lock can and cannot guarantee.

        Args:
            name: The name of the lock, without braces.
            ttl: Seconds, 5 or more, after which the lock of a dead holder is released.
            wait_timeout: Seconds to wait for the lock. None waits indefinitely, also through outages of the
                cluster, and 0 tries once. `async with` then raises `LockTimeout`.
            value: The value that `lock_queue` shows for this holder. Defaults to "host:pid".
            lock_delay: Extra seconds before the next holder gets the lock after this holder's lease expired.
            on_loss: With "cancel", releasing a lost lock raises `LockLost`, and on asyncio the task that
                entered the block is cancelled at the loss. A thread must call `lock.check()` before each side
                effect. With "notify", only `lock.lost` is set.

        Returns:
            The lock, which is not acquired yet.

        Raises:
            InvalidArgument: An argument is out of range.

        Example:
            async with kv.lock("nightly", wait_timeout=30) as lock:
                await write_report(lock.fencing_token)
        """
        options = lock_options(self._namespace, name, 1, ttl, wait_timeout, value, lock_delay, on_loss)
        return AsyncLock(self._context, options)

    def semaphore(
        self,
        name: StrOrBytes,
        n: int,
        *,
        ttl: Duration = TTL_S_DEFAULT,
        wait_timeout: Duration | None = None,
        value: StrOrBytes | None = None,
        lock_delay: Duration = 0.0,
        on_loss: Literal["cancel", "notify"] = "cancel",
    ) -> AsyncLock:
        """Create a fair distributed semaphore: a lock that up to `n` holders can have at once.

        Args:
            name: The name of the semaphore, without braces. A lock with the same name is the same queue.
            n: The number of slots, from 1 to 999. All users of the name must pass the same number.
            ttl: Seconds, 5 or more, after which the slot of a dead holder is released.
            wait_timeout: Seconds to wait for a slot. None waits indefinitely, and 0 tries once.
            value: The value that `lock_queue` shows for this holder. Defaults to "host:pid".
            lock_delay: Extra seconds before the next holder gets the slot after this holder's lease expired.
            on_loss: "cancel" or "notify", as for `lock`.

        Returns:
            A lock object for one slot. Create one for each concurrent holder.

        Raises:
            InvalidArgument: An argument is out of range.

        Example:
            async with kv.semaphore("exports", 3):
                await export()
        """
        options = lock_options(self._namespace, name, n, ttl, wait_timeout, value, lock_delay, on_loss)
        return AsyncLock(self._context, options)

    async def lock_queue(
        self, name: StrOrBytes, *, limit: int | None = None, timeout: Duration | None = None
    ) -> list[KeyValue]:
        """List the holders and waiters of a lock, a semaphore or an election.

        Args:
            name: The name of the lock.
            limit: The maximum number of entries. None returns all.
            timeout: Seconds for each page of entries. None uses the client's default.

        Returns:
            The entries in order of arrival, so the holders come first. The `value` of an entry identifies its
            owner, and its `revision` is the owner's fencing token.
        """
        entries = self.range(prefix=queue_prefix("lock", name), limit=limit, reverse=True, timeout=timeout)
        return [entry async for entry in entries]

    def election(
        self, name: StrOrBytes, *, ttl: Duration = TTL_S_DEFAULT, lock_delay: Duration = 0.0
    ) -> AsyncElection:
        """Create a handle with which to campaign in a leader election, or to observe it.

        Args:
            name: The name of the election, without braces. A lock with the same name is the same queue.
            ttl: Seconds, 5 or more, after which a dead leader is replaced.
            lock_delay: Extra seconds before the next candidate is elected after this one's lease expired.

        Returns:
            The election. Creating it sends no request.

        Raises:
            InvalidArgument: An argument is out of range.
        """
        options = lock_options(self._namespace, name, 1, ttl, None, None, lock_delay, "notify")
        return AsyncElection(self._context, self._namespace, options)

    async def barrier(
        self,
        name: StrOrBytes,
        parties: int,
        *,
        ttl: Duration = TTL_S_DEFAULT,
        wait_timeout: Duration | None = None,
    ) -> None:
        """Wait until `parties` callers have arrived. All of them then continue, and the barrier is reusable.

        Args:
            name: The name of the barrier, without braces.
            parties: The number of callers that must arrive, from 1 to 999.
            ttl: Seconds, 5 or more, for which a caller that has died still counts.
            wait_timeout: Seconds to wait. None waits indefinitely, also through outages of the cluster.

        Raises:
            LockTimeout: Too few callers arrived in time.
        """
        prefix = self._namespace.full_key(queue_prefix("barrier", name))
        party = Party(self._context, prefix, checked_count("parties", parties))
        await party.wait(seconds("ttl", ttl, LEASE_TTL_S), wait_seconds(wait_timeout))

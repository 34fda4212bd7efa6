"""Leader election: a lock whose holder publishes a value that other clients can read and observe."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from typing import Self

from kvclient import _hints
from kvclient._async.context import ClientContext
from kvclient._async.keyspace import AsyncKeyspace
from kvclient._async.lock import AsyncLock, acquired_lock
from kvclient._async.lock_key import Withdrawal
from kvclient._lock_options import LockOptions
from kvclient._namespace import Namespace
from kvclient._requests import value_bytes, wait_seconds
from kvclient.errors import InvalidArgument
from kvclient.types import Duration, KeyValue, StrOrBytes


@_hints.explains_mistakes(_hints.ELECTION)
class AsyncElection:
    """An election in which candidates become the leader in order of arrival. Create it with `kv.election`.

    Leaving `async with` resigns. Leadership also ends when its lease is lost, when the client is closed, and
    when this object and the lock that `campaign` returned are garbage-collected.

    Example:
        async with kv.election("scheduler") as election:
            leadership = await election.campaign("10.0.0.7:8080")
            while not leadership.lost:
                await schedule(leadership.fencing_token)
    """

    def __init__(  # noqa: DOC101, DOC103
        self, context: ClientContext, namespace: Namespace, options: LockOptions
    ) -> None:
        self._context = context
        self._keyspace = AsyncKeyspace(context, namespace)
        self._queue = options.prefix.removeprefix(namespace.prefix)
        self._options = options
        self._leadership: AsyncLock | None = None
        self._campaigns: list[Withdrawal] = []
        """The campaigns that are still waiting, in order."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.resign()

    async def campaign(
        self, value: StrOrBytes | None = None, *, wait_timeout: Duration | None = None
    ) -> AsyncLock:
        """Wait until this candidate is the leader.

        The caller is not interrupted when it loses the leadership, so check `lost` of the result. A candidate
        that is already the leader must resign before it campaigns again, or it waits for itself.

        Args:
            value: The value that `leader` and `observe` report. Defaults to "host:pid".
            wait_timeout: Seconds to wait. None waits indefinitely, and 0 tries once.

        Returns:
            The lock that represents the leadership, with `fencing_token`, `lost`, `check` and `is_owner`.

        Raises:
            LockTimeout: After `wait_timeout`, another candidate was still the leader or the cluster was
                unreachable.
            LockLost: `resign` withdrew the campaign while it was waiting.
            KvError: The cluster rejected the caller, or was unreachable for a caller that does not wait.
        """
        wait_s = wait_seconds(wait_timeout)
        options = replace(self._options, value=None if value is None else value_bytes(value))
        withdrawal = Withdrawal()
        self._campaigns.append(withdrawal)
        try:
            lock = await acquired_lock(self._context, options, wait_s, withdrawal)
            self._leadership = lock
        finally:
            self._campaigns.remove(withdrawal)
        return lock

    async def resign(self) -> None:
        """Release the leadership, and withdraw any `campaign` of this object that is still waiting.

        A withdrawn campaign raises `LockLost`. This does nothing if this candidate neither leads nor waits.
        """
        # A campaign on another thread sets `_leadership` before it leaves the list, so read the list first.
        campaigns = self._campaigns.copy()
        lock = self._leadership
        self._leadership = None
        try:
            # Withdraw all campaigns before the first wait, so that none is elected if this call is cancelled.
            for withdrawal in reversed(campaigns):
                await withdrawal.request()
            for withdrawal in campaigns:
                await withdrawal.wait_removed()
        finally:
            if lock is not None:
                with suppress(InvalidArgument):  # The application has released the lock itself.
                    await lock.release()

    async def leader(self, *, timeout: Duration | None = None) -> KeyValue | None:
        """Read the current leader with a strong read.

        Args:
            timeout: Seconds for the read. None uses the client's default.

        Returns:
            The leader's queue entry, or None if there is no leader. Its `value` is the value of the campaign,
            and its `revision` is the leader's fencing token.
        """
        async for entry in self._keyspace.range(prefix=self._queue, limit=1, reverse=True, timeout=timeout):
            return entry
        return None

    async def observe(self) -> AsyncIterator[KeyValue | None]:
        """Follow the leader. A slow consumer skips leaders that were elected and replaced in the meantime.

        Yields:
            The current leader as `leader` returns it, first at once and then after each change.
        """
        async with self._keyspace.mirror(self._queue) as queue:

            def head() -> KeyValue | None:
                return max(queue.values(), key=lambda entry: entry.key, default=None)

            def has_changed() -> bool:
                return head() != leader

            while True:
                yield (leader := head())
                await queue.wait_for(has_changed)

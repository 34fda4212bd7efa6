"""Locks and semaphores. A ticket with fewer than `limit` tickets ahead holds the lock; docs/locks.md states the limits of that.

A waiter watches its own ticket and the `limit` nearest ones ahead, one of which must go before it can hold the lock. So the
queue is fair, and a release wakes at most `limit` waiters.

Invariant: a lock is held until it is released, its lease is lost, its client is closed or the lock object is garbage-collected.
The task or thread that acquired it plays no part in that.
"""

from __future__ import annotations

import math
import os
import time
import weakref
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Self

from kvclient._async.lease import Lost
from kvclient._async.lock_key import LockKey, queue_name, read_queue, this_process, wait_in_queue
from kvclient._backend import async_ as _backend
from kvclient._lease_requests import Duration, seconds
from kvclient._requests import TIMEOUT_S_MAX, invalid
from kvclient.errors import ClientClosed, LockTimeout
from kvclient.expressions import Compare, Key

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient

QUEUE_TIMEOUT_S_MIN = 0.25
"""A caller with a shorter timeout polls and does not join the queue. A queue of such callers would consist of tickets that are
about to be withdrawn, and none of them would reach its head in time."""
POLL_S = 0.025
LOCAL_POLL_S = 0.25
"""The interval at which a caller that waits for another user of the same lock object checks for a closed client."""


@dataclass(frozen=True, slots=True)
class LockOptions:
    """The validated arguments of `kv.lock`. Times are in seconds."""

    prefix: bytes
    ttl: float
    timeout: float | None
    limit: int
    value: bytes | None
    delay: float
    raises_on_loss: bool


class _Use:
    """One use of a lock object, from the call that acquires the lock until its release."""

    def __init__(self, is_block: bool) -> None:
        self.is_block = is_block
        self.caller = _backend.current_caller()
        self.pid = os.getpid()
        self.ticket: LockKey | None = None
        self.body: _backend.CancelScope | None = None
        self.wakeup: _backend.Future | None = None
        self.is_over = False

    def blocks(self, other: _Use) -> bool:
        """Return True if `other` must wait for this use.

        A use whose lock is lost still blocks other callers: its code may be running, and its `check()` must keep failing.
        """
        if self.is_over or self.pid != other.pid:
            return False
        is_lost = self.ticket is not None and bool(self.ticket.state.end_reason or self.ticket.state.is_late)
        return self.is_block or not is_lost or self.caller != other.caller


class AsyncLock:
    """A distributed lock, made by `kv.lock`. Use it with `async with`, or call `acquire` and `release`.

    Like `threading.Lock`, the object can be used again after a release, can be shared, can be released by another task or
    thread than the one that acquired it, and is not reentrant. One object has one holder at a time, also if `limit` is above 1.
    """

    def __init__(self, client: AsyncClient, options: LockOptions) -> None:
        self._client = client
        self._options = options
        self._name = queue_name(options.prefix)
        self._ticket: LockKey | None = None
        """The ticket of the latest acquisition."""
        self._uses: list[weakref.ref[_Use]] = []
        """The users of this object, in order. A use that a signal handler has interrupted drops out when it is collected."""
        self._to_release: list[_Use] = []
        """Holds the use between an acquisition and its release. `pop` gives it to exactly one of two concurrent releases."""
        self._released_blocks: list[object] = []
        """The callers whose block is still open although its lock has been released."""

    async def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:
        """Acquire the lock. Keep a reference to this object for as long as the lock is to be held.

        Unlike `async with`, this never cancels the caller when the lock is lost. Use `check` or `lost`.

        Args:
            blocking: If False, try once and do not wait.
            timeout: Seconds to wait. None uses the timeout given to `kv.lock`, and -1 waits forever.

        Returns:
            True if the lock was acquired, False if it was not free in time.

        Raises:
            KvError: The cluster refused the caller, or could not be reached by a caller that does not wait.
        """
        if not blocking and timeout not in (None, -1):
            raise invalid("timeout", "cannot be given with blocking=False")
        wait_s = self._options.timeout if blocking else 0
        if blocking and timeout is not None:
            wait_s = None if timeout == -1 else seconds("timeout", timeout, (0, TIMEOUT_S_MAX))
        try:
            await self._acquire(_Use(is_block=False), wait_s)
        except LockTimeout:
            return False
        return True

    async def release(self) -> None:
        """Release the lock.

        Waits for at most the client's timeout. If the cluster cannot be reached, or the caller is cancelled, the release
        continues in the background; if that fails too, the lock ends with its `ttl`.

        Raises:
            LockLost: The lock was lost before this release, unless `on_loss="tell"` was given.
            InvalidArgument: This object does not hold the lock.
        """
        use = self._take_use()
        if use.is_block:
            self._released_blocks.append(use.caller)
        await self._release(use, self._options.raises_on_loss)

    async def locked(self) -> bool:
        """Return True if any process holds the lock, or all `limit` slots of a semaphore. This is a strong read."""
        queue, _ = await read_queue(self._client, self._options.prefix, b"", self._options.limit, None, None)
        return len(queue) >= self._options.limit

    def owned(self) -> bool:
        """Return True if this object holds the lock and has not lost it. Makes no call."""
        return self._ticket is not None and not self._ticket.lease.lost

    @property
    def fencing_token(self) -> int:
        """The fencing token of the latest acquisition. Every later holder has a greater one.

        Send it with each effect, and have the resource refuse a token below the greatest that it has seen.
        """
        return self._latest().revision

    @property
    def lost(self) -> Lost:
        """Set when another process may hold the lock: `if lock.lost:`, `await lock.lost.wait()`."""
        return self._latest().lease.lost

    @property
    def ttl_remaining(self) -> float:
        """The seconds for which the lock's lease will not expire, whatever happens."""
        return self._latest().lease.ttl_remaining

    def check(self) -> None:
        """Raise `LockLost` if the lock is lost or was released. Makes no call."""
        self._latest().check()

    def is_owner(self) -> Compare:
        """Return a comparison for `kv.txn().if_(...)` that is true only while the lock is held, whatever any clock says."""
        return Key(self._latest().key).exists()

    async def __aenter__(self) -> Self:
        use = _Use(is_block=True)
        await self._acquire(use, self._options.timeout)
        if self._options.raises_on_loss:
            use.body = _backend.CancelScope()
            self._latest().state.on_lost = use.body.interrupt
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._released_blocks and (caller := _backend.current_caller()) in self._released_blocks:
            self._released_blocks.remove(caller)
            if all(use.caller != caller for use in self._to_release):
                return  # The present holder, if there is one, is another user of this object.
        if self._to_release:
            use = self._take_use()
            was_interrupted = use.body is not None and use.body.leave(error)
            await self._release(use, self._options.raises_on_loss and (was_interrupted or error is None))

    def _latest(self) -> LockKey:
        if self._ticket is None:
            raise invalid("lock", f"{self._name} has not been acquired; use `async with`, or call acquire()")
        return self._ticket

    async def _acquire(self, use: _Use, timeout: float | None) -> None:
        late = f"{self._name} was not free within {timeout:g} s" if timeout else f"{self._name} is held"
        self._client.until(
            None
        )  # This reports a wrong event loop, and replaces the state of a forked client.
        until = math.inf if timeout is None else time.monotonic() + timeout
        try:
            if not await self._wait_for_earlier_uses(use, until):
                raise LockTimeout(late)
            step = self._try if timeout is not None and timeout < QUEUE_TIMEOUT_S_MIN else self._advance
            left = timeout and max(until - time.monotonic(), 1e-6)
            use.ticket = await wait_in_queue(self._new_ticket, step, left, late)
            self._ticket = use.ticket
            self._to_release = [use]
        except BaseException:
            if use.ticket is not None:  # A signal handler has raised.
                self._to_release = []
            await self._release(use, raises_if_lost=False)
            raise

    async def _wait_for_earlier_uses(self, use: _Use, until: float) -> bool:
        """Wait until no earlier use of this object blocks `use`. Return False if the monotonic time `until` comes first."""
        client = self._client
        with client._mutex:
            self._uses = [weakref.ref(one) for one in (*self._live_uses(), use)]
        while True:
            if client._closed:
                raise ClientClosed("the client is closed", definite=True)
            with client._mutex:
                uses = self._live_uses()
                earlier = uses[: uses.index(use)]
                if not any(one.blocks(use) for one in earlier):
                    for one in earlier:
                        one.is_over = True
                    return True
                wakeup = use.wakeup = _backend.Future(client._alarm)
            del uses, earlier  # These references would keep an interrupted use from being collected.
            if time.monotonic() >= until:
                return False
            await wakeup.wait(min(until, time.monotonic() + LOCAL_POLL_S))

    def _live_uses(self) -> list[_Use]:
        return [use for reference in self._uses if (use := reference()) is not None and not use.is_over]

    def _take_use(self) -> _Use:
        try:
            return self._to_release.pop()
        except IndexError:
            raise invalid(
                "lock", f"{self._name} cannot be released, because this object does not hold it"
            ) from None

    async def _release(self, use: _Use, raises_if_lost: bool) -> None:
        try:
            if use.body is not None:
                use.body.leave(None)
            if raises_if_lost and use.ticket is not None:
                use.ticket.check()
        finally:
            try:
                if use.ticket is not None:
                    await use.ticket.lease.revoke()
            finally:
                use.is_over = True
                self._wake_next_use()

    def _wake_next_use(self) -> None:
        if self._client._home.is_gone():
            return
        with self._client._mutex:
            for use in self._live_uses()[:1]:
                wakeup = use.wakeup
                use.wakeup = None
                if wakeup is not None:
                    wakeup.set()

    def _new_ticket(self, until: float) -> LockKey:
        options = self._options
        ticket = LockKey(self._client, options.prefix, options.ttl, options.delay, until)
        ticket.state.keepalive.bind(ticket.state, self, self._name)
        return ticket

    def _value(self) -> bytes | str:
        return this_process() if self._options.value is None else self._options.value

    async def _advance(self, ticket: LockKey) -> bool:
        """Join the queue, or wait for a ticket ahead to leave it. Return True if the lock is now held."""
        limit = self._options.limit
        if not ticket.key:
            await ticket.join(self._value(), limit)
        elif len(ticket.predecessors) >= limit:
            await ticket.refresh(limit, await ticket.wait(ticket.key, ticket.predecessors[-1].key + b"\0"))
        return len(ticket.predecessors) < limit and await ticket.confirm()

    async def _try(self, ticket: LockKey) -> bool:
        """Take the lock if it is free, without waiting in the queue. Return True if the lock is now held."""
        if ticket.key:  # A blocking caller joined between this one's read and its write.
            return await self._advance(ticket)
        if await ticket.join_if_free(self._value(), self._options.limit):
            return len(ticket.predecessors) < self._options.limit and await ticket.confirm()
        if (left := ticket.until - time.monotonic()) > 0:
            await _backend.sleep(min(left, POLL_S))
        return False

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
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Self

from kvclient._async.lease import Lost
from kvclient._async.ticket import Ticket, queue_name, read_queue, this_process, wait_in_queue
from kvclient._backend import async_ as _backend
from kvclient._lease_requests import Duration, seconds
from kvclient._requests import TIMEOUT_S_MAX, invalid
from kvclient.errors import LockTimeout
from kvclient.expressions import Compare, Key

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient

QUEUE_TIMEOUT_S_MIN = 0.25
"""A caller with a shorter timeout polls and does not join the queue. A queue of such callers would consist of tickets that are
about to be withdrawn, and none of them would reach its head in time."""
POLL_S = 0.025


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


class AsyncLock:
    """A distributed lock, made by `kv.lock`. Use it with `async with`, or call `acquire` and `release`.

    Like `threading.Lock`, the object can be used again after a release, can be shared, can be released by another task or
    thread than the one that acquired it, and is not reentrant. One object has one holder at a time, also if `limit` is above 1.
    """

    def __init__(self, client: AsyncClient, options: LockOptions) -> None:
        self._client = client
        self._options = options
        self._name = queue_name(options.prefix)
        self._ticket: Ticket | None = None
        """The ticket of the latest acquisition."""
        self._gates: dict[int, _backend.Gate] = {}
        """Excludes the other users of this object. A forked child has its own gate, found by its process id."""
        self._to_release: list[_backend.Gate] = []
        """Holds the gate between an acquisition and its release. `pop` gives it to exactly one of two concurrent releases."""
        self._body: _backend.Body | None = None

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
            await self._acquire(wait_s)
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
        await self._release(self._options.raises_on_loss)

    async def locked(self) -> bool:
        """Return True if any process holds the lock, or all `limit` slots of a semaphore. This is a strong read."""
        queue, _ = await read_queue(self._client, self._options.prefix, b"", self._options.limit, None, None)
        return len(queue) >= self._options.limit

    def owned(self) -> bool:
        """Return True if this object holds the lock and has not lost it. Makes no call."""
        return self._ticket is not None and not self._ticket.lease.lost

    @property
    def token(self) -> int:
        """The fencing token of the latest acquisition. Every later holder has a greater one.

        Send it with each effect, and have the resource refuse a token below the greatest that it has seen.
        """
        return self._latest().number

    @property
    def lost(self) -> Lost:
        """Set when another process may hold the lock: `if lock.lost:`, `await lock.lost.wait()`."""
        return self._latest().lease.lost

    @property
    def remaining(self) -> float:
        """The seconds for which the lock's lease will not expire, whatever happens."""
        return self._latest().lease.remaining

    def check(self) -> None:
        """Raise `LockLost` if the lock is lost or was released. Makes no call."""
        self._latest().check()

    def held(self) -> Compare:
        """Return a comparison for `kv.txn().if_(...)` that is true only while the lock is held, whatever any clock says."""
        return Key(self._latest().key).exists()

    async def __aenter__(self) -> Self:
        await self._acquire(self._options.timeout)
        if self._options.raises_on_loss:
            self._body = _backend.Body()
            self._latest().state.on_lost = self._body.interrupt
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        was_interrupted = self._body is not None and self._body.leave(error)
        if self._to_release or error is None:
            await self._release(self._options.raises_on_loss and (was_interrupted or error is None))

    def _latest(self) -> Ticket:
        if self._ticket is None:
            raise invalid("lock", f"{self._name} has not been acquired; use `async with`, or call acquire()")
        return self._ticket

    async def _acquire(self, timeout: float | None) -> None:
        late = f"{self._name} was not free within {timeout:g} s" if timeout else f"{self._name} is held"
        self._client.until(None)  # A wrong event loop is reported before the gate is bound to it.
        began = time.monotonic()
        gate = self._gates.setdefault(os.getpid(), _backend.Gate(1))
        if not await gate.enter(math.inf if timeout is None else began + timeout):
            raise LockTimeout(late)
        ticket = None
        try:
            step = self._try if timeout is not None and timeout < QUEUE_TIMEOUT_S_MIN else self._advance
            left = timeout and max(timeout - (time.monotonic() - began), 1e-6)
            ticket = await wait_in_queue(self._new_ticket, step, left, late)
            self._ticket = ticket
            self._to_release = [gate]
        except BaseException:
            gate.leave()
            if ticket is not None:  # A signal handler has raised.
                self._to_release = []
                await ticket.lease.revoke()
            raise

    async def _release(self, raises_if_lost: bool) -> None:
        try:
            gate = self._to_release.pop()
        except IndexError:
            raise invalid("lock", f"{self._name} cannot be released, because this object does not hold it") from None
        ticket = self._latest()
        try:
            if self._body is not None:
                self._body.leave(None)
                self._body = None
            if raises_if_lost:
                ticket.check()
        finally:
            try:
                await ticket.lease.revoke()
            finally:
                if gate is self._gates.get(os.getpid()):
                    gate.leave()

    def _new_ticket(self, until: float) -> Ticket:
        options = self._options
        ticket = Ticket(self._client, options.prefix, options.ttl, options.delay, until)
        ticket.state.renewals.bind(ticket.state, self, self._name)
        return ticket

    def _value(self) -> bytes | str:
        return this_process() if self._options.value is None else self._options.value

    async def _advance(self, ticket: Ticket) -> bool:
        """Join the queue, or wait for a ticket ahead to leave it. Return True if the lock is now held."""
        limit = self._options.limit
        if not ticket.key:
            await ticket.join(self._value(), limit)
        elif len(ticket.ahead) >= limit:
            await ticket.refresh(limit, await ticket.wait(ticket.key, ticket.ahead[-1].key + b"\0"))
        return len(ticket.ahead) < limit and await ticket.confirm()

    async def _try(self, ticket: Ticket) -> bool:
        """Take the lock if it is free, without waiting in the queue. Return True if the lock is now held."""
        if ticket.key:  # A blocking caller joined between this one's read and its write.
            return await self._advance(ticket)
        if await ticket.join_if_free(self._value(), self._options.limit):
            return len(ticket.ahead) < self._options.limit and await ticket.confirm()
        if (left := ticket.until - time.monotonic()) > 0:
            await _backend.sleep(min(left, POLL_S))
        return False

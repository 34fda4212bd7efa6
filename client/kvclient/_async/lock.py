"""Locks and semaphores: held by whoever has fewer than `limit` tickets ahead. docs/locks.md says what that cannot promise.

A waiter watches its own ticket and the `limit` nearest ahead, one of which must go before it can hold: so the line is fair, and
a release wakes `limit` waiters at most.
"""

from __future__ import annotations

import math
import time
from functools import partial
from types import TracebackType
from typing import Self

from kvclient._async.lease import Lost
from kvclient._async.ticket import Ticket
from kvclient._backend import async_ as _backend
from kvclient._requests import invalid
from kvclient.errors import LockTimeout
from kvclient.expressions import Compare, Key
from kvclient.types import Bytes


class AsyncLock:
    """Made by `kv.lock`, for one `async with`."""

    def __init__(self, ticket: Ticket, value: Bytes, limit: int, timeout: float | None, cancels: bool) -> None:
        self._ticket, self._value, self._limit, self._timeout, self._cancels = ticket, value, limit, timeout, cancels
        self._is_used = False
        self._body: _backend.Body | None = None

    @property
    def token(self) -> int:
        """The fencing token: every later holder has a greater one. Send it with each effect, and have the resource refuse one
        that is below the greatest it has seen."""
        return self._held().number

    @property
    def lost(self) -> Lost:
        """Set when somebody else may hold the lock: `if lock.lost:`, `await lock.lost.wait()`."""
        return self._held().lease.lost

    @property
    def remaining(self) -> float:
        """Seconds for which its lease will not expire, whatever happens."""
        return self._held().lease.remaining

    def check(self) -> None:
        """Raises `LockLost` if it is. Makes no call."""
        self._held().check()

    def held(self) -> Compare:
        """For `kv.txn().if_(lock.held())`: it takes effect only while the lock is held, whatever any clock says."""
        return Key(self._held().key).exists()

    def _held(self) -> Ticket:
        if self._body is None:
            raise invalid("lock", "is not held: enter it with `async with`")
        return self._ticket

    async def __aenter__(self) -> Self:
        if self._is_used:
            raise invalid("lock", "was entered before; call kv.lock for each time, and each task or thread")
        self._is_used, lease = True, self._ticket.lease
        try:
            await self._acquire()
            body = self._body = _backend.Body()
            await body.enter()
        except BaseException:
            await lease.revoke()
            raise
        lease._is_wanted = body.is_alive
        if self._cancels:
            lease._on_lost = body.interrupt
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._body is not None
        lease = self._ticket.lease
        lease._on_lost = lambda: None
        try:
            was_interrupted = await self._body.leave(error)
            if self._cancels and (was_interrupted or error is None):
                self.check()
        finally:
            await lease.revoke()

    async def _acquire(self) -> None:
        ticket, until = self._ticket, math.inf if self._timeout is None else time.monotonic() + self._timeout
        await ticket.draw(self._value, self._limit)
        while len(ticket.ahead) >= self._limit:
            if time.monotonic() >= until:
                waited = f"was not free within {self._timeout:g} s" if self._timeout else "is held"
                raise LockTimeout(f"{ticket.line} {waited}")
            await ticket.persist(partial(self._move_up, until))
        ticket.check()

    async def _move_up(self, until: float) -> None:
        ticket = self._ticket
        since = await ticket.wait(until, start=ticket.key, end=ticket.ahead[-1].key + b"\0")
        if time.monotonic() < until:
            await ticket.look(self._limit, since)

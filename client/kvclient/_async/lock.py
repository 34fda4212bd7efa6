"""Distributed locks and semaphores. docs/locks.md states their guarantees.

A lock key with fewer than `limit` predecessors holds the lock. A waiter watches its own key and its `limit`
nearest predecessors, one of which must go before it can hold the lock. So the queue is fair, and a release
wakes at most `limit` waiters.

Invariant: a lock is held until it is released, its lease is lost, its key is changed, its client is closed or
the lock object is garbage-collected. It does not depend on the task or thread that acquired it.
"""

from __future__ import annotations

import os
import time
import weakref
from dataclasses import replace
from types import TracebackType
from typing import Self

from kvclient import _hints
from kvclient._async.context import ClientContext
from kvclient._async.lease import AsyncLossEvent
from kvclient._async.lock_key import LockKey, Withdrawal, read_queue, this_process, wait_in_queue
from kvclient._backend import async_ as _backend
from kvclient._lock_options import LockOptions, queue_name
from kvclient._requests import MISSING, deadline_after, invalid, wait_seconds
from kvclient.errors import ClientClosed, LockTimeout
from kvclient.expressions import Compare, Key
from kvclient.types import Duration

QUEUE_TIMEOUT_S_MIN = 0.25
"""A caller with a shorter wait timeout polls and does not join the queue.

A queue of such callers would consist of keys that are about to be withdrawn, and none of them would reach its
head in time.
"""
POLL_S = 0.025
LOCAL_POLL_S = 0.25
"""The interval at which a caller that waits for another user of its lock object checks for a closed client.
"""


class _Use:
    """One use of a lock object, from the call that acquires the lock until its release."""

    def __init__(self, is_block: bool) -> None:  # noqa: DOC101, DOC103
        self.is_block = is_block
        self.caller = _backend.current_caller()
        self.pid = os.getpid()
        self.entry: LockKey | None = None
        self.scope: _backend.CancelScope | None = None
        self.wakeup: _backend.Future | None = None
        self.is_done = False

    def blocks(self, other: _Use) -> bool:
        # A use whose lock is lost still blocks other callers: its code may be running, and its `check()` must
        # keep failing.
        if self.is_done or self.pid != other.pid:
            return False
        is_lost = self.entry is not None and bool(self.entry.state.end_reason or self.entry.state.is_late)
        return self.is_block or not is_lost or self.caller != other.caller


@_hints.explains_mistakes(_hints.LOCK)
@_hints.explains_wrong_with
class AsyncLock:
    """A distributed lock or one slot of a semaphore. Create it with `kv.lock` or `kv.semaphore`.

    Use it with `async with`, or call `acquire` and `release`. Like `threading.Lock`, the object is not
    reentrant, can be shared and reused, and can be released by another task or thread than the one that
    acquired it. One object has one holder at a time, even for a semaphore.
    """

    def __init__(self, context: ClientContext, options: LockOptions) -> None:  # noqa: DOC101, DOC103
        self._context = context
        self._options = options
        self._name = queue_name(options.prefix)
        self._is_leadership = False
        self._entry: LockKey | None = None
        """The lock key of the latest acquisition."""
        self._uses: list[weakref.ref[_Use]] = []
        """The uses of this object, in order. One that a signal handler interrupted drops out when collected.
        """
        self._to_release: list[_Use] = []
        """The use that holds the lock. `pop` gives it to exactly one of two concurrent releases."""
        self._released_blocks: list[object] = []
        """The callers whose block is still open although its lock has been released."""

    async def acquire(self, blocking: bool = True, *, wait_timeout: Duration | None = MISSING) -> bool:
        """Acquire the lock. Keep a reference to this object for as long as the lock is to be held.

        Unlike `async with`, this never cancels the caller when the lock is lost. Use `check` or `lost`.

        Args:
            blocking: If False, try once and do not wait.
            wait_timeout: Seconds to wait. None waits indefinitely, and 0 tries once. If it is not given, the
                `wait_timeout` with which the lock was created applies.

        Returns:
            True if the lock was acquired, False if it did not become free in time.

        Raises:
            KvError: The cluster rejected the caller, or was unreachable for a caller that does not wait.

        Example:
            if await lock.acquire(wait_timeout=10):
                try:
                    await work()
                finally:
                    await lock.release()
        """
        if wait_timeout is MISSING:
            wait_s = self._options.wait_timeout if blocking else 0
        elif blocking:
            wait_s = wait_seconds(wait_timeout)
        else:
            raise invalid("wait_timeout", "cannot be given with blocking=False")
        try:
            await self._acquire(_Use(is_block=False), wait_s)
        except LockTimeout:
            return False
        return True

    async def release(self) -> None:
        """Release the lock.

        This waits for at most the client's default timeout. If the cluster is unreachable or the caller is
        cancelled, the release continues in the background. If that fails too, the lock expires after its
        `ttl`.

        Raises:
            LockLost: The lock was lost before this release. It is not raised with `on_loss="notify"`.
            InvalidArgument: This object does not hold the lock.
        """
        use = self._take_use()
        if use.is_block:
            self._released_blocks.append(use.caller)
        await self._release(use, self._options.raises_on_loss)

    async def locked(self) -> bool:
        """Check with a strong read whether any process holds the lock.

        Returns:
            True if the lock is held, or if all slots of the semaphore are taken.
        """
        queue, _ = await read_queue(self._context, self._options.prefix, b"", self._options.limit, None, None)
        return len(queue) >= self._options.limit

    def owned(self) -> bool:
        """Check whether this object holds the lock, without sending a request.

        Returns:
            True if the lock was acquired and is neither released nor lost.
        """
        return self._entry is not None and not self._entry.lease.lost

    @property
    def fencing_token(self) -> int:
        """The fencing token of the latest acquisition. Every later holder has a greater one.

        Send it with each request to the protected resource, which must reject a token below the greatest that
        it has seen.
        """
        return self._latest().revision

    @property
    def lost(self) -> AsyncLossEvent:
        """The event that is set when another process may hold the lock."""
        return self._latest().lease.lost

    @property
    def ttl_remaining(self) -> float:
        """The seconds for which the lock's lease will not expire, even if it is not renewed again."""
        return self._latest().lease.ttl_remaining

    def check(self) -> None:
        """Verify that the lock is still held, without sending a request.

        Raises:
            LockLost: The lock is lost or was released.
        """
        self._latest().check()

    def is_owner(self) -> Compare:
        """Build a comparison that makes a transaction conditional on this lock.

        Returns:
            A comparison that holds only while the lock is held. The cluster evaluates it, so no clock is
            involved.

        Example:
            await kv.txn().if_(lock.is_owner()).then(Put("report", "done")).commit()
        """
        entry = self._latest()
        return replace(Key(entry.key).revision == entry.revision, has_full_key=True)

    async def __aenter__(self) -> Self:
        if self._is_leadership and self._to_release:  # The caller would wait for itself.
            raise invalid(
                "leadership", "is already held; put the election into the block, and campaign in it"
            )
        use = _Use(is_block=True)
        await self._acquire(use, self._options.wait_timeout)
        if self._options.raises_on_loss:
            use.scope = _backend.CancelScope()
            self._latest().state.on_lost = use.scope.interrupt
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._released_blocks and (caller := _backend.current_caller()) in self._released_blocks:
            self._released_blocks.remove(caller)
            if all(use.caller != caller for use in self._to_release):
                return  # The current holder, if there is one, is another user of this object.
        if self._to_release:
            use = self._take_use()
            was_interrupted = use.scope is not None and use.scope.leave(error)
            await self._release(use, self._options.raises_on_loss and (was_interrupted or error is None))

    def _latest(self) -> LockKey:
        if self._entry is None:
            raise invalid("lock", f"{self._name} has not been acquired; use `async with`, or call acquire()")
        return self._entry

    async def _acquire(self, use: _Use, timeout: float | None, withdrawal: Withdrawal | None = None) -> None:
        timeout_message = (
            f"{self._name} was not free within {timeout:g} s" if timeout else f"{self._name} is held"
        )
        # This rejects a wrong event loop, and replaces the state of a forked client.
        self._context.until(None)
        until = deadline_after(timeout)
        try:
            if not await self._wait_for_earlier_uses(use, until):
                raise LockTimeout(timeout_message)
            step = self._try if timeout is not None and timeout < QUEUE_TIMEOUT_S_MIN else self._advance
            left = timeout and max(until - time.monotonic(), 1e-6)
            use.entry = await wait_in_queue(self._new_entry, step, left, timeout_message, withdrawal)
            self._entry = use.entry
            self._to_release = [use]
        except BaseException:
            if use.entry is not None:  # A signal handler has raised.
                self._to_release = []
            await self._release(use, raises_if_lost=False)
            raise

    async def _wait_for_earlier_uses(self, use: _Use, until: float) -> bool:
        """Wait until no earlier use of this object blocks `use`. Return False if `until` comes first."""
        context = self._context
        with context.mutex:
            self._uses = [weakref.ref(other) for other in (*self._live_uses(), use)]
        while True:
            if context.is_closed:
                raise ClientClosed("the client is closed", definite=True)
            with context.mutex:
                uses = self._live_uses()
                earlier = uses[: uses.index(use)]
                if not any(other.blocks(use) for other in earlier):
                    for other in earlier:
                        other.is_done = True
                    return True
                wakeup = use.wakeup = _backend.Future(context.timers)
            del uses, earlier  # These references would keep an interrupted use from being collected.
            if time.monotonic() >= until:
                return False
            await wakeup.wait(min(until, time.monotonic() + LOCAL_POLL_S))

    def _live_uses(self) -> list[_Use]:
        return [use for reference in self._uses if (use := reference()) is not None and not use.is_done]

    def _take_use(self) -> _Use:
        try:
            return self._to_release.pop()
        except IndexError:
            raise invalid(
                "lock", f"{self._name} cannot be released, because this object does not hold it"
            ) from None

    async def _release(self, use: _Use, raises_if_lost: bool) -> None:
        try:
            if use.scope is not None:
                use.scope.leave(None)
            if raises_if_lost and use.entry is not None:
                use.entry.check()
        finally:
            try:
                if use.entry is not None:
                    await use.entry.lease.revoke()
            finally:
                use.is_done = True
                self._wake_next_use()

    def _wake_next_use(self) -> None:
        if self._context.binding.is_gone():
            return
        with self._context.mutex:
            for use in self._live_uses()[:1]:
                wakeup = use.wakeup
                use.wakeup = None
                if wakeup is not None:
                    wakeup.set()

    def _new_entry(self, until: float) -> LockKey:
        options = self._options
        entry = LockKey(self._context, options.prefix, options.ttl, options.delay, until)
        entry.state.keepalive.bind(entry.state, self, self._name)
        return entry

    def _value(self) -> bytes | str:
        return this_process() if self._options.value is None else self._options.value

    async def _advance(self, entry: LockKey) -> bool:
        """Join the queue, or wait for a predecessor to leave it. Return True if the lock is now held."""
        limit = self._options.limit
        if not entry.key:
            await entry.join(self._value(), limit)
        elif len(entry.predecessors) >= limit:
            await entry.refresh(limit, await entry.wait(entry.key, entry.predecessors[-1].key + b"\0"))
        return len(entry.predecessors) < limit and await entry.confirm()

    async def _try(self, entry: LockKey) -> bool:
        """Take the lock if it is free, without waiting in the queue. Return True if it is now held."""
        if entry.key:  # A blocking caller joined between this one's read and its write.
            return await self._advance(entry)
        if await entry.join_if_free(self._value(), self._options.limit):
            return len(entry.predecessors) < self._options.limit and await entry.confirm()
        if (left := entry.until - time.monotonic()) > 0:
            await _backend.sleep(min(left, POLL_S))
        return False


async def acquired_lock(  # noqa: DOC101, DOC103, DOC201
    context: ClientContext, options: LockOptions, wait_s: float | None, withdrawal: Withdrawal
) -> AsyncLock:
    """Create a lock and acquire it. Unlike `acquire`, raise the `LockTimeout` that says what went wrong."""
    lock = AsyncLock(context, options)
    lock._is_leadership = True
    await lock._acquire(_Use(is_block=False), wait_s, withdrawal)
    return lock

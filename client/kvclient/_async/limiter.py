"""Makes operations wait until the client's adaptive concurrency limit admits them.

Invariant: a caller that is cancelled at any point does not delay other callers.
"""

from __future__ import annotations

import time

from kvclient._backend import async_ as _backend
from kvclient._concurrency_limit import AdaptiveLimit, Permit


class Limiter:
    """Adds waiting and locking to an `AdaptiveLimit`. `timeout` is the client's default in seconds."""

    def __init__(self, timeout: float) -> None:
        self._limit = AdaptiveLimit(timeout)
        self._mutex = _backend.Mutex()
        self._timers = _backend.TimerWheel()
        self._deferred_admit = _backend.Deferred(self._admit)

    @property
    def size_max(self) -> int:
        """The number of operations that one permit should cover at most."""
        return self._limit.limit

    def try_acquire(self, permit: Permit) -> bool:
        """Admit `permit` if it need not wait. Otherwise return False, and the caller must `acquire` it."""
        now = time.monotonic()
        with self._mutex:
            return self._limit.try_admit(permit, now)

    async def acquire(self, permit: Permit) -> None:
        """Wait until `permit` is admitted or its deadline passes. `release` must follow in either case."""
        now = time.monotonic()
        with self._mutex:
            may_be_next = self._limit.enter(permit, now)
        if may_be_next:
            await self._deferred_admit.run()
        if not permit.is_admitted:
            await self._wait(permit, now)

    def release(self, permit: Permit) -> None:
        """Release a permit, or withdraw one that is still waiting."""
        with self._mutex:
            self._limit.leave(permit)
        if self._limit.waiting:
            self._admit()

    def release_during_backoff(self, permit: Permit) -> None:
        """Stop counting a permit whose operation is being retried after an error other than overload."""
        with self._mutex:
            self._limit.release_during_backoff(permit)
        self._admit()

    def on_success(self, sent: float) -> None:
        """Record a successful attempt that was sent at the monotonic time `sent`."""
        self._limit.on_success(sent, time.monotonic())

    def on_overload(self, sent: float, now: float) -> None:
        """Record that a node was overloaded for an attempt that was sent at the monotonic time `sent`."""
        with self._mutex:
            self._limit.on_overload(sent, now)

    def _admit(self) -> None:
        with self._mutex:
            admitted = self._limit.admit(time.monotonic())
        for permit in admitted:
            if permit.future is not None:
                permit.future.set()

    async def _wait(self, permit: Permit, since: float) -> None:
        span = permit.calls[0].span
        if span is not None:
            span.start_attempt(1, None)
        try:
            while True:
                with self._mutex:
                    if permit.is_admitted or time.monotonic() >= permit.deadline:
                        break
                    permit.future = _backend.Future(self._timers)
                await permit.future.wait(min(permit.deadline, time.monotonic() + _backend.WAKEUP_CHECK_S))
        finally:
            waited = time.monotonic() - since
            for call in permit.calls:
                call.queued_s += waited

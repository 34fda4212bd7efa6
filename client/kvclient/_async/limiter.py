"""Makes operations wait until the client's adaptive concurrency limit admits them.

Invariant: a caller that is cancelled at any point does not delay other callers.
"""

from __future__ import annotations

import time
from collections import defaultdict

from kvclient._backend import async_ as _backend
from kvclient._concurrency_limit import AdaptiveLimit, Permit


class Limiter:
    """Adds waiting and locking to the `AdaptiveLimit` of each kind. `timeout` is the default in seconds."""

    def __init__(self, timeout: float) -> None:
        self._limits: defaultdict[int, AdaptiveLimit] = defaultdict(lambda: AdaptiveLimit(timeout))
        self._mutex = _backend.Mutex()
        self._timers = _backend.TimerWheel()
        self._deferred_admit = _backend.Deferred(self._admit)

    def size_max(self, kind: int) -> int:
        """Return the number of operations of this kind that one permit should cover at most."""
        with self._mutex:
            return self._limits[kind].limit

    def try_acquire(self, permit: Permit) -> bool:
        """Admit `permit` if it need not wait. Otherwise return False, and the caller must `acquire` it."""
        now = time.monotonic()
        with self._mutex:
            return self._limits[permit.kind].try_admit(permit, now)

    async def acquire(self, permit: Permit) -> None:
        """Wait until `permit` is admitted or its deadline passes. `release` must follow in either case."""
        now = time.monotonic()
        with self._mutex:
            may_be_next = self._limits[permit.kind].enter(permit, now)
        if may_be_next:
            await self._deferred_admit.run()
        if not permit.is_admitted:
            await self._wait(permit, now)

    def release(self, permit: Permit) -> None:
        """Release a permit, or withdraw one that is still waiting."""
        with self._mutex:
            limit = self._limits[permit.kind]
            limit.leave(permit)
        if limit.has_waiters and not self._deferred_admit.is_due:
            self._admit()

    def release_during_backoff(self, permit: Permit) -> None:
        """Stop counting a permit whose operation is being retried after an error other than overload."""
        with self._mutex:
            self._limits[permit.kind].release_during_backoff(permit)
        self._admit()

    def on_success(self, kind: int, sent: float) -> None:
        """Record a successful attempt that was sent at the monotonic time `sent`."""
        if (limit := self._limits.get(kind)) is not None:  # Adding a limit would need the mutex.
            limit.on_success(sent, time.monotonic())

    def on_overload(self, kind: int, sent: float, now: float) -> None:
        """Record that a node was overloaded for an attempt that was sent at the monotonic time `sent`."""
        with self._mutex:
            self._limits[kind].on_overload(sent, now)

    def _admit(self) -> None:
        with self._mutex:
            now = time.monotonic()
            admitted: list[Permit] = []
            for limit in self._limits.values():
                admitted += limit.admit(now)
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

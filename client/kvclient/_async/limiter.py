"""Waiting for one's turn, as `_window` decides.

Invariant: a caller that leaves, at any point, takes nobody's turn with it.
"""

from __future__ import annotations

import time

from kvclient._backend import async_ as _backend
from kvclient._concurrency_limit import AdaptiveLimit, Permit


class Limiter:
    """Of one client, whose operations may take `timeout` seconds from their turn on."""

    def __init__(self, timeout: float) -> None:
        self._limit = AdaptiveLimit(timeout)
        self._mutex = _backend.Mutex()
        self._alarm = _backend.TimerWheel()
        self._pace = _backend.Deferred(self._admit)

    @property
    def size_max(self) -> int:
        """Operations that may take a turn together."""
        return self._limit.limit

    async def acquire(self, admission: Permit) -> None:
        """Wait until it is `admission`'s turn, or its deadline has passed. `leave` must follow in any case."""
        now = time.monotonic()
        with self._mutex:
            may_be_next = self._limit.enter(admission, now)
        if may_be_next:
            await self._pace.run()
        if not admission.is_admitted:
            await self._wait(admission, now)

    def release(self, admission: Permit) -> None:
        """It is over, or nobody waits for it any more."""
        with self._mutex:
            self._limit.leave(admission)
        if self._limit.waiting:
            self._admit()

    def release_during_backoff(self, admission: Permit) -> None:
        """It failed, not for too much load, and is tried again."""
        with self._mutex:
            self._limit.release_during_backoff(admission)
        self._admit()

    def on_success(self, sent: float) -> None:
        """What was sent at `sent` went well."""
        self._limit.on_success(sent, time.monotonic())

    def on_overload(self, sent: float, now: float) -> None:
        """A node had too much to do for what was sent at `sent`."""
        with self._mutex:
            self._limit.on_overload(sent, now)

    def _admit(self) -> None:
        with self._mutex:
            admitted = self._limit.admit(time.monotonic())
        for admission in admitted:
            if admission.future is not None:
                admission.future.set()

    async def _wait(self, admission: Permit, since: float) -> None:
        recording = admission.calls[0].span
        if recording is not None:
            recording.start_attempt(1, None)
        try:
            while True:
                with self._mutex:
                    if admission.is_admitted or time.monotonic() >= admission.deadline:
                        break
                    admission.future = _backend.Future(self._alarm)
                await admission.future.wait(min(admission.deadline, time.monotonic() + _backend.WAKEUP_CHECK_S))
        finally:
            waited = time.monotonic() - since
            for call in admission.calls:
                call.queued_s += waited

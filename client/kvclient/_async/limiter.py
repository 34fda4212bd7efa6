"""Waiting for one's turn, as `_window` decides.

Invariant: a caller that leaves, at any point, takes nobody's turn with it.
"""

from __future__ import annotations

import time

from kvclient._backend import async_ as _backend
from kvclient._concurrency_limit import AdaptiveLimit, Permit


class Admissions:
    """Of one client, whose operations may take `timeout` seconds from their turn on."""

    def __init__(self, timeout: float) -> None:
        self._window = AdaptiveLimit(timeout)
        self._mutex = _backend.Mutex()
        self._alarm = _backend.Alarm()
        self._pace = _backend.Pace(self._admit)

    @property
    def size_max(self) -> int:
        """Operations that may take a turn together."""
        return self._window.limit

    async def take(self, admission: Permit) -> None:
        """Wait until it is `admission`'s turn, or its deadline has passed. `leave` must follow in any case."""
        now = time.monotonic()
        with self._mutex:
            may_be_next = self._window.enter(admission, now)
        if may_be_next:
            await self._pace.next_turn()
        if not admission.is_under_way:
            await self._wait(admission, now)

    def leave(self, admission: Permit) -> None:
        """It is over, or nobody waits for it any more."""
        with self._mutex:
            self._window.leave(admission)
        if self._window.waiting:
            self._admit()

    def step_aside(self, admission: Permit) -> None:
        """It failed, not for too much load, and is tried again."""
        with self._mutex:
            self._window.step_aside(admission)
        self._admit()

    def on_answer(self, sent: float) -> None:
        """What was sent at `sent` went well."""
        self._window.on_answer(sent, time.monotonic())

    def on_overload(self, sent: float, now: float) -> None:
        """A node had too much to do for what was sent at `sent`."""
        with self._mutex:
            self._window.on_overload(sent, now)

    def _admit(self) -> None:
        with self._mutex:
            admitted = self._window.admit(time.monotonic())
        for admission in admitted:
            if admission.outcome is not None:
                admission.outcome.set()

    async def _wait(self, admission: Permit, since: float) -> None:
        recording = admission.calls[0].recording
        if recording is not None:
            recording.begin(1, None)
        try:
            while True:
                with self._mutex:
                    if admission.is_under_way or time.monotonic() >= admission.deadline:
                        break
                    admission.outcome = _backend.Outcome(self._alarm)
                await admission.outcome.wait(min(admission.deadline, time.monotonic() + _backend.PATIENCE_S))
        finally:
            waited = time.monotonic() - since
            for call in admission.calls:
                call.queued_s += waited

"""Aborts calls in flight when their user loses the permission to make them (invariant 58).

When the access rules change, every call is authorized again in the same event loop iteration, so no response
can be sent in between. A timer detects expired credentials.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final, Protocol

from kvnode.types import Seconds

EXPIRY_CHECK_INTERVAL: Final[Seconds] = 0.1


class ActiveCall(Protocol):
    """A user's call in flight. `expires` is the Unix time in seconds at which its credential expires."""

    expires: float

    def reauthorize(self) -> None:
        """Authorize the call again, and abort it if that fails."""
        ...


class ActiveCalls:
    """The users' calls in flight on one node. `wall_clock` returns the Unix time in seconds."""

    def __init__(self, wall_clock: Callable[[], float]) -> None:
        self._wall_clock = wall_clock
        self._calls: dict[ActiveCall, None] = {}
        self._earliest_expiry = math.inf
        """No credential of a call expires before this time."""
        self._is_timer_set = False

    def add(self, call: ActiveCall) -> None:
        """Track a call until `remove`."""
        self._calls[call] = None
        self._earliest_expiry = min(self._earliest_expiry, call.expires)
        if not self._is_timer_set:
            self._set_timer()

    def remove(self, call: ActiveCall) -> None:
        """Stop tracking a call, if it is tracked."""
        self._calls.pop(call, None)

    def reauthorize_all(self) -> None:
        """Authorize every call again."""
        for call in list(self._calls):
            call.reauthorize()

    def _set_timer(self) -> None:
        # Poll, because the wall clock can jump and a single timer for the earliest expiry could fire late.
        self._is_timer_set = True
        asyncio.get_running_loop().call_later(EXPIRY_CHECK_INTERVAL, self._check_expiry)

    def _check_expiry(self) -> None:
        self._is_timer_set = False
        now = self._wall_clock()
        if now >= self._earliest_expiry:
            for call in [call for call in self._calls if now >= call.expires]:
                call.reauthorize()
            self._earliest_expiry = min([call.expires for call in self._calls], default=math.inf)
        if self._calls:
            self._set_timer()

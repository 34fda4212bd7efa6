"""Runs asyncio tests on the simulator's event loop, where time passes only while every task waits."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from typing import Any

from tests.sim.loop import run


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Decorate an async test to run in virtual time, where sleeps are exact and instant.

    The test cannot use sockets.
    """

    @functools.wraps(test)
    def wrapper(**fixtures: Any) -> None:
        run(test(**fixtures), "virtual time")

    return wrapper

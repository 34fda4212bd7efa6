"""Races staggered connection attempts and keeps the first success ("Happy Eyeballs", RFC 8305 §5).

asyncio's own race ends at the TCP handshake, which even a hung server completes, and uvloop has no race.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence


async def first_success(attempts: Sequence[Callable[[], Awaitable[None]]], delay: float) -> None:
    """Run attempts until one succeeds, then cancel the others and wait for them.

    The next attempt starts when one fails, or `delay` seconds after the previous start. If all attempts fail,
    this raises the last error.
    """
    waiting = list(reversed(attempts))
    running: set[asyncio.Future[None]] = set()
    failure: BaseException | None = None
    try:
        while waiting or running:
            if waiting:
                running.add(asyncio.ensure_future(waiting.pop()()))
            done, running = await asyncio.wait(
                running, timeout=delay if waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            failures = [attempt.exception() for attempt in done]
            if None in failures:
                return
            failure = failures[-1] if failures else failure
        assert failure is not None, "no attempt was made"
        raise failure
    finally:
        for attempt in running:
            attempt.cancel()
        await asyncio.gather(*running, return_exceptions=True)

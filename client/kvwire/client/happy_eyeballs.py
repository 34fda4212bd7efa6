"""Several attempts at one thing, of which the first that succeeds counts: "Happy Eyeballs" (RFC 8305 §5).

asyncio's own race ends with a TCP connection, which a host that hangs still makes, and uvloop has none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence


async def first_success(attempts: Sequence[Callable[[], Awaitable[None]]], delay: float) -> None:
    """Makes attempts until one succeeds; the others have ended when this returns. The next one begins when all before it have
    failed, or the last has taken `delay` seconds. Raises what the last one to fail raised."""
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

"""An asyncio event loop with sub-millisecond timer precision.

asyncio's timers are up to a millisecond late, and an open-loop benchmark would report that delay as the
cluster's latency.
"""

from __future__ import annotations

import asyncio

from kvcommon.portable import precise_selector


def precise_loop() -> asyncio.AbstractEventLoop:
    """Return a new loop whose timers are accurate to about 50 µs on Linux, or a standard loop elsewhere."""
    selector = precise_selector()
    return asyncio.new_event_loop() if selector is None else asyncio.SelectorEventLoop(selector)

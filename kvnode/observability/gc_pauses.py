"""Measures the pauses caused by full collections of Python's garbage collector.

Collections of younger generations are not timed, because reading the clock would cost more than they do.
`python_gc_collections_total` counts them.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Mapping

from kvcommon.histogram import Histogram

OLDEST_GENERATION = 2


class GcPauses:
    """Records the duration of each full garbage collection, from `start` until the process exits."""

    def __init__(self) -> None:
        self.pauses = Histogram()
        """The pause durations in microseconds."""
        self._began = 0.0

    def start(self) -> None:
        """Register the callback with `gc`."""
        gc.callbacks.append(self.on_collection)

    def on_collection(self, phase: str, info: Mapping[str, int]) -> None:
        """Handle the "start" or "stop" phase of a collection."""
        if info["generation"] != OLDEST_GENERATION:
            return
        if phase == "start":
            self._began = time.perf_counter()
        else:
            self.pauses.record(int((time.perf_counter() - self._began) * 1_000_000))

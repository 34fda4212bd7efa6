"""The buffer for a worker's raw measurements, and the messages that workers send to the parent process.

Recording an operation costs at most two array appends. Updating a histogram would cost about a hundred times
as much, so the parent process builds the histograms.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

LATENCY_CODE = "Q"
"""The `array` type code for latencies, which are whole microseconds."""
INTERRUPTED = "INTERRUPTED"
"""The error reason recorded for operations that were cancelled after Ctrl-C."""


class KindSample(NamedTuple):
    """The operations of one kind that completed since the previous sample."""

    latencies_us: bytes
    """The bytes of an `array` of latencies from the scheduled start, including failed operations."""
    services_us: bytes
    """The bytes of an `array` of latencies from the actual start. It is empty in a closed loop."""
    errors: Mapping[str, int]
    """The number of failed operations, by reason."""
    not_found: int
    """The number of reads that found no key."""


class Sample(NamedTuple):
    """A worker's measurements since its previous sample."""

    interval: int
    """The zero-based number of the interval that the sample belongs to."""
    in_time: bool
    """False if the sample covers operations that completed after the end of the measurement."""
    kinds: Mapping[str, KindSample]


class SampleBuffer:
    """Buffers latencies and errors by kind of operation until they are sent to the parent process."""

    def __init__(self, kinds: Collection[str]) -> None:
        self.latencies: dict[str, array[int]] = {kind: array(LATENCY_CODE) for kind in kinds}
        self.services: dict[str, array[int]] = {kind: array(LATENCY_CODE) for kind in kinds}
        self.errors: dict[str, Counter[str]] = {kind: Counter() for kind in kinds}
        self.not_found: Counter[str] = Counter()

    def take(self) -> dict[str, KindSample]:
        """Return the buffered data and clear the buffer in place, because callers hold references to it."""
        taken = {}
        for kind, latencies in self.latencies.items():
            if latencies:
                services = self.services[kind]
                errors = self.errors[kind]
                taken[kind] = KindSample(
                    latencies.tobytes(), services.tobytes(), dict(errors), self.not_found.pop(kind, 0)
                )
                del latencies[:], services[:]
                errors.clear()
        return taken


class Ready(NamedTuple):
    """Reports that the worker has completed its phase and is waiting for the next one."""


class Progress(NamedTuple):
    """Reports how many more keys the worker has loaded or deleted."""

    keys: int


class Finished(NamedTuple):
    """Reports that the worker has completed the measurement."""

    ended_s: float
    """The seconds from the start to the end of the measurement, or to the last operation if that is later."""
    unstarted: Mapping[str, bytes]
    """The time in the queue of operations that never started, by kind, encoded as in `KindSample`."""
    cpu_share: float
    """The fraction of one core that the worker used during the measurement."""
    wakeup_delays_us: bytes
    """The delays of the worker's own timer wake-ups, encoded as in `KindSample`."""


class Failed(NamedTuple):
    """Reports a fatal error. An empty `reason` means a bug, and `message` is then the traceback."""

    reason: str
    message: str


Message = Ready | Progress | Sample | Finished | Failed


def microseconds(data: bytes) -> array[int]:
    """Decode the bytes of a latency array."""
    return array(LATENCY_CODE, data)

"""Computes phi, the suspicion level of a silence given the recent intervals between heartbeats.

phi(t) = -log10(P(the next heartbeat arrives more than t after the last one)), for normally distributed
intervals (Hayashibara, Défago, Yared and Katayama, "The phi accrual failure detector", SRDS 2004).

If that model holds, suspecting at phi = 5 is wrong about once in 10^5 intervals. A process that sometimes
stalls has a heavier tail. This module therefore sets a minimum standard deviation, and the detector adds a
minimum timeout and confirmations.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from kvnode.invariant import invariant
from kvnode.types import Seconds

PHI_MAX: Final = 1_000.0
"""The highest phi reported. Larger values carry no more information."""
_ASYMPTOTIC_Z_MIN: Final = 30.0
"""From here on an asymptotic series, exact to 10^-7, replaces erfc, which underflows to 0 at z = 38.6."""
_MICROSECONDS: Final = 1_000_000


def phi(elapsed: Seconds, mean: Seconds, std: Seconds) -> float:
    """Return phi after `elapsed` seconds of silence.

    It grows with `elapsed` from 0 to `PHI_MAX` and is never NaN.

    This is -log10(1 - F(elapsed)), where F is the normal distribution with `mean` and a positive `std`
    (Hayashibara et al. 2004).
    """
    invariant(std > 0.0, f"the standard deviation {std} of heartbeat intervals must be positive")
    return _phi_of_z((elapsed - mean) / std)


def _phi_of_z(z: float) -> float:
    """Return -log10 of the upper tail of the standard normal distribution at `z`."""
    if z < _ASYMPTOTIC_Z_MIN:
        # `1 - F` would cancel to 0 at z = 8.3; erfc keeps its precision.
        return max(0.0, -math.log10(0.5 * math.erfc(z / math.sqrt(2.0))))
    # Abramowitz and Stegun 26.2.12: Q(z) = f(z)/z * (1 - 1/z^2 + 3/z^4 - ...).
    correction = math.log10(1.0 - 1.0 / (z * z) + 3.0 / (z * z * z * z))
    tail = (z * z / 2.0) * math.log10(math.e) + math.log10(z * math.sqrt(2.0 * math.pi)) - correction
    return min(tail, PHI_MAX)


def deviations_at(threshold: float) -> float:
    """Return the number of standard deviations above the mean at which phi reaches `threshold`.

    For example, 5 gives 4.26 and 8 gives 5.61. This lets the detector compute deadlines instead of polling
    phi.
    """
    invariant(
        0.0 < threshold < PHI_MAX, f"a threshold of phi must be between 0 and {PHI_MAX}, not {threshold}"
    )
    low = -40.0
    high = 80.0
    for _ in range(80):  # Bisect to full precision. This runs only when a detector is created.
        middle = (low + high) / 2.0
        if _phi_of_z(middle) < threshold:
            low = middle
        else:
            high = middle
    return high


class ArrivalWindow:
    """A sliding window of a peer's heartbeat intervals, with mean and standard deviation in constant time.

    The sums are integer microseconds, because running sums of floats would drift over days.
    """

    def __init__(self, expected: Seconds, samples_max: int) -> None:
        """Create a window.

        `expected` seconds is its first sample, and its minimum mean and standard deviation.

        Heartbeats, responses and bursts after a stall arrive closer together than `expected`, so without the
        minimum a normal interval would look like an outage. A perfectly regular past also does not predict
        the next garbage collection pause.
        """
        self._expected = expected
        self._samples: deque[int] = deque()
        self._samples_max = samples_max
        self._sum = 0
        self._sum_squares = 0
        self.add(expected)

    def __len__(self) -> int:
        return len(self._samples)

    def add(self, interval: Seconds) -> None:
        """Add an interval, and drop the oldest one if the window is full."""
        sample = round(interval * _MICROSECONDS)
        self._samples.append(sample)
        self._sum += sample
        self._sum_squares += sample * sample
        if len(self._samples) > self._samples_max:
            oldest = self._samples.popleft()
            self._sum -= oldest
            self._sum_squares -= oldest * oldest

    @property
    def mean(self) -> Seconds:
        """The mean interval, but at least the expected interval."""
        return max(self._expected, self._sum / len(self._samples) / _MICROSECONDS)

    @property
    def std(self) -> Seconds:
        """The standard deviation, but at least the expected interval."""
        count = len(self._samples)
        # Exact in integers: n * sum(x^2) - sum(x)^2 is never negative.
        variance = (count * self._sum_squares - self._sum * self._sum) / (count * count)
        return max(self._expected, math.sqrt(variance) / _MICROSECONDS)

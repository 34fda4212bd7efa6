"""The key distributions of the benchmark: uniform, zipf, latest and hotspot, with YCSB's constants."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod

from kvctl.bench.plan import Plan

HOT_KEYS = 0.2
"""The fraction of the keys that are hot in the hotspot distribution."""
HOT_OPERATIONS = 0.8
"""The fraction of the operations that go to the hot keys."""
ZETA_TERMS_EXACT = 1_000


class Keys(ABC):
    """A distribution that chooses keys by their numbers."""

    @abstractmethod
    def read(self) -> int:
        """Return the number of the next key to read."""

    def write(self) -> int:
        """Return the number of the next key to write."""
        return self.read()


class Uniform(Keys):
    """Chooses every key with the same probability."""

    def __init__(self, keys: int, rng: random.Random) -> None:
        self._keys = keys
        self._random = rng.random

    def read(self) -> int:
        return int(self._random() * self._keys)


class Zipf(Keys):
    """Chooses the key of rank i with a probability proportional to 1 / i**theta. Key 0 has rank 1.

    Each draw takes constant time, using an approximation that is exact for the first two ranks (Gray et al.,
    "Quickly generating billion-record synthetic databases", SIGMOD 1994). YCSB also scrambles the ranks. That
    is unnecessary here, because the store hashes keys to shards.
    """

    def __init__(self, keys: int, theta: float, rng: random.Random) -> None:
        """Create the distribution. `theta` must be strictly between 0 and 1, and YCSB uses 0.99."""
        self._keys = keys
        self._random = rng.random
        self._zeta = zeta(keys, theta)
        self._second = 1.0 + 0.5**theta
        self._alpha = 1.0 / (1.0 - theta)
        self._eta = (
            (1.0 - (2.0 / keys) ** (1.0 - theta)) / (1.0 - self._second / self._zeta) if keys > 2 else 0.0
        )

    def read(self) -> int:
        u = self._random()
        scaled = u * self._zeta
        if scaled < 1.0 or self._keys == 1:
            return 0
        if scaled < self._second or self._keys == 2:
            return 1
        return min(self._keys - 1, int(self._keys * (self._eta * u - self._eta + 1.0) ** self._alpha))


class Latest(Keys):
    """Writes cycle through all keys, and reads prefer recently written keys with a Zipf distribution.

    Each worker process uses a separate set of keys.
    """

    def __init__(self, keys: range, theta: float, rng: random.Random) -> None:
        self._keys = keys
        self._ages = Zipf(len(keys), theta, rng)
        self._last = len(keys) - 1  # The load phase writes this key last.

    def read(self) -> int:
        # A negative index wraps around to the keys written in the previous cycle.
        return self._keys[self._last - self._ages.read()]

    def write(self) -> int:
        self._last = (self._last + 1) % len(self._keys)
        return self._keys[self._last]


class Hotspot(Keys):
    """Sends most operations to a small set of hot keys. The choice within each set is uniform."""

    def __init__(self, keys: int, rng: random.Random) -> None:
        self._hot = max(1, int(keys * HOT_KEYS))
        self._cold = keys - self._hot
        self._random = rng.random

    def read(self) -> int:
        if self._random() < HOT_OPERATIONS or not self._cold:
            return int(self._random() * self._hot)
        return self._hot + int(self._random() * self._cold)


def zeta(n: int, theta: float) -> float:
    """Return the sum of 1 / i**theta for i from 1 to n.

    Terms beyond ZETA_TERMS_EXACT are approximated to ten digits with the Euler-Maclaurin formula.
    """
    exact = min(n, ZETA_TERMS_EXACT)
    total: float = sum(i**-theta for i in range(1, exact + 1))
    if n == exact:
        return total
    integral = (n ** (1.0 - theta) - exact ** (1.0 - theta)) / (1.0 - theta)
    slope = theta * (exact ** (-theta - 1.0) - n ** (-theta - 1.0)) / 12.0
    return float(total + integral + (n**-theta - exact**-theta) / 2.0 + slope)


def make_keys(plan: Plan, index: int, rng: random.Random) -> Keys:
    """Return the key distribution for the worker process with the given index."""
    match plan.distribution:
        case "uniform":
            return Uniform(plan.keys, rng)
        case "zipf":
            return Zipf(plan.keys, plan.zipf_theta, rng)
        case "latest":
            return Latest(plan.keys_of(index), plan.zipf_theta, rng)
        case "hotspot":
            return Hotspot(plan.keys, rng)
    raise ValueError(plan.distribution)

"""Generates the kind, key and value of each benchmark operation from a seed, so that runs are repeatable."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

from kvctl.bench.keys import make_keys
from kvctl.bench.plan import Plan

KINDS_BATCH_SIZE = 1_024
VALUES_POOL_BYTES = 64 * 1024
"""Values are slices of a pool of random bytes, which makes them cheap to create and incompressible."""


class Workload:
    """The sequence of operations of one worker process."""

    kind: Callable[[], str]
    """Returns the kind of the next operation."""

    def __init__(self, plan: Plan, index: int) -> None:
        rng = random.Random(f"{plan.seed}/{index}")
        self._plan = plan
        self._keys = make_keys(plan, index, rng)
        self._random = rng.random
        self._size_min = plan.value_size_bytes_min
        self._sizes = plan.value_size_bytes_max - plan.value_size_bytes_min + 1
        self._pool = rng.randbytes(VALUES_POOL_BYTES + plan.value_size_bytes_max)
        self.kind = self._kinds(random.Random(f"{plan.seed}/{index}/kinds")).__next__

    def _kinds(self, rng: random.Random) -> Iterator[str]:
        kinds = list(self._plan.mix)
        shares = list(self._plan.mix.values())
        while True:
            # Drawing in batches is five times cheaper than drawing one kind at a time.
            yield from rng.choices(kinds, shares, k=KINDS_BATCH_SIZE)

    def read_key(self) -> bytes:
        """Return the next key to read."""
        return self._plan.key(self._keys.read())

    def write_key(self) -> bytes:
        """Return the next key to write."""
        return self._plan.key(self._keys.write())

    def two_keys(self) -> tuple[bytes, bytes]:
        """Return two different keys to write. The plan must have at least two keys per worker."""
        first = self._keys.write()
        second = first
        while second == first:
            second = self._keys.write()
        return self._plan.key(first), self._plan.key(second)

    def value(self) -> bytes:
        """Return the next value to write."""
        at = int(self._random() * VALUES_POOL_BYTES)
        return self._pool[at : at + self._size_min + int(self._random() * self._sizes)]

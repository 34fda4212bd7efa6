"""A sorted map from keys to bit masks that combines the masks of a whole interval quickly."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from functools import reduce
from typing import Final

RUN_KEYS_MAX: Final = 256
_UNKNOWN: Final = -1


class _Run:
    """Adjacent keys with their masks."""

    __slots__ = ("keys", "masks", "total")

    def __init__(self, keys: list[bytes], masks: list[int]) -> None:
        self.keys = keys
        self.masks = masks
        self.total = _UNKNOWN
        """The combination of all masks. It is computed on demand."""


class SortedMasks:
    """The keys with a nonzero mask, in short runs.

    A change touches one run. A query reads the two runs at its ends, and one total for each run between them.
    """

    def __init__(self, combine: Callable[[int, int], int]) -> None:
        """Create an empty map. `combine` is a bitwise operator for which 0 is neutral."""
        self._combine = combine
        self._starts = [b""]
        """The lower bound of each run."""
        self._runs = [_Run([], [])]
        self.masks_read = 0
        """The number of masks that queries have read. The owner may reset it."""

    def toggle(self, key: bytes, bit: int) -> None:
        """Invert a bit in the key's mask."""
        number = bisect_right(self._starts, key) - 1
        run = self._runs[number]
        run.total = _UNKNOWN
        keys = run.keys
        at = bisect_left(keys, key)
        if at == len(keys) or keys[at] != key:
            keys.insert(at, key)
            run.masks.insert(at, bit)
            if len(keys) > RUN_KEYS_MAX:
                half = len(keys) // 2
                self._starts.insert(number + 1, keys[half])
                self._runs.insert(number + 1, _Run(keys[half:], run.masks[half:]))
                del keys[half:]
                del run.masks[half:]
        elif run.masks[at] != bit:
            run.masks[at] ^= bit
        else:
            del keys[at]
            del run.masks[at]
            if number and not keys:
                del self._starts[number]
                del self._runs[number]

    def combined(self, start: bytes, end: bytes | None) -> int:
        """Return the combination of the masks of the keys in [start, end)."""
        first = bisect_right(self._starts, start) - 1
        last = len(self._runs) - 1 if end is None else bisect_right(self._starts, end) - 1
        masks = self._masks_within(self._runs[first], start, end)
        if first < last:
            for run in self._runs[first + 1 : last]:
                if run.total == _UNKNOWN:
                    run.total = self._reduce(run.masks)
                masks.append(run.total)
            masks.extend(self._masks_within(self._runs[last], start, end))
        return self._reduce(masks) if masks else 0

    def keys_within(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Yield the keys in [start, end) in ascending order."""
        for run in self._runs[bisect_right(self._starts, start) - 1 :]:
            self.masks_read += len(run.keys)
            for key in run.keys[bisect_left(run.keys, start) :]:
                if end is not None and key >= end:
                    return
                yield key

    @staticmethod
    def _masks_within(run: _Run, start: bytes, end: bytes | None) -> list[int]:
        keys = run.keys
        return run.masks[bisect_left(keys, start) : len(keys) if end is None else bisect_left(keys, end)]

    def _reduce(self, masks: list[int]) -> int:
        self.masks_read += len(masks)
        return reduce(self._combine, masks, 0)

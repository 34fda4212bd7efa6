"""Counts by name within a bounded amount of memory."""

from __future__ import annotations

from typing import Final

NAMES_MAX: Final = 1_024


class Tally:
    """Sums by name since the last `take`.

    Names beyond the first `NAMES_MAX` count only toward the total. A frequent name is rarely among those.
    """

    def __init__(self) -> None:
        self._sums: dict[str, int] = {}
        self._total = 0

    def add(self, name: str, amount: int) -> None:
        """Add an amount to the sum of a name."""
        self._total += amount
        known = self._sums.get(name, 0)
        if known or len(self._sums) < NAMES_MAX:
            self._sums[name] = known + amount

    def take(self) -> tuple[str, int, int]:
        """Return the name with the largest sum, that sum, and the total of all names. Then start again."""
        name, largest = max(self._sums.items(), key=lambda item: item[1], default=("", 0))
        total = self._total
        self._sums = {}
        self._total = 0
        return name, largest, total

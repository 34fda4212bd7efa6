"""How far long work is, and how fast it goes: on a terminal while it lasts, and in its answer."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvctl.cli.format import count_text, duration_text
from kvctl.cli.output import note, spinner

SHOWN_EVERY_S = 0.1


class Progress:
    """Of work that is counted."""

    def __init__(self, doing: str, noun: str, show: Callable[[str], None]) -> None:
        self.number = 0
        """How many are done."""
        self.seconds = 0.0
        """Until then."""
        self._doing = doing
        self._noun = noun
        self._show = show
        self._began = time.monotonic()
        self._shown_at = 0.0

    def reach(self, number: int, total: int = 0) -> None:
        """So many are done, of `total` where that is known."""
        self.number = number
        self.seconds = time.monotonic() - self._began
        if self.seconds >= self._shown_at + SHOWN_EVERY_S:
            self._shown_at = self.seconds
            self._show(f"{self._doing} … {self}" + (f"; {total - number:,} to go" if total > number else ""))

    def __str__(self) -> str:
        """12,000 keys in 1.5 s, 8,000 a second."""
        rate = f", {self.number / self.seconds:,.0f} a second" if self.number and self.seconds else ""
        return f"{count_text(self.number, self._noun)} in {duration_text(self.seconds)}{rate}"


@contextmanager
def pace(doing: str, noun: str, quiet: bool) -> Iterator[Progress]:
    """For work that lasts as long as the `with`: "Deleting", "key". Where it fails, people learn how far it was."""
    with spinner(f"{doing} …", quiet) as show:
        done = Progress(doing, noun, show)
        try:
            yield done
        except BaseException:
            if done.number and not quiet:
                note(f"{doing} ended after {done}")
            raise

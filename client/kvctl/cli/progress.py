"""Reports the progress and rate of long-running commands."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvctl.cli.format import count_text, duration_text
from kvctl.cli.output import note, spinner

REFRESH_INTERVAL_S = 0.1
LOG_INTERVAL_S = 10.0


class Progress:
    """Counts completed items and periodically displays the count and rate."""

    def __init__(
        self, action: str, noun: str, show: Callable[[str], None], interval_s: float = REFRESH_INTERVAL_S
    ) -> None:
        self.number = 0
        """The number of completed items."""
        self.seconds = 0.0
        """The seconds from the start until the last update."""
        self._action = action
        self._noun = noun
        self._show = show
        self._interval_s = interval_s
        self._started_at = time.monotonic()
        self._shown_at = 0.0

    def advance_to(self, number: int, total: int = 0) -> None:
        """Record that `number` items are complete. `total` is 0 if it is unknown."""
        self.number = number
        self.seconds = time.monotonic() - self._started_at
        if self.seconds >= self._shown_at + self._interval_s:
            self._shown_at = self.seconds
            self._show(f"{self._action} … {self}" + (f"; {total - number:,} to go" if total > number else ""))

    def __str__(self) -> str:
        """Return a summary such as "12,000 keys in 1.5 s, 8,000 a second"."""
        rate = f", {self.number / self.seconds:,.0f} a second" if self.number and self.seconds else ""
        return f"{count_text(self.number, self._noun)} in {duration_text(self.seconds)}{rate}"


@contextmanager
def track_progress(action: str, noun: str, quiet: bool, is_logged: bool = False) -> Iterator[Progress]:
    """Show progress while the block runs, and report how much was completed if the block fails.

    `action` is a label such as "Deleting", and `noun` names one item, such as "key". With `is_logged`, the
    progress also appears without a terminal, as an occasional line.
    """
    with spinner(f"{action} …", quiet) as show:
        if is_logged and not quiet and not sys.stderr.isatty():
            progress = Progress(action, noun, note, LOG_INTERVAL_S)
        else:
            progress = Progress(action, noun, show)
        try:
            yield progress
        except BaseException:
            if progress.number and not quiet:
                note(f"{action} stopped after {progress}")
            raise

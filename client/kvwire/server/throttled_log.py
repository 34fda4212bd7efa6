"""Rate-limits warnings that clients can trigger, so that they cannot fill the disk with logs."""

from __future__ import annotations

import logging
from typing import Any

logger = logging.getLogger(__name__)

QUIET_SECONDS = 60.0


class ThrottledLog:
    """Logs one kind of warning at most once a minute."""

    __slots__ = ("_quiet_until", "_suppressed")

    def __init__(self) -> None:
        self._quiet_until = float("-inf")
        self._suppressed = 0

    def warning(self, now: float, text: str, *values: Any) -> None:
        """Log a warning, or only a debug message if the last warning was less than a minute ago.

        The next warning reports how many were suppressed. `now` is the monotonic time in seconds.
        """
        if now < self._quiet_until:
            self._suppressed += 1
            logger.debug(text, *values)
            return
        if self._suppressed:
            text += f" ({self._suppressed} similar warnings were suppressed)"
        self._quiet_until = now + QUIET_SECONDS
        self._suppressed = 0
        logger.warning(text, *values)

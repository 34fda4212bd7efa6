"""What a server logs about those who connect: aloud once a minute, so that none of them can fill a disk."""

from __future__ import annotations

import logging
from typing import Any

logger = logging.getLogger(__name__)

QUIET_SECONDS = 60.0


class ThrottledLog:
    """One kind of fault."""

    __slots__ = ("_quiet_until", "_unsaid")

    def __init__(self) -> None:
        self._quiet_until = float("-inf")
        self._unsaid = 0

    def warning(self, now: float, text: str, *values: Any) -> None:
        """A warning; within a minute of the last one a debug line, which the next warning counts. `now`: monotonic seconds."""
        if now < self._quiet_until:
            self._unsaid += 1
            logger.debug(text, *values)
            return
        if self._unsaid:
            text += f" ({self._unsaid} more like this since the last such line)"
        self._quiet_until = now + QUIET_SECONDS
        self._unsaid = 0
        logger.warning(text, *values)

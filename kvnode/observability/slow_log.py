"""Logs slow and failed requests with their trace ids, which can be passed to `kvctl trace`.

At most one line per outcome is logged each second, so that an outage does not fill the disk. Each line has
the number of requests that were suppressed since the previous one.
"""

from __future__ import annotations

from typing import Final

from kvnode.observability.logging import get_logger
from kvnode.observability.span_context import CURRENT_SPAN
from kvnode.observability.spans import CONSISTENCIES
from kvnode.observability.stages import Clock, Timeline
from kvnode.types import Seconds

logger = get_logger("requests")

INTERVAL: Final[Seconds] = 1.0
"""The minimum time between two lines with the same outcome."""
ADMIN_PREFIX: Final = "cluster."
"""The prefix of admin operations, which are not logged so that they do not crowd out users' requests."""


class SlowLog:
    """A rate-limited log of slow and failed requests."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last_logged: dict[str, tuple[Seconds, int]] = {}
        """For each outcome, the time of its last line and the number of requests suppressed since then."""

    def log(self, timeline: Timeline, outcome: str, failed: bool) -> None:
        """Log a slow or failed request under its own trace id, unless the rate limit suppresses it."""
        if timeline.operation.startswith(ADMIN_PREFIX):
            return
        now = self._clock()
        logged_at, suppressed = self._last_logged.get(outcome, (now - INTERVAL, 0))
        if now - logged_at < INTERVAL:
            self._last_logged[outcome] = logged_at, suppressed + 1
            return
        self._last_logged[outcome] = now, 0
        token = CURRENT_SPAN.set(timeline.own_span())
        try:
            self._write(timeline, outcome, failed, suppressed)
        finally:
            CURRENT_SPAN.reset(token)

    @staticmethod
    def _write(timeline: Timeline, outcome: str, failed: bool, suppressed: int) -> None:
        stage, spent = max(timeline.sums().items(), key=lambda item: item[1])
        log = logger.warning if failed else logger.info
        log(
            "request failed" if failed else "request was slow",
            operation=timeline.operation,
            consistency=CONSISTENCIES.get(timeline.consistency, ""),
            outcome=outcome,
            ms=_ms(timeline.ended - timeline.began),
            longest_stage=stage,
            longest_stage_ms=_ms(spent),
            **({"peer": timeline.peer} if timeline.peer else {}),
            **({"others_since": suppressed} if suppressed else {}),
        )


def _ms(seconds: Seconds) -> float:
    return round(seconds * 1000, 1)

"""A token bucket rate limiter."""

from __future__ import annotations

from kvnode.types import Seconds


class TokenBucket:
    """A token bucket that starts full and holds one second's worth of tokens, or at least `burst`."""

    def __init__(self) -> None:
        self._used = 0.0
        self._at = 0.0

    def take(self, now: Seconds, per_second: float, burst: float = 1.0) -> bool:
        """Take a token and return True, or return False if none is available."""
        self._used = max(0.0, self._used - (now - self._at) * per_second)
        self._at = now
        if not per_second or self._used + 1 > max(burst, per_second):
            return False
        self._used += 1
        return True

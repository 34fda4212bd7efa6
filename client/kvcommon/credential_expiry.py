"""Decides when a certificate or a token is close to expiry, for nodes, metrics, the doctor and kvctl."""

from __future__ import annotations

import math
from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

DAY_S = 86_400
WARNING_SHARE = 1 / 5
"""Renewal daemons act when a third of the lifetime is left, so a working daemon causes no warning."""
WARNING_S_MAX = 30 * DAY_S
CRITICAL_SHARE = 1 / 20
CRITICAL_S_MAX = 2 * DAY_S


class Urgency(IntEnum):
    """The urgency with which a credential must be renewed."""

    OK = 0
    WARNING = 1
    CRITICAL = 2


class Expiry(NamedTuple):
    """The expiry time of a credential in Unix seconds, and its lifetime, which is infinite if unknown."""

    expires_at: float
    lifetime_s: float = math.inf

    @property
    def warning_s(self) -> float:
        """The number of seconds before expiry at which the warning begins."""
        return min(self.lifetime_s * WARNING_SHARE, WARNING_S_MAX)

    def urgency(self, now: float) -> Urgency:
        """Return the urgency at `now`, in Unix seconds."""
        left_s = self.expires_at - now
        if left_s <= min(self.lifetime_s * CRITICAL_SHARE, CRITICAL_S_MAX):
            return Urgency.CRITICAL
        return Urgency.WARNING if left_s < self.warning_s else Urgency.OK

    def describe(self, now: float) -> str:
        """Describe the expiry relative to `now`, for example "expires in 5 hours" or "expired 3 days ago"."""
        left_s = self.expires_at - now
        return f"expires in {_rounded(left_s)}" if left_s > 0 else f"expired {_rounded(-left_s)} ago"


def most_urgent(expiries: Iterable[Expiry], now: float) -> Expiry:
    """Return the expiry with the highest urgency at `now`. Ties go to the one that expires first."""
    return min(expiries, key=lambda expiry: (-expiry.urgency(now), expiry.expires_at))


def _rounded(seconds: float) -> str:
    for unit, size_s in (("days", DAY_S), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * size_s:
            return f"{seconds / size_s:.0f} {unit}"
    return f"{seconds:.0f} seconds"

"""One round of indirect probes of a suspected node: the helpers, their responses and the verdict.

Before a silent member is declared failed, other members try to reach it, so that one bad link between two
healthy nodes does not look like a crash (SWIM: Das, Gupta and Motivala, DSN 2002, section 3.1). The detector
acts on the verdict.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from random import Random

from kvnode.types import NodeName, Seconds


class Verdict(enum.Enum):
    """The current result of a round of probes."""

    PENDING = "pending"
    ALIVE = "alive"
    """At least one helper reached the suspect."""
    DEAD = "dead"
    """At least one helper responded, and none reached the suspect."""
    UNANSWERED = "unanswered"
    """There were no helpers, or none responded in time."""


class Confirmation:
    """A round of probes of one suspect, which is open until the monotonic time `until`."""

    def __init__(self, asked: Sequence[NodeName], until: Seconds) -> None:
        self.asked = tuple(asked)
        self.until = until
        self._answers: dict[NodeName, bool] = {}

    def on_answer(self, helper: NodeName, alive: bool) -> None:
        """Record a helper's first response. Ignore nodes that were not asked."""
        if helper in self.asked:
            self._answers.setdefault(helper, alive)

    def verdict(self, now: Seconds) -> Verdict:
        """Return the verdict. One successful probe outweighs all failed ones, since links can be bad."""
        if any(self._answers.values()):
            return Verdict.ALIVE
        if len(self._answers) < len(self.asked) and now < self.until:
            return Verdict.PENDING
        return Verdict.DEAD if self._answers else Verdict.UNANSWERED

    def helpers_reporting(self, alive: bool) -> str:
        """Return the helpers that reported `alive`, as text such as "n2, n3"."""
        return ", ".join(helper for helper in self.asked if self._answers.get(helper) is alive)


def choose_helpers(candidates: Sequence[NodeName], count: int, rng: Random) -> tuple[NodeName, ...]:
    """Choose up to `count` candidates at random. Their order must be fixed, for reproducibility."""
    return tuple(rng.sample(candidates, min(count, len(candidates))))

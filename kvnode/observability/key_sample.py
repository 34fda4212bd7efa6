"""A random sample of the events on keys in the last few seconds, with a fixed maximum size.

Each second keeps its events with one probability. That is halved whenever the second's share of the sample
is full. The gaps between kept events are geometrically distributed, so a periodic workload cannot hide from
the sample, and an event that is skipped costs only a decrement.

The sample holds single events and no counters of the most frequent keys. In such a summary, keys evict each
other and inherit each other's counts, which would reveal keys that the viewer may not read (invariant 27).
"""

from __future__ import annotations

import math
import random
from collections import deque
from typing import Final

from kvnode import limits, rules
from kvnode.types import Seconds

WINDOW_S: Final = 10
"""The number of completed seconds that the sample covers, in addition to the current one."""


class Event:
    """One sampled event on a key, or on the keys with a prefix."""

    __slots__ = ("is_prefix", "key", "kind", "shared_size", "user")

    def __init__(self, kind: int, key: bytes, is_prefix: bool, user: str | None, shared_size: int) -> None:
        self.kind = kind
        self.key = key
        self.is_prefix = is_prefix
        self.user = user
        """Empty for an anonymous caller, and None if only another node knows the caller."""
        self.shared_size = shared_size
        """The length of the prefix that `key` shares with all keys that may have caused the event."""


class Second:
    """The sampled events of about one second. Each of them stands for `weight` events."""

    __slots__ = ("began", "events", "weight")

    def __init__(self, began: Seconds) -> None:
        self.began = began
        self.weight = 1
        self.events: list[Event] = []


class KeySample:
    """The sample of one class of events. Call `is_due` for every event, and `add` if it returns True."""

    def __init__(self, rng: random.Random, now: Seconds) -> None:
        self._rng = rng
        self._current = Second(now)
        self._countdown = 1
        self.seconds: deque[Second] = deque([self._current], WINDOW_S + 1)
        """The seconds of the window, oldest first."""

    def is_due(self) -> bool:
        """Count an event, and return True if it belongs into the sample."""
        self._countdown -= 1
        if self._countdown:
            return False
        self._draw_gap()
        return True

    def _draw_gap(self) -> None:
        self._countdown = 1
        weight = self._current.weight
        if weight > 1:
            self._countdown += int(math.log(1.0 - self._rng.random()) / math.log(1.0 - 1.0 / weight))

    def add(self, event: Event) -> None:
        """Keep an event. The key of a request that is not validated yet may be too long, and is skipped."""
        if len(event.key) > rules.KEY_SIZE_BYTES_MAX:
            return
        second = self._current
        second.events.append(event)
        while len(second.events) > limits.ACTIVITY_EVENTS_PER_SECOND_MAX:
            second.events = [kept for kept in second.events if self._rng.random() < 0.5]
            second.weight *= 2
            self._draw_gap()

    def begin_second(self, now: Seconds) -> None:
        """Begin the next second, and drop the oldest one if the window is full."""
        ended = self._current
        self._current = Second(now)
        # Under a steady load, starting at 1 again would create most events only to drop them.
        if 4 * len(ended.events) >= limits.ACTIVITY_EVENTS_PER_SECOND_MAX:
            self._current.weight = max(1, ended.weight // 2)
        self._draw_gap()
        self.seconds.append(self._current)

"""An append-only trace of a run's events, with a running hash that verifies determinism.

Only the latest events are kept in memory, but the hash covers all of them. Equal seeds must give equal
hashes, so an event's text must not contain object addresses, real times or the order of a set.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b
from typing import NamedTuple, TextIO

KEPT = 20_000
"""The number of events kept for printing."""
VIOLATION = "VIOLATION "
"""The prefix of an event that reports a violation."""


class TraceEvent(NamedTuple):
    """An event: its virtual time in seconds, its node ("" for none) and its description."""

    time: float
    node: str
    text: str


class Trace:
    """The trace of one run. `clock` returns virtual seconds, and `sink` receives every event as a line."""

    def __init__(self, clock: Callable[[], float], *, kept: int = KEPT, sink: TextIO | None = None) -> None:
        self.count = 0
        self._clock = clock
        self._events: deque[TraceEvent] = deque(maxlen=kept)
        self._hash = blake2b(digest_size=8)
        self._sink = sink

    def event(self, node: str, text: str) -> None:
        """Append an event at the current time."""
        event = TraceEvent(self._clock(), node, text)
        self.count += 1
        self._events.append(event)
        self._hash.update(f"{event.time!r}\x1f{node}\x1f{text}\x1e".encode("utf-8", "backslashreplace"))
        if self._sink is not None:
            self._sink.write(f"{event.time:14.6f} {node or '-':<6} {text}\n")

    def hash(self) -> str:
        """Return the hex digest of all events so far."""
        return self._hash.hexdigest()

    def events(self) -> list[TraceEvent]:
        """Return the retained events, oldest first."""
        return list(self._events)

    def tail(self, count: int = 50, *, nodes: Iterable[str] | None = None) -> str:
        """Format up to `count` events for a terminal, with their times and a lane for each node.

        These are the last events, or those around the first violation if there is one. `nodes` restricts them
        to the given nodes and the events without a node.
        """
        wanted = None if nodes is None else ["", *nodes]
        events = [event for event in self._events if wanted is None or event.node in wanted]
        events = events[window([event.text for event in events], count)]
        if not events:
            return "(no events)"
        lanes = sorted({event.node for event in events if event.node})
        widths = [max(len(lane), 1) for lane in lanes]
        lines = [f"{'time s':>14} {'+ms':>10}  " + " ".join(lanes) + ("  " if lanes else "") + "event"]
        previous: float | None = None
        for event in events:
            if previous is None:
                when = f"{event.time:14.6f} {'':>10}"
            elif event.time == previous:
                when = " " * 25
            else:
                when = f"{event.time:14.6f} {f'+{(event.time - previous) * 1000:.3f}':>10}"
            previous = event.time
            marks = " ".join(
                (lane if lane == event.node else "|").center(width)
                for lane, width in zip(lanes, widths, strict=True)
            )
            head = f"{when}  {marks}{'  ' if lanes else ''}"
            first, *more = event.text.splitlines() or [""]
            lines.append((head if event.node else head.replace("|", "-")) + first)
            lines += [" " * len(head) + line for line in more]
        hidden = self.count - len(events)
        return "\n".join(
            [*lines, f"({len(events)} of {self.count} events, {hidden} not shown; hash {self.hash()})"]
        )


def window(texts: Sequence[str], count: int) -> slice:
    """Return the slice of events to show: up to shortly after the first violation, or else the last ones."""
    first_violation = next((at for at, text in enumerate(texts) if VIOLATION in text), len(texts))
    end = min(len(texts), first_violation + 1 + count // 6)
    return slice(max(0, end - max(count, 0)), end)

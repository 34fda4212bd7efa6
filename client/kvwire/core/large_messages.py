"""Limits the total size of incoming messages that exceed the stream window, per connection.

A message gets flow-control credit for its whole remainder or waits in a queue. Partial grants could deadlock,
with two half-received messages each waiting for the other's credit.
"""

from __future__ import annotations

from typing import Any

from kvwire.core import limits
from kvwire.core.stream import Stream


class LargeMessages:
    """The extra flow-control credit that a connection has granted, and the streams that wait for some."""

    __slots__ = ("_granted", "_waiting")

    def __init__(self) -> None:
        self._granted = 0
        self._waiting: dict[Stream[Any], None] = {}

    def grant(self, stream: Stream[Any]) -> bool:
        """Grant credit for the rest of the stream's message, or queue the stream and return False.

        A message that exceeds the whole budget is admitted when no other grant is outstanding.
        """
        wanted = stream.missing - max(0, stream.receive_window)
        if self._granted and self._granted + wanted > limits.LARGE_MESSAGES_SIZE_BYTES_MAX:
            self._waiting[stream] = None
            return False
        self._granted += wanted
        stream.granted = wanted
        return True

    def release(self, size: int) -> None:
        """Release the credit of a completed or abandoned message, and admit waiting streams."""
        self._granted -= size
        while self._waiting:
            stream = next(iter(self._waiting))
            del self._waiting[stream]
            stream.replenish()
            if stream in self._waiting:
                return

    def remove(self, stream: Stream[Any]) -> None:
        """Remove a closed stream from the queue."""
        self._waiting.pop(stream, None)

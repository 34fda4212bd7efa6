"""Round-robin scheduling of the streams that have queued data to send."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from kvwire.core import limits

if TYPE_CHECKING:
    from kvwire.core.connection import Connection
    from kvwire.core.stream import Stream

PUMPS_PER_ITERATION: Final = limits.WRITTEN_PER_ITERATION_BYTES_MAX // limits.SENT_FRAME_SIZE_BYTES_MAX


class Scheduler:
    """Lets each blocked stream of a connection send up to `SENT_FRAME_SIZE_BYTES_MAX` bytes per round."""

    __slots__ = ("_connection", "_has_yielded", "_waiting", "on_yield")

    def __init__(self, connection: Connection[Any]) -> None:
        self._connection: Connection[Any] | None = connection
        self._waiting: dict[Stream[Any], None] = {}
        self._has_yielded = False
        self.on_yield: Callable[[], None] | None = None
        """Called when the send budget is used up. It must schedule `resume` for a later loop iteration."""

    def add(self, stream: Stream[Any]) -> None:
        """Enqueue a stream that has data to send."""
        self._waiting[stream] = None

    def remove(self, stream: Stream[Any]) -> None:
        """Remove a closed stream."""
        self._waiting.pop(stream, None)

    def release(self) -> None:
        """Drop the references to the connection and its protocol. Nothing is sent afterwards."""
        self._connection = None
        self.on_yield = None

    def resume(self) -> None:
        """Continue sending after a yield to the event loop."""
        self._has_yielded = False
        self.pump()

    def pump(self) -> None:
        """Send queued data until flow control, backpressure or the budget of this loop iteration stops it."""
        connection = self._connection
        if connection is None:
            return
        waiting = self._waiting
        pumped = 0
        while waiting and connection.send_window > 0 and connection.is_writable and not self._has_yielded:
            if pumped >= PUMPS_PER_ITERATION and self.on_yield is not None:
                self._has_yielded = True
                self.on_yield()
                return
            pumped += 1
            stream = next(iter(waiting))
            del waiting[stream]
            if stream.pump():
                waiting[stream] = None

"""Queues the received messages of a stream until the application reads them."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any

from kvwire.core import limits
from kvwire.core.stream import PREFIX_SIZE, Stream


class MessageQueue:
    """A FIFO queue with a single reader. Unread messages use up the stream's flow-control window."""

    __slots__ = ("_ended", "_messages", "_reads_since_yield", "_stream", "_waiter")

    def __init__(self, stream: Stream[Any]) -> None:
        self._stream = stream
        self._messages: deque[tuple[int, bytes]] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self._ended = False
        self._reads_since_yield = 0

    def put(self, compressed: int, message: bytes) -> None:
        """Append a message. It stays compressed until it is read, so that unread messages cannot expand."""
        size = len(message)
        self._messages.append((compressed, message))
        self._stream.unread += size + PREFIX_SIZE
        self._stream.charge(size + limits.MESSAGE_OVERHEAD_BYTES)
        self._wake()

    def end(self) -> None:
        """Signal that no more messages will arrive."""
        self._ended = True
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    @property
    def is_empty(self) -> bool:
        """True if no message is waiting to be read."""
        return not self._messages

    async def get(self) -> tuple[int, bytes] | None:
        """Wait for the next message and return (Compressed-Flag, message), or None at the end of the stream.

        Raises RuntimeError if another task is already waiting.
        """
        while not self._messages:
            if self._ended:
                return None
            if self._waiter is not None:
                raise RuntimeError("another task is reading this stream")
            self._waiter = asyncio.get_running_loop().create_future()
            self._reads_since_yield = 0
            try:
                await self._waiter
            finally:
                self._waiter = None
        self._reads_since_yield += 1
        if self._reads_since_yield > limits.WORK_PER_ITERATION_MAX:
            self._reads_since_yield = 0
            await asyncio.sleep(0)
            if not self._messages:
                return await self.get()  # The queue was cleared while this task yielded.
        received = self._messages.popleft()
        size = len(received[1])
        self._stream.unread -= size + PREFIX_SIZE
        self._stream.charge(-size - limits.MESSAGE_OVERHEAD_BYTES)
        self._stream.replenish()
        return received

    def clear(self) -> None:
        """Discard the unread messages and end the queue."""
        self._messages.clear()
        self.end()

"""Bidirectional streams for the simulated gRPC connections of `wire`.

As with TCP, a stream has no gaps. Lost messages are retransmitted while both ends are alive, so a partition
stalls the stream. A writer blocks while `WINDOW` messages are unread.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any

from .network import Network
from .relay_streams import KEEPALIVE_S

WINDOW = 8
RESEND_S = 0.2


class Pipe:
    """One direction of a streaming call. The message None ends the stream."""

    def __init__(self, network: Network, source: str, target: str) -> None:
        self._network = network
        self._source = source
        self._target = target
        self._crash_counts = self._current_crash_counts()
        self._in_flight: dict[int, bytes | None] = {}
        self._out_of_order: dict[int, bytes | None] = {}
        self._sent = self._arrived = 0
        self._unread: deque[bytes | None] = deque()
        self._readable = asyncio.Event()
        self._writable = asyncio.Event()
        self.is_broken = False
        self.on_dead: Callable[[], None] = lambda: None
        """Called when the keepalive timeout detects a dead connection."""

    def _current_crash_counts(self) -> tuple[int, int]:
        return self._network._node(self._source).life, self._network._node(self._target).life

    async def write(self, data: bytes | None) -> None:
        """Send a message, and wait for room in the window."""
        self._in_flight[self._sent] = data
        self._send(self._sent, self._network._loop.now)
        self._sent += 1
        await self.drain(WINDOW - 1)

    async def drain(self, left: int = 0) -> None:
        """Wait until at most `left` messages are unread."""
        while self._sent - self._arrived + len(self._unread) > left and not self.is_broken:
            self._writable.clear()
            self._ping()
            await self._writable.wait()

    def _ping(self) -> None:
        """Probe the reader. If it died while the window was full, only a keepalive can detect that."""
        if self._crash_counts != self._current_crash_counts():
            self.on_dead()
        elif not self._writable.is_set():
            self._network._later(KEEPALIVE_S, self._ping)

    def _send(self, number: int, since: float) -> None:
        network = self._network
        if number not in self._in_flight:
            return
        if network._loop.now - since > KEEPALIVE_S:
            self.on_dead()
            return
        if not self.is_broken and self._crash_counts == self._current_crash_counts():
            network._send(
                self._source, self._target, len(self._in_flight[number] or b""), self._arrive, number
            )
        network._later(RESEND_S, self._send, number, since)

    def _arrive(self, number: int) -> None:
        if number in self._in_flight and not self.is_broken:
            self._out_of_order[number] = self._in_flight.pop(number)
            while self._arrived in self._out_of_order:
                self._unread.append(self._out_of_order.pop(self._arrived))
                self._arrived += 1
                self._readable.set()

    async def read(self) -> bytes | None:
        """Return the next message, or None at the end of the stream."""
        while not self._unread and not self.is_broken:
            self._readable.clear()
            await self._readable.wait()
        self._writable.set()
        return None if self.is_broken else self._unread.popleft()

    async def messages(self, deserialize: Callable[[bytes], Any]) -> AsyncIterator[Any]:
        """Yield all messages, deserialized."""
        while (data := await self.read()) is not None:
            yield deserialize(data)

    def break_off(self) -> None:
        """Abort the stream and wake its reader and writer."""
        self.is_broken = True
        self._readable.set()
        self._writable.set()

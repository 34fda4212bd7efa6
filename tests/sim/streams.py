"""Calls with a stream each way, on the connections of `wire`.

As on TCP a stream has no gaps: what the network loses is sent again for as long as both ends live, so a cut makes it silent. A
writer waits while `WINDOW` messages are unread.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any

from .network import KEEPALIVE_S, Network

WINDOW = 8
RESEND_S = 0.2


class Pipe:
    """One direction of one call. None is its last message."""

    def __init__(self, network: Network, source: str, target: str) -> None:
        self._network = network
        self._source = source
        self._target = target
        self._lives = self._lives_now()
        self._under_way: dict[int, bytes | None] = {}
        self._early: dict[int, bytes | None] = {}
        self._sent = self._arrived = 0
        self._unread: deque[bytes | None] = deque()
        self._readable = asyncio.Event()
        self._writable = asyncio.Event()
        self.is_broken = False
        self.on_dead: Callable[[], None] = lambda: None
        """Told when nothing has come through for as long as keepalives bear."""

    def _lives_now(self) -> tuple[int, int]:
        return self._network._node(self._source).life, self._network._node(self._target).life

    async def write(self, data: bytes | None) -> None:
        """Sends, and waits for room."""
        self._under_way[self._sent] = data
        self._send(self._sent, self._network._loop.now)
        self._sent += 1
        await self.drain(WINDOW - 1)

    async def drain(self, left: int = 0) -> None:
        """Waits until no more than so many are unread."""
        while self._sent - self._arrived + len(self._unread) > left and not self.is_broken:
            self._writable.clear()
            self._ping()
            await self._writable.wait()

    def _ping(self) -> None:
        """A reader that has died with a full window is found by keepalives alone."""
        if self._lives != self._lives_now():
            self.on_dead()
        elif not self._writable.is_set():
            self._network._later(KEEPALIVE_S, self._ping)

    def _send(self, number: int, since: float) -> None:
        network = self._network
        if number not in self._under_way:
            return
        if network._loop.now - since > KEEPALIVE_S:
            self.on_dead()
            return
        if not self.is_broken and self._lives == self._lives_now():
            network._send(
                self._source, self._target, len(self._under_way[number] or b""), self._arrive, number
            )
        network._later(RESEND_S, self._send, number, since)

    def _arrive(self, number: int) -> None:
        if number in self._under_way and not self.is_broken:
            self._early[number] = self._under_way.pop(number)
            while self._arrived in self._early:
                self._unread.append(self._early.pop(self._arrived))
                self._arrived += 1
                self._readable.set()

    async def read(self) -> bytes | None:
        """The next message; None: there is none any more."""
        while not self._unread and not self.is_broken:
            self._readable.clear()
            await self._readable.wait()
        self._writable.set()
        return None if self.is_broken else self._unread.popleft()

    async def messages(self, deserialize: Callable[[bytes], Any]) -> AsyncIterator[Any]:
        """All of them."""
        while (data := await self.read()) is not None:
            yield deserialize(data)

    def break_off(self) -> None:
        """Nothing is read any more."""
        self.is_broken = True
        self._readable.set()
        self._writable.set()

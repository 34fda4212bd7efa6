"""When a TLS handshake begins: at a pace, so that others are served in between when thousands connect at once.

Hosts take turns, and of each the newest comes first. Clients give an attempt up after a second or so; served in order, each of
a crowd would get its turn just when it has gone (Maurer 2015, "Fail at Scale", on adaptive LIFO).
"""

from __future__ import annotations

import asyncio
import select
import socket

from kvwire.core import limits

TLS_RECORD = b"\x16"
"""What a handshake begins with (RFC 8446, section 5.1)."""


class Handshakes:
    """Of one listener."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: dict[str, dict[asyncio.Future[None], socket.socket]] = {}
        """By host."""
        self._is_pausing = False

    async def is_wanted(self, connection: socket.socket) -> bool:
        """Whether the client begins one, once it has sent anything. Raises OSError."""
        readable, descriptor = asyncio.Event(), connection.fileno()
        self._loop.add_reader(descriptor, readable.set)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(descriptor)
        return connection.recv(1, socket.MSG_PEEK) == TLS_RECORD

    async def wait_turn(self, connection: socket.socket) -> None:
        """Raises ConnectionResetError if the client has gone by then."""
        turn = self._loop.create_future()
        of_host = self._waiting.setdefault(str(connection.getpeername()[:1]), {})
        of_host[turn] = connection
        if not self._is_pausing:
            self._next()
        try:
            await turn
        finally:
            of_host.pop(turn, None)

    def _next(self) -> None:
        of_host = None
        while self._waiting and not of_host:
            of_host = self._waiting.pop(host := next(iter(self._waiting)))
        self._is_pausing = bool(of_host)
        if not of_host:
            return
        self._waiting[host] = of_host
        turn, connection = of_host.popitem()
        if turn.done() or _has_hung_up(connection):
            if not turn.done():
                turn.set_exception(ConnectionResetError("the client has given up"))
            self._loop.call_soon(self._next)
        else:
            turn.set_result(None)
            self._loop.call_later(limits.HANDSHAKE_INTERVAL_SECONDS, self._next)


def _has_hung_up(connection: socket.socket) -> bool:
    """Only Linux tells so while something is unread."""
    if not hasattr(select, "POLLRDHUP"):
        return False
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))

"""When a TLS handshake begins: at a pace, so that others are served in between when thousands connect at once.

Hosts take turns, and of each the newest comes first. Clients give an attempt up after a second or so; served in order, each of
a crowd would get its turn just when it has gone (Maurer 2015, "Fail at Scale", on adaptive LIFO). Such a crowd comes again and
again, so who waits is a socket and nothing else: no task, no timer.
"""

from __future__ import annotations

import asyncio
import select
import socket
import time
from collections import OrderedDict
from collections.abc import Callable

from kvwire.core import limits
from kvwire.core.credentials import ServerCredentials

TLS_RECORD = b"\x16"
"""What a handshake begins with (RFC 8446, section 5.1)."""
SHARE = 0.12
COUNTED_S_MAX = 0.012
"""Of a core, for the handshakes of a busy process; and the most that one of them counts, so that ten begin in each second."""
SWEPT = 2
"""Waiting connections that are looked at for each that comes, and each turn: most of those who wait are still there then."""


class Handshakes:
    """Of one listener. Owns a connection from `add` until `begin`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        credentials: ServerCredentials,
        begin: Callable[[socket.socket, bool], None],
    ) -> None:
        """`begin` is told whether it is one with TLS."""
        self._loop = loop
        self._credentials = credentials
        self._begin = begin
        self._silent: dict[socket.socket, asyncio.TimerHandle] = {}
        self._waiting: OrderedDict[socket.socket, tuple[str, float]] = OrderedDict()
        """Its host, and until when; in the order in which they are swept."""
        self._by_host: OrderedDict[str, OrderedDict[socket.socket, None]] = OrderedDict()
        self._is_pausing = False
        self._pause_s_max = limits.HANDSHAKE_PAUSE_SECONDS_MAX

    def add(self, connection: socket.socket, host: str) -> None:
        """One that was just accepted; non-blocking.

        If too many wait, an old one makes room: a silent one where most are, else one of the same host.
        """
        if self._credentials.context is None:
            self._begin(connection, False)
            return
        if len(self._silent) + len(self._waiting) >= limits.HANDSHAKES_WAITING_MAX:
            crowd = (
                self._silent
                if len(self._silent) > len(self._waiting)
                else self._by_host.get(host) or self._waiting
            )
            self._drop(next(iter(crowd)))
        try:
            first = connection.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            self._silent[connection] = self._loop.call_later(
                limits.HANDSHAKE_SECONDS_MAX, self._drop, connection
            )
            self._loop.add_reader(connection.fileno(), self._on_spoken, connection, host)
            return
        except OSError:
            first = b""
        if not first:
            connection.close()
        elif first != TLS_RECORD and self._credentials.takes_plain:
            self._begin(connection, False)
        else:
            self._sweep()
            self._waiting[connection] = host, self._loop.time() + limits.HANDSHAKE_SECONDS_MAX
            self._by_host.setdefault(host, OrderedDict())[connection] = None
            if not self._is_pausing:
                self._next(time.process_time())

    def on_computed(self, seconds: float) -> None:
        """A handshake took so much processor time; that depends on the curve, which the hosts' OpenSSL chooses."""
        self._pause_s_max = max(limits.HANDSHAKE_PAUSE_SECONDS_MAX, min(seconds, COUNTED_S_MAX) / SHARE)

    def close(self) -> None:
        """Hangs up on all."""
        for connection in [*self._silent, *self._waiting]:
            self._drop(connection)

    def _on_spoken(self, connection: socket.socket, host: str) -> None:
        self._forget(connection)
        self.add(connection, host)

    def _next(self, computed_before: float) -> None:
        """The pause lasts three times what the process has computed since the last one began."""
        self._sweep()
        self._is_pausing = bool(self._waiting)
        if not self._waiting:
            return
        host = next(iter(self._by_host))
        self._by_host.move_to_end(host)
        connection = next(reversed(self._by_host[host]))
        if self._is_in_vain(connection):
            self._drop(connection)
            self._loop.call_soon(self._next, computed_before)
            return
        self._forget(connection)
        computed = time.process_time()
        pause = min(
            max(3 * (computed - computed_before), limits.HANDSHAKE_PAUSE_SECONDS_MIN), self._pause_s_max
        )
        self._loop.call_later(pause, self._next, computed)
        self._begin(connection, True)

    def _sweep(self) -> None:
        for _ in range(min(SWEPT, len(self._waiting))):
            connection = next(iter(self._waiting))
            if self._is_in_vain(connection):
                self._drop(connection)
            else:
                self._waiting.move_to_end(connection)

    def _is_in_vain(self, connection: socket.socket) -> bool:
        return self._loop.time() >= self._waiting[connection][1] or _has_hung_up(connection)

    def _drop(self, connection: socket.socket) -> None:
        self._forget(connection)
        connection.close()

    def _forget(self, connection: socket.socket) -> None:
        if connection in self._silent:
            self._silent.pop(connection).cancel()
            self._loop.remove_reader(connection.fileno())
            return
        host, _ = self._waiting.pop(connection)
        del self._by_host[host][connection]
        if not self._by_host[host]:
            del self._by_host[host]


def _has_hung_up(connection: socket.socket) -> bool:
    """Only Linux tells so while something is unread."""
    if not hasattr(select, "POLLRDHUP"):
        return False
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))

"""Paces TLS handshakes, so that existing clients are still served when thousands connect at once.

Client hosts are served round-robin, and each host's newest connection goes first. Clients abandon an attempt
after about a second, so in FIFO order every handshake of a connection storm would start just after its client
had left (adaptive LIFO: Maurer 2015, "Fail at Scale"). Clients keep retrying during a storm, so a queued
connection is only a socket, without a task or timer.

A server that serves hardly any requests has no clients to protect, as after a restart of all nodes. It starts
each handshake as soon as its handshake thread is free.
"""

from __future__ import annotations

import asyncio
import math
import select
import socket
import time
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Executor

from kvwire.core import limits
from kvwire.core.callbacks import noop
from kvwire.core.credentials import ServerCredentials

TLS_RECORD = b"\x16"
"""The first byte of a TLS handshake record (RFC 8446 §5.1)."""
CPU_SHARE = 0.12
"""The share of one core that a busy process spends on handshakes."""
HANDSHAKE_CPU_SECONDS_MAX = 0.012
"""The most CPU time that one handshake is charged, so that at least ten start per second."""
SWEEP_COUNT = 2
"""The queued connections that are checked for expiry on each arrival and each handshake start.

At this rate, most connections in the queue are still alive.
"""
BUSY_REQUESTS = 20
"""A server is busy if it serves more requests than this within `BUSY_SECONDS`, besides `SETUP_REQUESTS`."""
BUSY_SECONDS = 1.0
SETUP_REQUESTS = 1
"""The requests that count as part of each handshake, because a new client first asks for the topology."""


class Demand:
    """Tells from a server's count of requests whether it has clients that handshakes would delay."""

    def __init__(self, served: Callable[[], int]) -> None:
        self._served = served
        self._expected = served()
        """The count at the start of the window, plus the setup requests of the handshakes since then."""
        self._window_began = -math.inf
        self._was_busy = False

    def on_handshake_done(self) -> None:
        """Expect the first requests of a new client."""
        self._expected += SETUP_REQUESTS

    def is_busy(self, now: float) -> bool:
        """Return True if the current or the previous window has had many requests."""
        served = self._served()
        windows = (now - self._window_began) / BUSY_SECONDS
        if windows >= 1:
            self._was_busy = served - self._expected > BUSY_REQUESTS * windows
            self._expected = served
            self._window_began = now
        return self._was_busy or served - self._expected > BUSY_REQUESTS


class Handshakes:
    """The handshake queue of one listener. It owns a connection from `add` until it calls `begin`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        credentials: ServerCredentials,
        begin: Callable[[socket.socket, bool], None],
        served: Callable[[], int] | None = None,
        executor: Executor | None = None,
    ) -> None:
        """Create the queue.

        Args:
            loop: The event loop.
            credentials: The TLS configuration of the port.
            begin: Called as `begin(connection, uses_tls)` when a connection may proceed.
            served: Returns the number of requests served so far. Without it, handshakes are always paced.
            executor: The thread that computes the handshakes.
        """
        self._demand = None if served is None else Demand(served)
        self._executor = executor
        self._loop = loop
        self._credentials = credentials
        self._begin = begin
        self._silent: dict[socket.socket, asyncio.TimerHandle] = {}
        self._waiting: OrderedDict[socket.socket, tuple[str, float]] = OrderedDict()
        """The host and deadline of each queued connection, in sweep order."""
        self._by_host: OrderedDict[str, OrderedDict[socket.socket, None]] = OrderedDict()
        self._is_pausing = False
        self._pause_s_max = limits.HANDSHAKE_PAUSE_SECONDS_MAX

    def add(self, connection: socket.socket, host: str) -> None:
        """Queue a newly accepted, non-blocking connection, or start it at once if it is plaintext.

        If the queue is full, an old connection is dropped. That is one that has sent nothing if those are the
        majority, and otherwise preferably one from the same host.
        """
        if self._credentials.context is None:
            self._begin(connection, False)
            return
        if len(self._silent) + len(self._waiting) >= limits.HANDSHAKES_WAITING_MAX:
            candidates = (
                self._silent
                if len(self._silent) > len(self._waiting)
                else self._by_host.get(host) or self._waiting
            )
            self._drop(next(iter(candidates)))
        try:
            first = connection.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            self._silent[connection] = self._loop.call_later(
                limits.HANDSHAKE_SECONDS_MAX, self._drop, connection
            )
            self._loop.add_reader(connection.fileno(), self._on_readable, connection, host)
            return
        except OSError:
            first = b""
        if not first:
            connection.close()
        elif first != TLS_RECORD and self._credentials.allow_plaintext:
            self._begin(connection, False)
        else:
            self._sweep()
            self._waiting[connection] = host, self._loop.time() + limits.HANDSHAKE_SECONDS_MAX
            self._by_host.setdefault(host, OrderedDict())[connection] = None
            if not self._is_pausing:
                self._next(time.process_time())

    def on_handshake_done(self, seconds: float) -> None:
        """Adapt the pace to the CPU time of a completed handshake, which depends on the negotiated curve."""
        if self._demand is not None:
            self._demand.on_handshake_done()
        self._pause_s_max = max(
            limits.HANDSHAKE_PAUSE_SECONDS_MAX, min(seconds, HANDSHAKE_CPU_SECONDS_MAX) / CPU_SHARE
        )

    def close(self) -> None:
        """Close all queued connections."""
        for connection in [*self._silent, *self._waiting]:
            self._drop(connection)

    def _on_readable(self, connection: socket.socket, host: str) -> None:
        self._remove(connection)
        self.add(connection, host)

    def _next(self, previous_cpu_time: float) -> None:
        """Start the next handshake. A busy server then pauses for three times the CPU time since the last."""
        self._sweep()
        self._is_pausing = bool(self._waiting)
        if not self._waiting:
            return
        host = next(iter(self._by_host))
        self._by_host.move_to_end(host)
        connection = next(reversed(self._by_host[host]))
        if self._is_abandoned(connection):
            self._drop(connection)
            self._loop.call_soon(self._next, previous_cpu_time)
            return
        self._remove(connection)
        cpu_time = time.process_time()
        pause = limits.HANDSHAKE_PAUSE_SECONDS_MIN
        if self._demand is None or self._demand.is_busy(self._loop.time()):
            pause = min(max(3 * (cpu_time - previous_cpu_time), pause), self._pause_s_max)
            self._loop.call_later(pause, self._next, cpu_time)
        else:
            self._loop.call_later(pause, self._next_when_free, cpu_time)
        self._begin(connection, True)

    def _next_when_free(self, previous_cpu_time: float) -> None:
        """Wait for the handshake thread, because its own queue is not fair and ignores deadlines."""
        if self._waiting:
            free = self._loop.run_in_executor(self._executor, noop)
            free.add_done_callback(lambda _: self._next(previous_cpu_time))
        else:
            self._is_pausing = False

    def _sweep(self) -> None:
        for _ in range(min(SWEEP_COUNT, len(self._waiting))):
            connection = next(iter(self._waiting))
            if self._is_abandoned(connection):
                self._drop(connection)
            else:
                self._waiting.move_to_end(connection)

    def _is_abandoned(self, connection: socket.socket) -> bool:
        return self._loop.time() >= self._waiting[connection][1] or _has_hung_up(connection)

    def _drop(self, connection: socket.socket) -> None:
        self._remove(connection)
        connection.close()

    def _remove(self, connection: socket.socket) -> None:
        if connection in self._silent:
            self._silent.pop(connection).cancel()
            self._loop.remove_reader(connection.fileno())
            return
        host, _ = self._waiting.pop(connection)
        del self._by_host[host][connection]
        if not self._by_host[host]:
            del self._by_host[host]


def _has_hung_up(connection: socket.socket) -> bool:
    """Return True if the peer has closed the connection. Only Linux reports this while data is unread."""
    if not hasattr(select, "POLLRDHUP"):
        return False
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))

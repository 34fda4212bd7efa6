"""Connections on which a calling thread makes a unary call itself, without switching to another thread.

The channel's event loop opens every connection, and hands it over when it has no calls. From then on, one
thread at a time borrows it from a `DirectPool`, writes a request, and reads the socket until the response has
arrived.

Invariants:
- A connection carries one call at a time, and only its borrower touches it. The exception is `shut_down`.
- A connection returns to the pool only as the last step of a call. If a signal handler raises at any earlier
  point, the connection is closed, so its broken state affects no other call.
- An exception from a signal handler reaches the caller unchanged.
- If a signal handler forks during a call, the child does not read, write or shut down the socket.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import socket
import ssl
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable

from kvwire.client.connection import ClientConnection
from kvwire.client.read_buffer import ReadBuffer
from kvwire.client.stream import CANCELLED_LOCALLY, DEADLINE_PASSED, ClientStream, Status
from kvwire.client.subchannel import Detached
from kvwire.core import frames
from kvwire.core.codes import UNAVAILABLE, UNIMPLEMENTED
from kvwire.core.headers import ResponseHeaders
from kvwire.core.keepalive import KEEPALIVE_TIMED_OUT
from kvwire.core.options import Options

CONNECTIONS_MAX = 8
"""The number of direct connections of one channel. Further concurrent calls share the loop's connection."""
IDLE_CHECK_S = 0.2
"""The interval at which unused connections are read, to answer the server's pings and to obey its GOAWAY."""
CATCH_UP_READS_MAX = 16
"""The number of reads between two calls. It keeps a server that never stops sending from holding a thread."""
POLL_S_MAX = 3_600.0
"""The longest single wait. The timeout of `poll` must fit into 32 bits as milliseconds."""
SEND_FLAGS = getattr(socket, "MSG_NOSIGNAL", 0)
"""Prevents SIGPIPE, which ends a program that has restored the signal's default action."""


class DirectCall:
    """The state of a unary call on a direct connection. Its stream reports events to it."""

    __slots__ = ("deadline", "initial", "is_unprocessed", "response", "status", "stream")

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        """The monotonic deadline, which may be infinite."""
        self.stream: ClientStream | None = None
        self.initial: ResponseHeaders | None = None
        self.response: tuple[int, bytes] | None = None
        """The Compressed-Flag and the bytes of the response message."""
        self.status: Status | None = None
        self.is_unprocessed = False
        """True if the server has declared that it did not process the call, so it can be sent again."""

    def time_remaining(self) -> float:
        """Return the seconds until the deadline."""
        return max(0.0, self.deadline - time.monotonic())

    def on_initial(self, head: ResponseHeaders) -> None:
        """Store the initial metadata."""
        self.initial = head

    def on_message(self, compressed: int, message: bytes) -> None:
        """Store the response. A second one fails the call."""
        if self.response is not None:
            self.on_status(Status(UNIMPLEMENTED, "the server sent more than one response"))
        self.response = (compressed, message)

    def on_status(self, status: Status) -> None:
        """End the call, unless it has ended already."""
        if self.status is None:
            self.status = status

    def on_unprocessed(self, status: Status) -> None:
        """End the call, and record that it can be sent again."""
        self.is_unprocessed = self.status is None
        self.on_status(status)

    def on_writable(self) -> None:
        """Do nothing, because the call has no further requests to send."""


class DirectConnection(ReadBuffer):
    """An HTTP/2 connection with its non-blocking socket, which the borrowing thread drives."""

    def __init__(self, detached: Detached, options: Options) -> None:
        self._socket = detached.socket
        self._pid = os.getpid()
        self._tls = detached.tls
        self._keepalive = detached.keepalive
        self.keepalive_interval = detached.keepalive_interval
        self._options = options
        self.connection: ClientConnection = detached.connection
        self._unsent: deque[bytes | memoryview] = deque()
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)
        self._closing = threading.Lock()
        """Keeps `shut_down` from using a file descriptor that `close` has just released for reuse."""

    def __del__(self) -> None:
        self._socket.close()  # A signal handler may have raised before the borrower could close it.

    @property
    def is_open(self) -> bool:
        """True until `close` is called."""
        return self._socket.fileno() >= 0

    @property
    def is_usable(self) -> bool:
        """True if the connection can take a call."""
        connection = self.connection
        return connection.closed is None and not connection.is_going_away and connection.peer_streams_max > 0

    def run(self, call: DirectCall, block: bytes, request: bytes) -> None:
        """Send a request with the header block `block`, and return when `call` has a status."""
        stream = call.stream = ClientStream(self.connection, call, self._options.receive_size_max)
        stream.send_request(block, request, 0)
        self._write()
        now = time.monotonic()
        check_at = now + self.keepalive_interval
        while call.status is None:
            self._exchange(min(call.deadline, check_at, now + POLL_S_MAX) - now)
            if call.status is None:
                now = time.monotonic()
                if now >= check_at or now >= call.deadline:
                    # The check at the deadline detects a dead peer even if all timeouts are short.
                    check_at = now + self._keep_alive(now)
                if now >= call.deadline:
                    call.on_status(DEADLINE_PASSED)
        if not stream.is_closed:
            stream.reset(frames.CANCEL)
            self._write()

    def catch_up(self) -> None:
        """Process what the server has sent since the last call, without waiting."""
        for _ in range(CATCH_UP_READS_MAX):
            if not self._exchange(0.0) or self.connection.closed is not None:
                return

    def check_idle(self, now: float) -> None:
        """Do what an event loop would have done for a connection without calls."""
        self.catch_up()
        if self._options.keepalive_without_calls:
            self._keep_alive(now)

    def shut_down(self) -> None:
        """End the TCP connection, which wakes the borrower. Any thread may call this."""
        with self._closing, contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket. The server then cancels the call in flight, if there is one."""
        if self._pid != os.getpid():
            self._socket.close()
        else:
            with self._closing:
                # A forked child may hold a copy of the descriptor, which would keep the connection open.
                try:
                    self._socket.shutdown(socket.SHUT_RDWR)
                except OSError as error:
                    _raise_if_from_signal_handler(error)
                self._socket.close()
        self.connection.release()

    def data_received(self, data: bytes) -> None:
        """Process bytes from the socket."""
        connection = self.connection
        is_open = True
        if self._tls is not None:
            data, is_open = self._tls.decrypt(data)
        now = time.monotonic()
        if data:
            connection.receive(data, now)
        while connection.has_more:
            connection.resume(now)
        if not is_open:
            connection.terminate("the peer closed the connection")

    def _keep_alive(self, now: float) -> float:
        """Ping a silent server, or abort the connection. Return the seconds until the next check."""
        after = self._keepalive.check(now, self.keepalive_interval, self._options.keepalive_timeout)
        if after is None:
            self.connection.terminate(KEEPALIVE_TIMED_OUT)
            return math.inf
        self._write()
        return after

    def _exchange(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the socket, then read and write. Return True if bytes arrived."""
        if self._unsent:
            self._poll.modify(self._socket, select.POLLIN | select.POLLOUT)
            is_ready = self._poll.poll(max(0.0, timeout) * 1e3)
            self._poll.modify(self._socket, select.POLLIN)
        else:
            is_ready = self._poll.poll(max(0.0, timeout) * 1e3)
        if not self._may_use_socket() or not is_ready:
            return False
        size = 0
        try:
            size = self._socket.recv_into(self.get_buffer(-1))
            if size:
                self.buffer_updated(size)
            else:
                self.connection.terminate("the peer closed the connection")
        except BlockingIOError:
            pass
        except OSError as error:
            self._on_error(error)
        if self._unsent or self.connection.output_size:
            self._write()
        return size > 0

    def _write(self) -> None:
        """Write as much of the connection's output as the socket takes."""
        if not self._may_use_socket():
            return
        unsent = self._unsent
        was_full = bool(unsent)
        parts = self.connection.take_parts()
        try:
            if parts:
                data = parts[0] if len(parts) == 1 else b"".join(parts)
                unsent.append(data if self._tls is None else self._tls.encrypt(data))
            while unsent:
                size = self._socket.send(unsent[0], SEND_FLAGS)
                if was_full:  # A socket with free space takes bytes even if the peer is dead.
                    self._keepalive.on_drained(time.monotonic())
                if size < len(unsent[0]):
                    unsent[0] = memoryview(unsent[0])[size:]
                    return
                unsent.popleft()
        except BlockingIOError:
            pass
        except OSError as error:
            self._on_error(error)

    def _may_use_socket(self) -> bool:
        """Return False if the connection has ended, as it does in a forked child."""
        if self._pid != os.getpid():
            self.connection.terminate("the connection belongs to the parent process")
        return self.connection.closed is None

    def _on_error(self, error: OSError) -> None:
        _raise_if_from_signal_handler(error)
        self.connection.terminate(f"the connection is lost: {error}")


def _raise_if_from_signal_handler(error: OSError) -> None:
    """Raise an error that neither the socket nor TLS has caused, such as the `TimeoutError` of an alarm."""
    if error.errno is None and not isinstance(error, ssl.SSLError):
        raise error


class DirectPool:
    """The direct connections of one channel. Its lists change only by atomic operations, so it has no lock.

    Args:
        on_ended: Called with each connection that has received GOAWAY or has been lost.
    """

    def __init__(self, on_ended: Callable[[DirectConnection], None]) -> None:
        self._on_ended = on_ended
        self._idle: deque[DirectConnection] = deque()
        """The connections that no thread has borrowed. The most recently used one is last."""
        self._all: list[weakref.ref[DirectConnection]] = []
        """The idle and the borrowed connections. Only the loop's thread uses this list."""
        self._is_closed = False

    # ---- used by any thread --------------------------------------------------------------------------------

    @property
    def has_idle(self) -> bool:
        """True if a connection is idle. Another thread may borrow it at any moment."""
        return bool(self._idle)

    def run(self, call: DirectCall, block: bytes, request: bytes) -> bool:
        """Make a call on an idle connection. Return False, without having sent it, if there is none."""
        while (direct := self._borrow()) is not None:
            try:
                # A request that is sent to a server that has already left would have an unknown outcome.
                direct.catch_up()
                if direct.is_usable:
                    direct.run(call, block, request)
            except BaseException:
                direct.close()
                raise
            if self._is_closed and call.status is not None and call.status.code == UNAVAILABLE:
                call.status = CANCELLED_LOCALLY
            self._give_back(direct)
            if call.status is not None:
                return True
        return False

    def _borrow(self) -> DirectConnection | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _give_back(self, direct: DirectConnection) -> None:
        if direct.is_usable:
            self._idle.append(direct)
            if self._is_closed:
                self.close_idle()
            return
        direct.close()
        if direct.connection.closed is not None and not direct.connection.is_going_away:
            # After a reboot of the host or a loss of NAT state, each other connection would fail one call.
            self.close_idle()
        self._on_ended(direct)

    def close_idle(self) -> None:
        """Close the connections that no thread has borrowed."""
        while (direct := self._borrow()) is not None:
            direct.close()

    # ---- used by the loop's thread -------------------------------------------------------------------------

    def count(self) -> int:
        """Return the number of open connections, whether idle or borrowed."""
        self._all = [each for each in self._all if (direct := each()) is not None and direct.is_open]
        return len(self._all)

    def wants_connection(self) -> bool:
        """Return True if the next call would find no idle connection, and the pool may grow."""
        return not self._is_closed and not self._idle and self.count() < CONNECTIONS_MAX

    def add(self, direct: DirectConnection) -> None:
        """Add a connection that the loop has handed over."""
        self._all.append(weakref.ref(direct))
        self._idle.append(direct)

    def check_idle(self) -> None:
        """Read the connections that have not been used recently. Call this every `IDLE_CHECK_S`."""
        now = time.monotonic()
        for direct in self._idle.copy():
            if now - direct.connection.received_at >= IDLE_CHECK_S:
                try:
                    self._idle.remove(direct)
                except ValueError:
                    continue  # A caller has borrowed it in the meantime.
                direct.check_idle(now)
                self._give_back(direct)

    def close(self) -> None:
        """Close the idle connections, and end the calls on the borrowed ones with CANCELLED."""
        self._is_closed = True
        for reference in self._all:
            if (direct := reference()) is not None:
                direct.shut_down()
        self.close_idle()

"""A virtual clock for an event loop that uses real loopback sockets.

The clock jumps to the next timer when nothing else can happen: no callback is ready, no socket has an event,
the kernel has no segment in flight, and no executor job is running. A timeout therefore expires only after
all pending work has run, however busy the machine is, and waiting costs no real time.

The clock cannot see other processes or the threads of grpcio. Tests that involve them use the real clock (see
conftest.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import selectors
import socket
import struct
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

ITERATION_S = 1e-5
"""The virtual duration of one loop iteration. It lets timers expire while a task is busy polling."""
TOLERANCE_S = 0.02
"""The virtual time that `takes` allows for the loop iterations around the expected timers."""
GUARD_S_VIRTUAL = 10.0
GUARD_S_REAL = 60.0
POLL_S = 0.001
TCP_LISTEN = 10
TCP_INFO = struct.Struct("BxB21xI116xI80xI")
"""The fields state, retransmits, unacked, notsent_bytes and snd_wnd of `struct tcp_info` (Linux 5.4+)."""

Events = list[tuple[selectors.SelectorKey, int]]


class VirtualClock:
    """A replacement for the clock of an asyncio selector event loop."""

    def __init__(self, loop: Any) -> None:
        self.waits_for_threads = True
        """If True, the clock stands still while an executor job is running."""
        self.on_iteration: Callable[[], None] = lambda: None
        """A callback that runs between two loop iterations."""
        self.jobs: set[asyncio.Future[Any]] = set()
        """The executor jobs that are still running."""
        self._loop = loop
        self._now: float = loop.time()
        self._selector = loop._selector
        self._real_select = self._selector.select
        self._real_register = self._selector.register
        self._real_run_in_executor = loop.run_in_executor

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Run the event loop on this clock for the duration of a block."""
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            socket.create_connection(listener.getsockname()) as self._probe_sender,
            listener.accept()[0] as self._probe_receiver,
            patch.multiple(self._loop, time=self.time, run_in_executor=self._run_in_executor),
            patch.multiple(self._selector, select=self._select, register=self._register),
        ):
            self._probe_sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            yield

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._now

    def stall(self, seconds: float) -> None:
        """Advance the time without running the event loop, to imitate a slow callback."""
        self._now += seconds

    def _run_in_executor(self, *arguments: Any) -> asyncio.Future[Any]:
        job: asyncio.Future[Any] = self._real_run_in_executor(*arguments)
        self.jobs.add(job)
        job.add_done_callback(self.jobs.discard)
        return job

    def _register(self, *arguments: Any) -> selectors.SelectorKey:
        key: selectors.SelectorKey = self._real_register(*arguments)
        # Pacing congestion control, such as BBR, delays segments in real time, invisibly to TCP_INFO.
        with _borrowed(key.fd) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        return key

    def _select(self, timeout: float | None) -> Events:
        self.on_iteration()
        if self.jobs and self.waits_for_threads:
            return self._real_select(0 if timeout == 0 else None)
        self._now += ITERATION_S
        events = self._real_select(0)
        if events or timeout == 0:
            return events
        events = self._wait_for_kernel()
        if events or timeout is None:
            return events or self._real_select(None)
        self._now += timeout
        return []

    def _wait_for_kernel(self) -> Events:
        """Wait for the segments in flight. Return the first events they cause, or none once all arrived."""
        # Loopback delivers in order, so this byte arrives after the FIN or RST of any closed socket.
        self._probe_sender.send(b"x")
        self._probe_receiver.recv(1)
        while sum(map(_has_segments_in_flight, self._selector.get_map())):
            if events := self._real_select(POLL_S):
                return events
        return self._real_select(0)


@contextlib.contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    """Wrap a descriptor without owning it, and ignore errors from TCP options on non-TCP sockets."""
    sock = socket.socket(fileno=descriptor)
    try:
        with contextlib.suppress(OSError):
            yield sock
    finally:
        sock.detach()


def _has_segments_in_flight(descriptor: int) -> bool:
    """Return whether a socket waits for an acknowledgement or has bytes that the kernel is about to send.

    A retransmission or a closed window means that the peer accepts no more data.
    """
    with _borrowed(descriptor) as sock:
        # TCP_QUICKACK sends a delayed acknowledgement immediately.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
        state, retransmits, unacked, unsent_bytes, window_bytes = TCP_INFO.unpack(info)
        return (
            state != TCP_LISTEN and not retransmits and (unacked > 0 or min(unsent_bytes, window_bytes) > 0)
        )
    return False


def is_virtual() -> bool:
    """Return whether the running event loop uses a virtual clock."""
    return isinstance(getattr(asyncio.get_running_loop().time, "__self__", None), VirtualClock)


def guard_s() -> float:
    """Return the time after which a wait for an event counts as a hang."""
    return GUARD_S_VIRTUAL if is_virtual() else GUARD_S_REAL


async def eventually(condition: Callable[[], object]) -> None:
    """Wait until `condition` returns a true value. Raise TimeoutError if it hangs."""
    async with asyncio.timeout(guard_s()):
        while not condition():
            await asyncio.sleep(0.005)


@contextlib.contextmanager
def takes(seconds_min: float, seconds_max: float | None = None) -> Iterator[None]:
    """Assert that a block takes `seconds_min` virtual seconds, or up to `seconds_max` if that is given.

    On the real clock, nothing is asserted.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    yield
    if is_virtual():
        elapsed = loop.time() - began
        expected_max = seconds_min if seconds_max is None else seconds_max
        assert seconds_min - TOLERANCE_S <= elapsed <= expected_max + TOLERANCE_S, (
            f"the block took {elapsed:.3f} virtual seconds instead of {seconds_min:g} to {expected_max:g}"
        )

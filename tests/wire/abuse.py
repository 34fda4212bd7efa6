"""A harness that runs a server, its attackers and a well-behaved client on one event loop.

The harness measures fairness by counting, on the virtual clock. No loop iteration may make more than
`WORK_PER_ITERATION_MAX` function calls, and each call of the well-behaved client must complete within
`ITERATIONS_PER_CALL_MAX` iterations. Together these limits bound how long that client waits.

Example:
    async with harness.under_attack():
        code = await harness.send(parts)
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import math
import socket
import sys
import threading
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Iterable, Iterator
from concurrent import futures
from typing import Any

import kvwire
from kvwire.server.server import DECOMPRESSION_THREADS
from tests.wire import frames as h2
from tests.wire.clock import VirtualClock, eventually
from tests.wire.pairs import (
    SERVICE,
    Context,
    path,
    service,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
    unary_unary,
)

HOST = "127.0.0.77"
"""The address of attacked servers. The harness counts connections, and on 127.0.0.1 a client of a concurrent
test could reconnect to a port that its own server has released."""
MIB = 1024 * 1024
WORK_PER_ITERATION_MAX = 15_000
"""The limit on Python and C function calls in one loop iteration.

It is three times the cost of 64 frames, because a connection may process two batches in one iteration.
"""
WORK_PER_CALL_IN_FLIGHT = 30
"""The extra allowance per call in flight, since a close or a settings change visits every call at once."""
DRAIN_ITERATIONS = 50
"""The iterations still counted after an attack, so that closing its connections is included."""
FLOOD_ITERATIONS = 25
ITERATIONS_PER_CALL_MAX = 10
BYSTANDER_PAUSE_S = 1e-4
ATTACK_S_MAX = 0.05
"""The timeout of an attack in virtual seconds, which equals 5,000 loop iterations."""


class Methods:
    """RPC handlers, one for each way in which an attacker can make a server wait."""

    def __init__(self) -> None:
        self.never = asyncio.Event()
        self.bodies: dict[bytes, bytes] = {}

    async def echo(self, request: bytes, context: Context) -> bytes:
        """Return the request. The well-behaved client calls this method."""
        return request

    async def big(self, request: bytes, context: Context) -> bytes:
        """Return the requested number of bytes."""
        body = self.bodies.get(request)
        if body is None:
            body = self.bodies[request] = bytes(int(request))
        return body

    async def wait(self, request: bytes, context: Context) -> bytes:
        """Block until the call is cancelled."""
        await self.never.wait()
        return b""

    async def never_read(self, requests: object, context: Context) -> AsyncIterator[bytes]:
        """Send one response and never read a request."""
        yield b"here"
        await self.never.wait()

    async def count(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        """Return the number of requests."""
        return b"%d" % sum([1 async for _ in requests])

    async def endless(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        """Send an endless stream of messages of the requested size."""
        part = bytes(int(request))
        while True:
            yield part

    def server(self) -> kvwire.Server:
        """Return a server of these methods, registered as generated code does it."""
        handlers: dict[str, Any] = {
            "Echo": unary_unary(self.echo),
            "Big": unary_unary(self.big),
            "Wait": unary_unary(self.wait),
            "Deaf": stream_stream(self.never_read),
            "Count": stream_unary(self.count),
            "Endless": unary_stream(self.endless),
        }
        server = kvwire.server(handlers=[service(**handlers)])
        server.add_registered_method_handlers(SERVICE, handlers)
        return server


class ConnectionClosed(Exception):
    """The server has closed an attacker's connection."""


class AbusiveClient:
    """One connection of an attacker."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._loop = asyncio.get_running_loop()
        self._tail = b""
        self._reading: asyncio.Task[None] | None = asyncio.ensure_future(self._read())

    async def _read(self) -> None:
        with contextlib.suppress(OSError):
            while data := await self._loop.sock_recv(self._sock, 262_144):
                self._tail = (self._tail + data)[-4096:]

    async def stop_reading(self) -> None:
        """Stop reading, so that the server's output backs up in the sockets."""
        assert self._reading is not None
        reading = self._reading
        self._reading = None
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)

    async def send(self, *parts: bytes) -> None:
        """Send `parts`. Raise `ConnectionClosed` if the server has closed the connection."""
        try:
            await self._loop.sock_sendall(self._sock, b"".join(parts))
        except OSError:
            raise ConnectionClosed from None
        await asyncio.sleep(0)
        if self._reading is not None and self._reading.done():
            raise ConnectionClosed

    async def end(self) -> int | None:
        """Wait until the server closes the connection. Return the code of its GOAWAY, if any."""
        if self._reading is None:
            self._reading = asyncio.ensure_future(self._read())
        await self._reading
        offset = self._tail.rfind(b"\x07\x00\x00\x00\x00\x00")
        is_last = offset >= 3 and offset + 6 + int.from_bytes(self._tail[offset - 3 : offset], "big") == len(
            self._tail
        )
        return int.from_bytes(self._tail[offset + 10 : offset + 14], "big") if is_last else None

    async def close(self) -> None:
        if self._reading is not None:
            await self.stop_reading()
        self._sock.close()


SETTLED = h2.PREFACE + h2.settings() + h2.settings_ack()


@contextlib.asynccontextmanager
async def connect_attacker(port: int, first: bytes = SETTLED) -> AsyncIterator[AbusiveClient]:
    """Open an attacker's connection and send `first` on it."""
    sock = socket.socket()
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    try:
        await asyncio.get_running_loop().sock_connect(sock, (HOST, port))
    except BaseException:
        sock.close()
        raise
    attacker = AbusiveClient(sock)
    try:
        if first:
            await attacker.send(first)
        yield attacker
    finally:
        await attacker.close()


@contextlib.contextmanager
def allocates_at_most(mib: float) -> Iterator[None]:
    """Assert a bound on the peak of the memory that Python allocates within a block."""
    tracemalloc.start()
    try:
        yield
        peak_mib = tracemalloc.get_traced_memory()[1] / MIB
    finally:
        tracemalloc.stop()
    assert peak_mib <= mib, f"the block allocated {peak_mib:.1f} MiB, more than {mib:g} MiB"


@contextlib.asynccontextmanager
async def running(*attacks: Awaitable[Any]) -> AsyncIterator[list[asyncio.Future[Any]]]:
    """Run attacks as tasks, and cancel them at the end of the block."""
    tasks = [asyncio.ensure_future(attack) for attack in attacks]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _run_iterations(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


class AttackHarness:
    """A started server, and the counts that show how an attack affects it."""

    def __init__(self, clock: VirtualClock, server: kvwire.Server, port: int) -> None:
        self.server = server
        self.port = port
        self.address = f"{HOST}:{port}"
        self.iterations = 0
        self.buffered_bytes_max = 0
        self._clock = clock
        self._work = 0
        self._work_max = 0
        self._in_flight_before = 0

    def _count_work(self, frame: object, event: str, argument: object) -> None:
        if event in ("call", "c_call"):
            self._work += 1

    def _on_iteration(self) -> None:
        self.iterations += 1
        self._work_max = max(self._work_max, self._work)
        if self._clock.jobs:
            self._wait_for_decompression()
        # The handlers of a closed connection unwind one iteration after their calls have ended.
        self._work = -WORK_PER_CALL_IN_FLIGHT * max(self.server.in_flight, self._in_flight_before)
        self._in_flight_before = self.server.in_flight
        self.buffered_bytes_max = max(self.buffered_bytes_max, self.server.buffered_bytes)

    def _wait_for_decompression(self) -> None:
        """Block until the decompression threads are idle, so that the counts do not depend on their speed."""
        barrier = threading.Barrier(DECOMPRESSION_THREADS)
        futures.wait(
            [self.server.decompression_executor.submit(barrier.wait) for _ in range(DECOMPRESSION_THREADS)]
        )

    def _uncounted(self, parts: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the parts without counting the work of producing them."""
        remaining = iter(parts)
        while True:
            profile = sys.getprofile()
            sys.setprofile(None)
            part = next(remaining, None)
            sys.setprofile(profile)
            if part is None:
                return
            yield part

    async def send(
        self, parts: Iterable[bytes], *, preface: bytes = SETTLED, reads: bool = True
    ) -> int | None:
        """Send `parts` on a new connection until the server closes it. Return its GOAWAY code, if any."""
        async with connect_attacker(self.port, preface) as attacker:
            if not reads:
                await attacker.stop_reading()
            with contextlib.suppress(ConnectionClosed):
                for part in self._uncounted(parts):
                    await attacker.send(part)
            return await attacker.end()

    async def flood(self, parts: Iterable[bytes], *, preface: bytes = SETTLED) -> None:
        """Send `parts` for `FLOOD_ITERATIONS` iterations, and assert that the connection stays open."""
        async with running(self.send(parts, preface=preface)) as (sending,):
            await _run_iterations(FLOOD_ITERATIONS)
            assert not sending.done(), f"the server ended the flood with the code {sending.result()}"

    @contextlib.asynccontextmanager
    async def under_attack(
        self, work_per_iteration_max: float = WORK_PER_ITERATION_MAX
    ) -> AsyncIterator[None]:
        """Assert that a well-behaved client is served during the block, and that the attack leaks nothing.

        An infinite `work_per_iteration_max` disables the counting of work, which is slow under tracemalloc.
        """
        iterations_per_call: list[int] = []
        stopped = False

        async def call_repeatedly() -> None:
            while not stopped:
                began = self.iterations
                assert await echo(b"bystander") == b"bystander"
                iterations_per_call.append(self.iterations - began)
                await asyncio.sleep(BYSTANDER_PAUSE_S)

        async with kvwire.insecure_channel(self.address) as channel:
            echo = channel.unary_unary(path("Echo"))
            await soon(echo(b"connect"))
            bystander = asyncio.ensure_future(call_repeatedly())
            gc.collect()  # The finalizers of earlier tests must not count as work.
            self._clock.on_iteration = self._on_iteration
            if work_per_iteration_max < math.inf:
                sys.setprofile(self._count_work)
            try:
                async with asyncio.timeout(ATTACK_S_MAX):
                    yield
                    await _run_iterations(DRAIN_ITERATIONS)
            finally:
                sys.setprofile(None)
                stopped = True
                await soon(bystander)
        assert max(iterations_per_call) <= ITERATIONS_PER_CALL_MAX, (
            f"a call of the well-behaved client took {max(iterations_per_call)} loop iterations"
        )
        assert self._work_max <= work_per_iteration_max, (
            f"one loop iteration made {self._work_max} function calls"
        )
        await self.assert_no_leaks()

    async def assert_no_leaks(self) -> None:
        """Assert that the server holds no bytes, calls or handler tasks once all clients have gone."""
        await eventually(lambda: not self.server.connections)
        await asyncio.sleep(0.01)
        handlers = [task for task in asyncio.all_tasks() if "ServerCall" in str(task.get_coro())]
        assert (self.server.buffered_bytes, self.server.in_flight, handlers) == (0, 0, [])


@contextlib.asynccontextmanager
async def attack_harness(clock: VirtualClock) -> AsyncIterator[AttackHarness]:
    """Run a server of `Methods` for the duration of a block."""
    server = Methods().server()
    port = server.add_insecure_port(f"{HOST}:0")
    await server.start()
    try:
        yield AttackHarness(clock, server, port)
    finally:
        await server.stop(None)

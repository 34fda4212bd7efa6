"""A server under attack, with the attackers and a well-behaved client on the same event loop and the virtual clock.

    async with siege.attacked():
        code = await siege.send(parts)

Fairness is counted, not timed. No turn of the event loop may make more than `WORK_PER_TURN_MAX` function calls, and each call
of the well-behaved client must complete within `TURNS_PER_CALL_MAX` turns. Together these bound how long that client waits.
`benchmarks/wire_attacks.py` measures the resulting latencies.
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
    HOST,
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

MIB = 1024 * 1024
WORK_PER_TURN_MAX = 15_000
"""Calls of Python and C functions: three times what 64 frames cause, since a connection may get two batches in one turn."""
WORK_PER_CALL_IN_FLIGHT = 30
"""The allowance on top of that. Closing a connection or changing its settings touches each of its calls in one turn."""
DRAIN_TURNS = 50
"""The turns after an attack that are still counted, so that they include the closing of its connections."""
FLOOD_TURNS = 25
TURNS_PER_CALL_MAX = 10
BYSTANDER_PAUSE_S = 1e-4
ATTACK_S_MAX = 0.05
"""A guard in virtual seconds: 5,000 turns of the event loop."""


class Methods:
    """One method for each way in which an attacker may make a server wait."""

    def __init__(self) -> None:
        self.never = asyncio.Event()
        self.bodies: dict[bytes, bytes] = {}

    async def echo(self, request: bytes, context: Context) -> bytes:
        """Return the request. The well-behaved client calls this method."""
        return request

    async def big(self, request: bytes, context: Context) -> bytes:
        """As many bytes as asked for."""
        body = self.bodies.get(request)
        if body is None:
            body = self.bodies[request] = bytes(int(request))
        return body

    async def wait(self, request: bytes, context: Context) -> bytes:
        """Never answers."""
        await self.never.wait()
        return b""

    async def deaf(self, requests: object, context: Context) -> AsyncIterator[bytes]:
        """Never reads."""
        yield b"here"
        await self.never.wait()

    async def count(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        """Reads everything."""
        return b"%d" % sum([1 async for _ in requests])

    async def endless(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        """Never ends; messages of as many bytes as asked for."""
        part = bytes(int(request))
        while True:
            yield part

    def server(self) -> kvwire.Server:
        """Return a server of these methods, registered as generated code does it."""
        handlers: dict[str, Any] = {
            "Echo": unary_unary(self.echo),
            "Big": unary_unary(self.big),
            "Wait": unary_unary(self.wait),
            "Deaf": stream_stream(self.deaf),
            "Count": stream_unary(self.count),
            "Endless": unary_stream(self.endless),
        }
        server = kvwire.server(handlers=[service(**handlers)])
        server.add_registered_method_handlers(SERVICE, handlers)
        return server


class Cut(Exception):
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
        """The server's bytes stay in the sockets."""
        assert self._reading is not None
        reading = self._reading
        self._reading = None
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)

    async def send(self, *parts: bytes) -> None:
        """Sends. Raises `Cut`."""
        try:
            await self._loop.sock_sendall(self._sock, b"".join(parts))
        except OSError:
            raise Cut from None
        await asyncio.sleep(0)
        if self._reading is not None and self._reading.done():
            raise Cut

    async def end(self) -> int | None:
        """Waits until the server has hung up; the code of its GOAWAY."""
        if self._reading is None:
            self._reading = asyncio.ensure_future(self._read())
        await self._reading
        place = self._tail.rfind(b"\x07\x00\x00\x00\x00\x00")
        is_last = place >= 3 and place + 6 + int.from_bytes(self._tail[place - 3 : place], "big") == len(
            self._tail
        )
        return int.from_bytes(self._tail[place + 10 : place + 14], "big") if is_last else None

    async def close(self) -> None:
        """Hangs up."""
        if self._reading is not None:
            await self.stop_reading()
        self._sock.close()


SETTLED = h2.PREFACE + h2.settings() + h2.settings_ack()


@contextlib.asynccontextmanager
async def raid(port: int, first: bytes = SETTLED) -> AsyncIterator[AbusiveClient]:
    """An attacker's connection, its preface sent."""
    sock = socket.socket()
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    try:
        await asyncio.get_running_loop().sock_connect(sock, (HOST, port))
    except BaseException:
        sock.close()
        raise
    raider = AbusiveClient(sock)
    try:
        if first:
            await raider.send(first)
        yield raider
    finally:
        await raider.close()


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


async def _turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


class Siege:
    """A started server, and the counts that show how an attack affects it."""

    def __init__(self, clock: VirtualClock, server: kvwire.Server, port: int) -> None:
        self.server = server
        self.port = port
        self.address = f"{HOST}:{port}"
        self.turns = 0
        self.held_bytes_max = 0
        self._clock = clock
        self._work = 0
        self._work_max = 0
        self._in_flight_before = 0

    def _count_work(self, frame: object, event: str, argument: object) -> None:
        if event in ("call", "c_call"):
            self._work += 1

    def _on_turn(self) -> None:
        self.turns += 1
        self._work_max = max(self._work_max, self._work)
        if self._clock.jobs:
            self._wait_for_unpackers()
        # The handlers of a closed connection unwind one turn after their calls have ended.
        self._work = -WORK_PER_CALL_IN_FLIGHT * max(self.server.in_flight, self._in_flight_before)
        self._in_flight_before = self.server.in_flight
        self.held_bytes_max = max(self.held_bytes_max, self.server.buffered_bytes)

    def _wait_for_unpackers(self) -> None:
        """Block until the server's threads are idle, so that the work of a turn does not depend on their speed."""
        barrier = threading.Barrier(DECOMPRESSION_THREADS)
        futures.wait([self.server.unpackers.submit(barrier.wait) for _ in range(DECOMPRESSION_THREADS)])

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
        """Send `parts` on a new connection until the server closes it. Return the code of the server's GOAWAY, if any."""
        async with raid(self.port, preface) as raider:
            if not reads:
                await raider.stop_reading()
            with contextlib.suppress(Cut):
                for part in self._uncounted(parts):
                    await raider.send(part)
            return await raider.end()

    async def flood(self, parts: Iterable[bytes], *, preface: bytes = SETTLED) -> None:
        """Send `parts` on a new connection for `FLOOD_TURNS` turns, and assert that the server tolerates them."""
        async with running(self.send(parts, preface=preface)) as (sending,):
            await _turns(FLOOD_TURNS)
            assert not sending.done(), f"the server ended the flood with the code {sending.result()}"

    @contextlib.asynccontextmanager
    async def attacked(self, work_per_turn_max: float = WORK_PER_TURN_MAX) -> AsyncIterator[None]:
        """Assert that a well-behaved client is served during the block, and that the attack leaves nothing behind.

        An infinite `work_per_turn_max` turns the counting of work off, which is slow while memory is traced.
        """
        turns_per_call: list[int] = []
        is_over = False

        async def call_repeatedly() -> None:
            while not is_over:
                began = self.turns
                assert await echo(b"bystander") == b"bystander"
                turns_per_call.append(self.turns - began)
                await asyncio.sleep(BYSTANDER_PAUSE_S)

        async with kvwire.insecure_channel(self.address) as channel:
            echo = channel.unary_unary(path("Echo"))
            await soon(echo(b"connect"))
            bystander = asyncio.ensure_future(call_repeatedly())
            gc.collect()  # The finalizers of earlier tests must not count as work.
            self._clock.on_turn = self._on_turn
            if work_per_turn_max < math.inf:
                sys.setprofile(self._count_work)
            try:
                async with asyncio.timeout(ATTACK_S_MAX):
                    yield
                    await _turns(DRAIN_TURNS)
            finally:
                sys.setprofile(None)
                is_over = True
                await soon(bystander)
        assert max(turns_per_call) <= TURNS_PER_CALL_MAX, (
            f"a call of the well-behaved client took {max(turns_per_call)} turns"
        )
        assert self._work_max <= work_per_turn_max, (
            f"one turn of the event loop made {self._work_max} function calls"
        )
        await self.assert_nothing_is_left()

    async def assert_nothing_is_left(self) -> None:
        """Assert that the server holds no bytes, calls or handler tasks once all clients have gone."""
        await eventually(lambda: not self.server.connections)
        await asyncio.sleep(0.01)
        handlers = [task for task in asyncio.all_tasks() if "ServerCall" in str(task.get_coro())]
        assert (self.server.buffered_bytes, self.server.in_flight, handlers) == (0, 0, [])


@contextlib.asynccontextmanager
async def besieged(clock: VirtualClock) -> AsyncIterator[Siege]:
    """Run a server of `Methods` for the duration of a block."""
    server = Methods().server()
    port = server.add_insecure_port(f"{HOST}:0")
    await server.start()
    try:
        yield Siege(clock, server, port)
    finally:
        await server.stop(None)

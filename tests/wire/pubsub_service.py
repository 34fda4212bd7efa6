"""A publish-subscribe test service, which runs in the test's process or in a subprocess."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import grpc

from tests.wire.pairs import HOST, WIRES, Context, Wire, service, soon, unary_stream, unary_unary

ROOT = Path(__file__).parents[2]
PAGE_KIB = 4


class PubSubService:
    """Handlers that deliver every published message to all watchers."""

    def __init__(self) -> None:
        self.watching = 0
        self._messages: list[bytes] = []
        self._published = asyncio.Event()

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the generic handler of the service.

        Watch sends an empty message once it has subscribed, and ends after the message b"END". Watching
        returns the number of watchers.
        """
        return service(
            Echo=unary_unary(self.echo),
            Publish=unary_unary(self.publish),
            Watch=unary_stream(self.watch),
            Watching=unary_unary(self.count),
        )

    async def echo(self, request: bytes, context: Context) -> bytes:
        return request

    async def publish(self, request: bytes, context: Context) -> bytes:
        self._messages.append(request)
        self._published.set()
        self._published = asyncio.Event()
        return b""

    async def watch(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        self.watching += 1
        try:
            position = len(self._messages)
            yield b""
            while True:
                while position < len(self._messages):
                    message = self._messages[position]
                    position += 1
                    yield message
                    if message == b"END":
                        return
                await self._published.wait()
        finally:
            self.watching -= 1

    async def count(self, request: bytes, context: Context) -> bytes:
        return b"%d" % self.watching


class Process:
    """A server that runs in a subprocess."""

    def __init__(self, process: asyncio.subprocess.Process, port: int) -> None:
        self._process = process
        self.port = port

    @property
    def target(self) -> str:
        """The address of the server."""
        return f"{HOST}:{self.port}"

    @property
    def rss_kib(self) -> int:
        """The resident memory of the process in KiB."""
        return rss_kib(self._process.pid)

    async def close(self) -> None:
        """Kill the process and wait for it to exit."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()


@contextlib.asynccontextmanager
async def pubsub_process(wire: Wire) -> AsyncIterator[Process]:
    """Run the service in a subprocess for the duration of a block."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        __name__ if __name__ != "__main__" else "tests.wire.pubsub_service",
        wire.name,
        cwd=ROOT,
        env={"PYTHONPATH": f"{ROOT}:{ROOT / 'client'}", "PATH": "/usr/bin:/bin"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    started: Process | None = None
    try:
        assert process.stdout is not None
        started = Process(process, int(await soon(process.stdout.readline())))
        yield started
    finally:
        await (started or Process(process, 0)).close()


def rss_kib(pid: int | str = "self") -> int:
    """Return the resident memory of a process in KiB."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE_KIB


async def main(name: str) -> None:
    """Serve until standard input is closed."""
    wire = next(wire for wire in WIRES if wire.name == name)
    server = wire.server()
    server.add_generic_rpc_handlers([PubSubService().handler()])
    port = server.add_insecure_port(f"{HOST}:0")
    await server.start()
    sys.stdout.write(f"{port}\n")
    sys.stdout.flush()
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await server.stop(None)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))

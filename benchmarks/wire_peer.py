"""The server and client processes that `wire.py` measures.

A transport is `grpcio` or the name of a module with kvwire's interface. Both sides run on uvloop and exchange
raw bytes, so that only the transport is measured. A process reports its results as JSON lines, and a server
exits when its standard input is closed.

Example:
    python benchmarks/wire_peer.py serve '{"transport": "grpcio", "tls": "DIRECTORY"}'
    python benchmarks/wire_peer.py call '{"transport": "kvwire", "target": "HOST:PORT", "phases": [...]}'
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import json
import secrets
import statistics
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import uvloop

SERVICE = "bench.Wire"
RESPONSE = b"v" * 64
COMMIT_S = 0.001
TICK_S = 0.1
WATCHERS = 500
WATCH_MESSAGES = 20
# By default, grpcio's server rejects calls at random when more than 1,000 are pending, which happens with
# 1,024 in flight.
OPTIONS = (
    ("grpc.max_receive_message_length", 8 << 20),
    ("grpc.max_send_message_length", 8 << 20),
    ("grpc.server.max_pending_requests", 1 << 16),
    ("grpc.server.max_pending_requests_hard_limit", 1 << 16),
)


def transport(name: str) -> Any:
    """Return a namespace with the transport's factories for servers, channels and credentials."""
    if name != "grpcio":
        return importlib.import_module(name)
    return SimpleNamespace(
        server=grpc.aio.server,
        insecure_channel=grpc.aio.insecure_channel,
        secure_channel=grpc.aio.secure_channel,
        ssl_server_credentials=grpc.ssl_server_credentials,
        ssl_channel_credentials=grpc.ssl_channel_credentials,
    )


def report(**found: Any) -> None:
    """Print one JSON line for the parent process."""
    print(json.dumps(found), flush=True)


class Wire:
    """The bench.Wire service."""

    def __init__(self) -> None:
        self._committing: list[asyncio.Future[None]] = []
        self._watching: list[asyncio.Future[None]] = []
        self._watchers = 0
        self._ticker: asyncio.Task[None] | None = None

    async def get(self, request: bytes, context: Any) -> bytes:
        """Return 64 bytes immediately."""
        return RESPONSE

    async def echo(self, request: bytes, context: Any) -> bytes:
        """Return the request."""
        return request

    async def commit(self, request: bytes, context: Any) -> bytes:
        """Return 64 bytes after a simulated group commit, which takes 1 ms."""
        loop = asyncio.get_running_loop()
        committed = loop.create_future()
        self._committing.append(committed)
        if len(self._committing) == 1:
            loop.call_later(COMMIT_S, self._release)
        await committed
        return RESPONSE

    def _release(self) -> None:
        group = self._committing
        self._committing = []
        for waiting in group:
            if not waiting.done():
                waiting.set_result(None)

    async def watch(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        """Stream WATCH_MESSAGES messages, one per tick. The ticks start once all watchers have connected."""
        loop = asyncio.get_running_loop()
        self._watchers += 1
        if self._watchers == WATCHERS:
            self._ticker = loop.create_task(self._tick())
        try:
            for _ in range(WATCH_MESSAGES):
                tick = loop.create_future()
                self._watching.append(tick)
                await tick
                yield RESPONSE
        finally:
            self._watchers -= 1
            if not self._watchers and self._ticker is not None:
                self._ticker.cancel()

    async def _tick(self) -> None:
        """Wake all watchers periodically, and report the CPU time per message before the last tick."""
        await asyncio.sleep(TICK_S)
        began = time.process_time()
        messages = 0
        ticks = 0
        while True:  # A watcher that missed a tick needs an extra one.
            ticks += 1
            if ticks == WATCH_MESSAGES:
                report(watch_cpu_us=(time.process_time() - began) * 1e6 / messages)
            waiting = self._watching
            self._watching = []
            messages += len(waiting)
            for tick in waiting:
                if not tick.done():
                    tick.set_result(None)
            await asyncio.sleep(TICK_S)

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the methods in the same way as generated code."""
        handlers = {
            "Get": grpc.unary_unary_rpc_method_handler(self.get),
            "Echo": grpc.unary_unary_rpc_method_handler(self.echo),
            "Commit": grpc.unary_unary_rpc_method_handler(self.commit),
            "Watch": grpc.unary_stream_rpc_method_handler(self.watch),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
        server.add_registered_method_handlers(SERVICE, handlers)


async def serve(transport_name: str, pairs: list[tuple[bytes, ...]]) -> None:
    """Serve until standard input is closed. `pairs` of private key and certificate enable a TLS port."""
    library = transport(transport_name)
    server = library.server(options=OPTIONS)
    Wire().add_to(server)
    ports = {"port": server.add_insecure_port("127.0.0.1:0")}
    if pairs:
        ports["tls_port"] = server.add_secure_port("127.0.0.1:0", library.ssl_server_credentials(pairs))
    await server.start()
    gc.collect()
    gc.freeze()
    report(**ports)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await server.stop(None)


async def call(transport_name: str, target: str, phases: list[dict[str, Any]], ca: bytes | None) -> None:
    """Run the phases in order on one channel, which uses TLS if a CA certificate is given."""
    library = transport(transport_name)
    if ca:
        credentials = library.ssl_channel_credentials(root_certificates=ca)
        channel = library.secure_channel(target, credentials, options=OPTIONS)
    else:
        channel = library.insecure_channel(target, options=OPTIONS)
    async with channel:
        for phase in phases:
            report(**await _phase(channel, **phase))


async def _phase(
    channel: Any,
    method: str,
    at_once: int = 1,
    seconds: float | None = None,
    calls: int | None = None,
    size: int = 20,
    warm_up_s: float = 0.0,
    fresh: bool = False,
) -> dict[str, float]:
    """Run a closed loop for `seconds` or for `calls` calls. With `fresh`, each call has a new traceparent."""
    stub = channel.unary_unary(f"/{SERVICE}/{method}")
    body = b"k" * size
    left = calls if calls is not None else sys.maxsize
    latencies: list[float] = []
    done = 0
    total = 0

    async def caller(until: float) -> None:
        nonlocal left, done, total
        while left > 0 and (sent := time.monotonic()) < until:
            left -= 1
            metadata = (
                (("traceparent", f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-01"),) if fresh else None
            )
            await stub(body, metadata=metadata)
            done += 1
            total += 1
            if calls is None:
                latencies.append(time.monotonic() - sent)

    async def run(for_s: float) -> None:
        until = time.monotonic() + for_s
        await asyncio.gather(*(caller(until) for _ in range(at_once)))

    await stub(body)
    if warm_up_s:
        await run(warm_up_s)
    latencies.clear()
    done = 0
    gc.collect()
    began = time.monotonic()
    cpu = time.process_time()
    await run(seconds if seconds is not None else 3600.0)
    elapsed = time.monotonic() - began
    cpu = time.process_time() - cpu
    gc.collect()
    return {
        "calls": done,
        "total": total + 1,
        "per_second": done / elapsed,
        "cpu_us": cpu * 1e6 / done,
        "p50_us": statistics.median(latencies) * 1e6 if latencies else 0.0,
        "mb_per_second": done * size / elapsed / 1e6,
        "resident_mib": resident_mib("self"),
    }


def resident_mib(pid: int | str) -> float:
    """Return the resident memory of a process in MiB."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS:")) / 1024


def main() -> None:
    """Run the role in the first argument with the JSON settings in the second."""
    role = sys.argv[1]
    settings = json.loads(sys.argv[2])
    if role == "serve":
        files = (
            [Path(settings["tls"], name) for name in ("key.pem", "cert.pem")] if settings.get("tls") else []
        )
        uvloop.run(
            serve(settings["transport"], [tuple(file.read_bytes() for file in files)] if files else [])
        )
    else:
        ca = Path(settings["ca"]).read_bytes() if settings.get("ca") else None
        uvloop.run(call(settings["transport"], settings["target"], settings["phases"], ca))


if __name__ == "__main__":
    main()

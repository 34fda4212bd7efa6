"""The server and client processes that `wire.py` measures.

Both exchange raw bytes, so that only the transport is measured. This file runs as a script of the interpreter
under test, so it must not import `benchmarks`. Its arguments are a function's name and its arguments in JSON.
"""

from __future__ import annotations

import asyncio
import gc
import json
import statistics
import sys
import time
from typing import Any

import grpc
import grpc.aio
import uvloop

import kvwire

SERVICE = "bench.Wire"
RESPONSE = b"v" * 64
WARM_UP_S = 0.3
LIBRARIES = {"grpcio": grpc.aio, "kvwire": kvwire}
# By default, grpcio's server rejects calls at random when more than 1,000 are pending, which happens with
# 1,024 in flight.
OPTIONS = (
    ("grpc.max_receive_message_length", 8 << 20),
    ("grpc.max_send_message_length", 8 << 20),
    ("grpc.server.max_pending_requests", 1 << 16),
    ("grpc.server.max_pending_requests_hard_limit", 1 << 16),
)


async def serve(transport: str) -> None:
    """Print the address of a new server, and serve until standard input is closed."""

    async def get(request: bytes, context: Any) -> bytes:
        return RESPONSE

    async def echo(request: bytes, context: Any) -> bytes:
        return request

    server = LIBRARIES[transport].server(options=OPTIONS)
    handlers = {
        "Get": grpc.unary_unary_rpc_method_handler(get),
        "Echo": grpc.unary_unary_rpc_method_handler(echo),
    }
    # Generated code also registers its methods in both ways.
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    server.add_registered_method_handlers(SERVICE, handlers)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    gc.collect()
    gc.freeze()
    print(f"127.0.0.1:{port}", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop(None)


async def call(transport: str, address: str, method: str, size: int, in_flight: int, seconds: float) -> None:
    """Send requests of `size` bytes in a closed loop, and print the results in JSON."""
    body = b"k" * size
    latencies: list[float] = []

    async def caller(until: float) -> None:
        while (sent := time.monotonic()) < until:
            await stub(body)
            latencies.append(time.monotonic() - sent)

    async def run(for_s: float) -> None:
        until = time.monotonic() + for_s
        await asyncio.gather(*(caller(until) for _ in range(in_flight)))

    async with LIBRARIES[transport].insecure_channel(address, options=OPTIONS) as channel:
        stub = channel.unary_unary(f"/{SERVICE}/{method}")
        await stub(body)
        await run(WARM_UP_S)
        latencies.clear()
        gc.collect()
        began = time.monotonic()
        cpu_before_s = time.process_time()
        await run(seconds)
        found = {
            "per_second": len(latencies) / (time.monotonic() - began),
            "cpu_us": (time.process_time() - cpu_before_s) * 1e6 / len(latencies),
            "p50_us": statistics.median(latencies) * 1e6,
        }
    print(json.dumps(found))


if __name__ == "__main__":
    uvloop.run({"serve": serve, "call": call}[sys.argv[1]](**json.loads(sys.argv[2])))

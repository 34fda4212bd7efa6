#!/usr/bin/env bash
# grpcio 1.86.1, anyio 4.16.0: a cancel scope that ends a unary call of `grpc.aio` does not absorb its own cancellation.
#
# One expects `with anyio.move_on_after(0.3): await call` to continue after the block, as it does for any other await. Seen:
#     around a sleep: moves on; around a call: CancelledError escapes
# The task then ends as cancelled, although nothing outside the block has cancelled it.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1 anyio==4.16.0

"$folder/venv/bin/python" - <<'PYTHON'
import asyncio
import sys

import anyio
import grpc


async def slow(request, context):
    await asyncio.sleep(5)
    return request


async def outcome(start):
    try:
        with anyio.move_on_after(0.3):
            await start()
    except asyncio.CancelledError:
        return "CancelledError escapes"
    return "moves on"


async def main():
    handlers = {"C": grpc.unary_unary_rpc_method_handler(slow)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("a.B", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        seen = [await outcome(lambda: asyncio.sleep(5)), await outcome(lambda: channel.unary_unary("/a.B/C")(b""))]
    await server.stop(None)
    print(f"around a sleep: {seen[0]}; around a call: {seen[1]}")
    return seen == ["moves on", "CancelledError escapes"]


sys.exit(None if asyncio.run(main()) else "the scope absorbs the cancellation now: this finding is over")
PYTHON

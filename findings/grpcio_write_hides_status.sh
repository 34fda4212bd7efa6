#!/usr/bin/env bash
# grpcio 1.86.1: if the server ends a stream while a grpc.aio client is writing, the client never learns the status.
#
# One expects `call.code()` to return the status that the server sent. Seen, in 100 calls that the server rejects:
#     client that only waits: PERMISSION_DENIED "not for you", 100 times
#     client that keeps writing: INTERNAL "Internal error from Core", 100 times
# The failed write replaces the status. A client that retries only on UNAVAILABLE, or refreshes its token only on
# UNAUTHENTICATED, therefore fails at random. Treat this text as an unknown status, and open a new stream.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1

"$folder/venv/bin/python" - 2>"$folder/log" <<'PYTHON' || { cat "$folder/log" >&2; exit 1; }
import asyncio
import collections
import contextlib

import grpc


async def reject(requests, context):
    await context.abort(grpc.StatusCode.PERMISSION_DENIED, "not for you")


async def statuses(channel, keeps_writing):
    seen = collections.Counter()
    for _ in range(100):
        call = channel.stream_stream("/example.Chat/Talk")()
        with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
            while keeps_writing:
                await call.write(b"hello")
        seen[(await call.code()).name, await call.details()] += 1
    return seen


async def main():
    server = grpc.aio.server()
    talk = grpc.stream_stream_rpc_method_handler(reject)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("example.Chat", {"Talk": talk}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        waiting, writing = await statuses(channel, False), await statuses(channel, True)
    await server.stop(None)
    print("grpcio", grpc.__version__)
    print("client that only waits:", dict(waiting))
    print("client that keeps writing:", dict(writing))
    assert waiting == {("PERMISSION_DENIED", "not for you"): 100}
    assert writing["INTERNAL", "Internal error from Core"], "the status survives a write now: this finding is over"


asyncio.run(main())
PYTHON

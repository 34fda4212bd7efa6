#!/usr/bin/env bash
# grpcio 1.86.1: the graceful stop of a grpc.aio server cancels the calls that wait for a handler.
#
# One expects `server.stop(grace=30)` to finish a call that has arrived, or to refuse it with UNAVAILABLE. Seen, as
# the first error of each of 16 busy callers in five stops:
#     CANCELLED, and no handler has seen the request: 74
#     UNAVAILABLE, and no handler has seen the request: 6
# The client has cancelled nothing, and cannot know that the call had no effect. Reject calls with your own status
# for a moment before the stop, so that busy clients leave.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1

cat >"$folder/server.py" <<'PYTHON'
import asyncio

import grpc


async def main():
    handled = []

    async def echo(request, context):
        handled.append(request.decode())
        return request

    server = grpc.aio.server()
    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("example.Echo", methods),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    while len(handled) < 200:
        await asyncio.sleep(0.01)
    await server.stop(grace=30)
    print(*handled)


asyncio.run(main())
PYTHON

"$folder/venv/bin/python" - "$folder/server.py" 2>"$folder/log" <<'PYTHON' || { cat "$folder/log" >&2; exit 1; }
import asyncio
import collections
import itertools
import sys

import grpc


async def call_until_error(channel, numbers):
    while True:
        request = str(next(numbers))
        try:
            await channel.unary_unary("/example.Echo/Echo")(request.encode())
        except grpc.RpcError as error:
            return request, error.code().name


async def main():
    seen = collections.Counter()
    for _ in range(5):
        server = await asyncio.create_subprocess_exec(sys.executable, sys.argv[1], stdout=asyncio.subprocess.PIPE)
        port = int(await server.stdout.readline())
        numbers = itertools.count()
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            errors = await asyncio.gather(*(call_until_error(channel, numbers) for _ in range(16)))
        handled = (await server.communicate())[0].decode().split()
        seen.update((code, "handled" if request in handled else "never handled") for request, code in errors)
    print("grpcio", grpc.__version__)
    print(dict(seen))
    assert seen["CANCELLED", "never handled"], "a graceful stop cancels no call now: this finding is over"


asyncio.run(main())
PYTHON

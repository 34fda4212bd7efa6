#!/usr/bin/env bash
# uvloop 0.24.0: a BufferedProtocol that also inherits from asyncio.Protocol never receives `buffer_updated`.
#
# uvloop is a drop-in replacement, so one expects both loops to call the same methods of a protocol. Seen:
#     asyncio    BufferedProtocol: buffer_updated    with Protocol: buffer_updated
#     uvloop     BufferedProtocol: buffer_updated    with Protocol: data_received
# asyncio.Protocol has a `data_received` that does nothing. A buffered subclass of an existing protocol that
# does not override it therefore loses all input under uvloop, without an error.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check uvloop==0.24.0

"$folder/venv/bin/python" - <<'PYTHON'
import asyncio
import socket

import uvloop


class Buffered(asyncio.BufferedProtocol):
    def __init__(self):
        self.called = asyncio.get_running_loop().create_future()

    def get_buffer(self, sizehint):
        return bytearray(100)

    def buffer_updated(self, nbytes):
        self.called.set_result("buffer_updated")

    def data_received(self, data):
        self.called.set_result("data_received")


class Both(Buffered, asyncio.Protocol):
    pass


async def callback_of(factory):
    ours, theirs = socket.socketpair()
    with theirs:
        transport, protocol = await asyncio.get_running_loop().create_connection(factory, sock=ours)
        theirs.send(b"hello")
        name = await protocol.called
        transport.close()
    return name


found = {loop.__name__: [loop.run(callback_of(kind)) for kind in (Buffered, Both)] for loop in (asyncio, uvloop)}
for name, (alone, both) in found.items():
    print(f"{name:10} BufferedProtocol: {alone}    with Protocol: {both}")
assert found["asyncio"] == ["buffer_updated", "buffer_updated"]
assert found["uvloop"] == ["buffer_updated", "data_received"], "the behavior of uvloop has changed"
PYTHON

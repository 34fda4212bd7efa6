#!/usr/bin/env bash
# uvloop 0.24.0: a protocol whose setup is cancelled after connection_made never receives connection_lost.
#
# One expects the two callbacks in pairs, as asyncio calls them. Seen, after cancelling create_connection:
#     asyncio: callbacks ['made', 'lost'], is_closing() True, a write is ignored
#     uvloop: callbacks ['made'], is_closing() False, a write raises RuntimeError
# A timeout around the setup can therefore leave a protocol that believes that it is connected.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check uvloop==0.24.0

"$folder/venv/bin/python" - <<'PYTHON'
import asyncio
import socket

import uvloop


async def cancel_after_connection_made():
    loop = asyncio.get_running_loop()
    events = []
    made = loop.create_future()

    class Recorder(asyncio.Protocol):
        def connection_made(self, transport):
            events.append("made")
            made.set_result(transport)

        def connection_lost(self, error):
            events.append("lost")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        setup = loop.create_task(loop.create_connection(Recorder, *listener.getsockname()))
        transport = await made
        assert setup.cancel()
        await asyncio.sleep(0.2)
        try:
            transport.write(b"data")
            write = "is ignored"
        except RuntimeError:
            write = "raises RuntimeError"
        return events, transport.is_closing(), write


seen = {"asyncio": asyncio.run(cancel_after_connection_made()), "uvloop": uvloop.run(cancel_after_connection_made())}
print("uvloop", uvloop.__version__)
for name, (events, is_closing, write) in seen.items():
    print(f"{name}: callbacks {events}, is_closing() {is_closing}, a write {write}")
assert seen["asyncio"] == (["made", "lost"], True, "is ignored")
assert seen["uvloop"] == (["made"], False, "raises RuntimeError"), "uvloop reports the loss now: this finding is over"
PYTHON

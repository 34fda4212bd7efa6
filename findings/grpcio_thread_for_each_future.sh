#!/usr/bin/env bash
# grpcio 1.86.1: `method.future(...)` on a channel that has no other future under way starts a new thread, each time.
#
# One expects a channel to keep the thread that completes its futures. Seen, for 100 calls one after the other:
#     method(request)                    0 threads started
#     method.future(request).result()    100 threads started
# So under light load, where it is meant to spare threads, the asynchronous form costs one for each call.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1

"$folder/venv/bin/python" - <<'PYTHON'
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc

echo = grpc.unary_unary_rpc_method_handler(lambda request, context: request)
server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("a.B", {"C": echo})])
port = server.add_insecure_port("127.0.0.1:0")
server.start()
with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
    method = channel.unary_unary("/a.B/C")
    method(b"")
    started, counts = [], []
    threading.setprofile(lambda *_: (started.append(1), sys.setprofile(None)))
    for call in (method, lambda request: method.future(request).result()):
        started.clear()
        for _ in range(100):
            call(b"")
            time.sleep(0.02)  # Light load.
        counts.append(len(started))
server.stop(None)
print(f"threads started by calls: {counts[0]}; by futures: {counts[1]}")
sys.exit(None if counts[0] == 0 and counts[1] > 90 else "futures share a thread now: this finding is over")
PYTHON

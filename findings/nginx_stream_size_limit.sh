#!/usr/bin/env bash
# nginx 1.31.1 with `grpc_pass`: `client_max_body_size`, by default 1 MiB, limits the sum of all messages of a stream.
#
# One expects a limit for each message, or none for a stream that has no length. Seen, with grpcio 1.86.1 on both sides:
#     1043 messages of 1,000 bytes were answered, then INTERNAL: Stream removed (RST_STREAM (Received RST_STREAM with error code 2))
# So a long-lived stream of tiny messages, such as renewals or acknowledgements, breaks after hours or days, and the client's error
# mentions no size. Only nginx's log does. Set `client_max_body_size 0`. This script needs micromamba.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
micromamba create --quiet --yes --prefix "$folder/nginx" --channel conda-forge nginx=1.31.1
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1

"$folder/venv/bin/python" - "$folder/nginx/sbin/nginx" "$folder" <<'PYTHON'
import queue
import socket
import subprocess
import sys
from concurrent import futures
from pathlib import Path

import grpc

nginx, folder = sys.argv[1], Path(sys.argv[2])
server = grpc.server(futures.ThreadPoolExecutor(2))
chat = grpc.stream_stream_rpc_method_handler(lambda requests, context: (b"ok" for _ in requests))
server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("example.Echo", {"Chat": chat}),))
backend = server.add_insecure_port("127.0.0.1:0")
server.start()
with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
paths = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
(folder / "nginx.conf").write_text(
    f"user {folder.owner()} {folder.group()}; daemon off; master_process off; pid {folder}/pid; events {{}} http {{ access_log off; {paths}"
    f"server {{ listen 127.0.0.1:{port}; http2 on; location / {{ grpc_pass 127.0.0.1:{backend}; }} }} }}"
)
proxy = subprocess.Popen([nginx, "-e", folder / "error.log", "-c", folder / "nginx.conf"])
try:
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        grpc.channel_ready_future(channel).result(30)
        requests = queue.SimpleQueue()
        call = channel.stream_stream("/example.Echo/Chat")(iter(requests.get, None), timeout=120)
        answered, ending = 0, "no error"
        try:
            while answered < 2000:
                requests.put(bytes(1000))
                next(call)
                answered += 1
        except grpc.RpcError as error:
            ending = f"{error.code().name}: {error.details()}"
        requests.put(None)
finally:
    proxy.terminate()
    proxy.wait()
    server.stop(None)
print(f"{answered} messages of 1,000 bytes were answered, then {ending}")
assert 1000 < answered < 1100 and ending.startswith("INTERNAL"), "the stream survives now: this finding is over"
assert "too large" in (folder / "error.log").read_text()
PYTHON

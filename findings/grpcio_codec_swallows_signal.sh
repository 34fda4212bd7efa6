#!/usr/bin/env bash
# grpcio 1.86.1: an exception from a signal handler is lost if it arrives while a blocking call decodes its response.
#
# One expects a time limit that a SIGALRM handler raises to reach the caller, wherever the call is at that moment. Seen:
#     while waiting: TimeoutError; while decoding: RpcError INTERNAL
# The caller sees a failed call, although the server has answered, and never learns that its time is over.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1

"$folder/venv/bin/python" - <<'PYTHON'
import logging
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc


def time_limit(*_):
    raise TimeoutError("the task's time is over")


def slowly(message, *_):
    time.sleep(1)
    return message


def outcome(method):
    signal.setitimer(signal.ITIMER_REAL, 0.5)
    try:
        method(b"x")
    except grpc.RpcError as error:
        return f"RpcError {error.code().name}"
    except TimeoutError:
        return "TimeoutError"


logging.disable()
signal.signal(signal.SIGALRM, time_limit)
handlers = {"Slow": slowly, "Fast": lambda request, _: request}
handlers = {name: grpc.unary_unary_rpc_method_handler(handler) for name, handler in handlers.items()}
server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("a.B", handlers)])
port = server.add_insecure_port("127.0.0.1:0")
server.start()
with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
    seen = [outcome(channel.unary_unary("/a.B/Slow")), outcome(channel.unary_unary("/a.B/Fast", response_deserializer=slowly))]
server.stop(None)
print(f"while waiting: {seen[0]}; while decoding: {seen[1]}")
sys.exit(None if seen == ["TimeoutError", "RpcError INTERNAL"] else "the exception arrives now: this finding is over")
PYTHON

#!/usr/bin/env bash
# grpcio 1.86.1: a server that has authorities for its clients, and does not *require* their certificates, never asks for one.
#
# One expects `require_client_auth=False` to mean "optional", as Python's CERT_OPTIONAL does. Seen, with the same valid certificate:
#     require_client_auth=True: [b'alice.test']
#     require_client_auth=False: None
# So one port cannot know some callers by certificate and others by token, nor can its clients get certificates one by one.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1 trustme==1.2.1

"$folder/venv/bin/python" - <<'PYTHON'
from concurrent.futures import ThreadPoolExecutor

import grpc
import trustme

authority = trustme.CA()
root = authority.cert_pem.bytes()


def pair(name):
    issued = authority.issue_cert(name)
    return issued.private_key_pem.bytes(), issued.cert_chain_pems[0].bytes()


def seen(required, credentials):
    who = grpc.unary_unary_rpc_method_handler(lambda request, context: repr(context.peer_identities()).encode())
    server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("example.Door", {"Who": who})])
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair("127.0.0.1")], root, required))
    server.start()
    with grpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
        answer = channel.unary_unary("/example.Door/Who")(b"", timeout=10).decode()
    server.stop(None).wait()
    print(f"require_client_auth={required}: {answer}")
    return answer


print("grpcio", grpc.__version__)
alice = grpc.ssl_channel_credentials(root, *pair("alice.test"))
assert [seen(True, alice), seen(False, alice)] == ["[b'alice.test']", "None"], "this finding is over"
PYTHON

#!/usr/bin/env bash
# The OTLP/HTTP exporter 1.46.1 ignores its `certificate_file` if the variable REQUESTS_CA_BUNDLE is set.
#
# One expects an explicit argument to override a general variable. Seen, with a collector under a private authority:
#     without the variable: SUCCESS; with it: FAILURE
# The exporter sets `verify` on its session, and `requests` prefers the variable to that. Many company images set the
# variable. Remove it from the process, or add the collector's authority to that bundle.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
    opentelemetry-sdk==1.46.2 opentelemetry-exporter-otlp-proto-http==1.46.1 requests==2.34.2 trustme==1.2.1

cd "$folder"
no_proxy=127.0.0.1 venv/bin/python - 2>log <<'PYTHON' || { cat log >&2; exit 1; }
import os
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import certifi
import trustme
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(200)
        self.end_headers()


authority = trustme.CA()
authority.cert_pem.write_to_path("ca.crt")
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
authority.issue_cert("127.0.0.1").configure_cert(context)
server = HTTPServer(("127.0.0.1", 0), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
span = TracerProvider().get_tracer("shop").start_span("read")
span.end()


def export():
    url = f"https://127.0.0.1:{server.server_port}/v1/traces"
    return OTLPSpanExporter(url, certificate_file="ca.crt", timeout=2).export([span]).name


os.environ.pop("REQUESTS_CA_BUNDLE", None)
os.environ.pop("CURL_CA_BUNDLE", None)
without = export()
os.environ["REQUESTS_CA_BUNDLE"] = certifi.where()
with_it = export()
print(f"without the variable: {without}; with it: {with_it}")
assert (without, with_it) == ("SUCCESS", "FAILURE"), "the argument now takes precedence"
PYTHON

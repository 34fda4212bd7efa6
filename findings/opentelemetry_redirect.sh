#!/usr/bin/env bash
# The OTLP/HTTP exporter 1.46.1 does not follow a redirect, and reports the spans as exported.
#
# One expects it to follow the status 308, as a proxy sends it for a moved collector, or to report a failure. Seen:
#     the export is SUCCESS, and the server received ['/old/v1/traces']
# Every span is lost. A response hook on the exporter's `session` can turn the redirect into an error.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
    opentelemetry-sdk==1.46.2 opentelemetry-exporter-otlp-proto-http==1.46.1 requests==2.34.2

cd "$folder"
no_proxy=127.0.0.1 venv/bin/python - 2>log <<'PYTHON' || { cat log >&2; exit 1; }
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider

paths = []


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        paths.append(self.path)
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(200 if self.path == "/v1/traces" else 308)
        self.send_header("location", "/v1/traces")
        self.end_headers()


server = HTTPServer(("127.0.0.1", 0), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
span = TracerProvider().get_tracer("shop").start_span("read")
span.end()
result = OTLPSpanExporter(f"http://127.0.0.1:{server.server_port}/old/v1/traces").export([span]).name
print(f"the export is {result}, and the server received {paths}")
assert (result, paths) == ("SUCCESS", ["/old/v1/traces"]), "the exporter now follows or reports a redirect"
PYTHON

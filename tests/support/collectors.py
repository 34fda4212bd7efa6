"""OTLP collectors on loopback that record the exports they receive."""

from __future__ import annotations

import gzip
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import grpc
import trustme
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc


@dataclass
class Collector:
    """A collector's state. `url` has no path."""

    url: str = ""
    status: int = 200
    """The HTTP status of responses. Over gRPC, any other value than 200 is UNAUTHENTICATED."""
    path: str = ""
    headers: dict[str, str] = field(default_factory=dict)
    timeout_s: float = 0.0
    """The time that the latest gRPC call had left."""
    resource_spans: list[Any] = field(default_factory=list)

    @property
    def span_names(self) -> list[str]:
        scopes = [scope for resource in self.resource_spans for scope in resource.scope_spans]
        return [span.name for scope in scopes for span in scope.spans]

    @property
    def resource(self) -> dict[str, str]:
        return {pair.key: pair.value.string_value for pair in self.resource_spans[0].resource.attributes}

    @property
    def rejection(self) -> str:
        """The message of a rejection, which repeats the client's secret."""
        return f"rejected {self.headers.get('authorization')}"


@contextmanager
def grpc_collector(authority: trustme.CA | None = None) -> Iterator[Collector]:
    """Run an OTLP/gRPC collector. With `authority`, it requires mutual TLS."""
    collector = Collector()

    class Service(trace_service_pb2_grpc.TraceServiceServicer):
        def Export(self, request: Any, context: Any) -> Any:
            collector.headers = dict(context.invocation_metadata())
            collector.timeout_s = context.time_remaining()
            if collector.status != 200:
                context.abort(grpc.StatusCode.UNAUTHENTICATED, collector.rejection)
            collector.resource_spans += request.resource_spans
            return trace_service_pb2.ExportTraceServiceResponse()

    server = grpc.server(ThreadPoolExecutor(2))
    trace_service_pb2_grpc.add_TraceServiceServicer_to_server(Service(), server)
    if authority is None:
        collector.url = f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    else:
        own = authority.issue_cert("127.0.0.1")
        pair = own.private_key_pem.bytes(), own.cert_chain_pems[0].bytes()
        credentials = grpc.ssl_server_credentials([pair], authority.cert_pem.bytes(), True)
        collector.url = f"https://127.0.0.1:{server.add_secure_port('127.0.0.1:0', credentials)}"
    server.start()
    try:
        yield collector
    finally:
        server.stop(None).wait()


@contextmanager
def http_collector(authority: trustme.CA | None = None) -> Iterator[Collector]:
    """Run an OTLP/HTTP collector. With `authority`, it requires mutual TLS."""
    collector = Collector()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            collector.path = self.path
            collector.headers = {name.lower(): value for name, value in self.headers.items()}
            body = self.rfile.read(int(self.headers["content-length"]))
            if collector.status == 200:
                body = gzip.decompress(body) if self.headers["content-encoding"] == "gzip" else body
                request = trace_service_pb2.ExportTraceServiceRequest.FromString(body)
                collector.resource_spans += request.resource_spans
            self.send_response(collector.status, "OK" if collector.status == 200 else collector.rejection)
            self.send_header("content-length", "0")
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if authority is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.verify_mode = ssl.CERT_REQUIRED
            authority.configure_trust(context)
            authority.issue_cert("127.0.0.1").configure_cert(context)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        collector.url = f"{'http' if authority is None else 'https'}://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield collector
        finally:
            server.shutdown()

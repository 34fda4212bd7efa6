"""Tests for passing a secret to a node as a systemd credential, as in examples/credentials.conf."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent import futures

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc

from tests.systemd.deployment import Deployment

SECRET = "Bearer 5f2b7c"
DROP_IN = "/etc/systemd/system/kvnode@n1.service.d/credentials.conf"


class Collector(trace_service_pb2_grpc.TraceServiceServicer):
    """An OTLP collector that records the authorization header of each export."""

    def __init__(self) -> None:
        self.headers: list[str] = []

    def Export(self, request, context):  # type: ignore[no-untyped-def]
        """Record the header and accept the spans."""
        self.headers.append(str(dict(context.invocation_metadata()).get("authorization")))
        return trace_service_pb2.ExportTraceServiceResponse()


@pytest.fixture
def secret(host: Deployment) -> Iterator[Deployment]:
    """Give n1 a credential by following the instructions in the example file."""
    machine = host.machine
    machine.run("install", "-d", "-m", "0700", "/etc/kvnode/credentials/n1")
    machine.write("/etc/kvnode/credentials/n1/otlp_headers", f"authorization={SECRET}\n", 0o600)
    machine.run("install", "-D", "-m", "0644", "/usr/share/kvnode/examples/credentials.conf", DROP_IN)
    machine.run("systemctl", "daemon-reload")
    yield host
    machine.path(DROP_IN).unlink()
    machine.run("systemctl", "daemon-reload")
    host.write_configuration("n1")


def test_secret_reaches_the_collector_but_not_the_dump_or_the_journal(secret: Deployment) -> None:
    """`config dump` shows only the secret's origin. A stopping node flushes its queued spans."""
    host = secret
    collector = Collector()
    host.stop("n1")

    def serve() -> grpc.Server:
        server = grpc.server(futures.ThreadPoolExecutor(2))
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(collector, server)  # type: ignore[no-untyped-call]
        server.add_insecure_port("127.0.0.1:4317")
        server.start()
        return server

    server = host.machine.call(serve)
    traced = {"otlp_endpoint": '"http://127.0.0.1:4317"', "file": '"spans.jsonl"', "sample_ratio": "1.0"}
    host.write_configuration("n1", {f"tracing.{name}": value for name, value in traced.items()})
    host.start_all()
    host.machine.run("systemctl", "reload", "kvnode@n1")  # The config check cannot read the secret.
    host.with_client(lambda client: client.put("traced", "x"))
    host.stop("n1")
    server.stop(0)
    assert set(collector.headers) == {SECRET}
    # A relative path is resolved against the state directory.
    assert host.machine.path("/var/lib/kvnode/n1/spans.jsonl").stat().st_size
    dump = host.run_in_unit("n1", "/opt/kvnode/bin/kvnode config dump --config /etc/kvnode/n1.toml -o json")
    assert "5f2b7c" not in json.dumps(dump)
    assert "credential" in dump["origins"]["tracing.otlp_headers"]  # type: ignore[index]
    assert not [entry for entry in host.machine.journal("kvnode@n1") if "5f2b7c" in entry.message]

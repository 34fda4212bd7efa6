"""Tests the export of a node's spans to collectors, as its settings and the OTEL_* variables configure it."""

from __future__ import annotations

import io
import json
import re
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import requests.certs
import trustme
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.trace import SpanContext

from kvnode.config.settings import Log
from kvnode.config.settings import Tracing as Settings
from kvnode.observability.export import open_exporters
from kvnode.observability.logging import configure_logging
from kvnode.observability.span_context import root
from kvnode.observability.tracing import Span, Tracing
from tests.support.collectors import Collector, grpc_collector, http_collector

COLLECTORS = {"grpc": grpc_collector, "http/protobuf": http_collector}
SECRET = "hunter2hunter2"


class Node:
    """The tracing of a node, with its environment and its log."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._log = io.BytesIO()
        configure_logging(Log(), node="n1", stream=self._log)

    def set(self, **variables: str) -> None:
        """Set variables, whose names lack the prefix "OTEL_"."""
        for name, value in variables.items():
            self._monkeypatch.setenv(f"OTEL_{name}", value)

    def set_otlp(self, **variables: str) -> None:
        """Set variables, whose names lack the prefix "OTEL_EXPORTER_OTLP_"."""
        self.set(**{f"EXPORTER_OTLP_{name}": value for name, value in variables.items()})

    def run(self, **settings: Any) -> Tracing:
        """Start, emit the span "work", and stop."""
        tracing = Tracing(Settings(**settings), "n1", "127.0.0.1:7401", "orders")
        tracing.emit([Span("work", root(), None, 1, 2, {})])
        tracing.shutdown(60)
        return tracing

    @property
    def log(self) -> str:
        return self._log.getvalue().decode()

    def logged(self, event: str, field: str) -> list[str]:
        """Return a field of each log line with this event."""
        return [line[field] for line in map(json.loads, self.log.splitlines()) if line["event"] == event]


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node(monkeypatch)


@pytest.fixture(params=COLLECTORS)
def collector(request: pytest.FixtureRequest, node: Node) -> Iterator[Collector]:
    """Run a collector of each protocol, and name it in the variables."""
    with COLLECTORS[request.param]() as running:
        node.set_otlp(ENDPOINT=running.url, PROTOCOL=request.param)
        yield running


def test_resource_names_the_node_and_its_cluster(node: Node, collector: Collector) -> None:
    node.run()
    assert collector.span_names == ["work"]
    expected = {
        "service.name": "kvnode",
        "service.namespace": "orders",
        "service.instance.id": "n1",
        "kvnode.cluster.id": "orders",
        "kvnode.node.name": "n1",
    }
    assert expected.items() <= collector.resource.items()


def test_variables_replace_only_the_service_attributes(node: Node, collector: Collector) -> None:
    node.set(SERVICE_NAME="store", RESOURCE_ATTRIBUTES="service.instance.id=pod,kvnode.node.name=x,team=a")
    node.run()
    expected = {"service.name": "store", "service.instance.id": "pod", "kvnode.node.name": "n1", "team": "a"}
    assert expected.items() <= collector.resource.items()


@pytest.mark.parametrize(
    ("path", "protocol", "expected"),
    [("/v1/traces", "", "/v1/traces"), ("/own", "grpc", "/own"), ("", "http/protobuf", "/v1/traces")],
)
def test_setting_selects_http_by_its_path_or_the_variable(
    node: Node, path: str, protocol: str, expected: str
) -> None:
    with http_collector() as collector:
        node.set_otlp(PROTOCOL=protocol)
        node.run(otlp_endpoint=collector.url + path)
    assert (collector.path, collector.span_names) == (expected, ["work"])


@pytest.mark.parametrize(
    ("variable", "expected"), [("ENDPOINT", "/otlp/v1/traces"), ("TRACES_ENDPOINT", "/otlp")]
)
def test_only_the_general_endpoint_is_a_base_url(node: Node, variable: str, expected: str) -> None:
    with http_collector() as collector:
        node.set_otlp(**{variable: f"{collector.url}/otlp"})
        node.run()
    assert collector.path == expected


@pytest.mark.parametrize(
    ("variables", "protocol"),
    [
        ({"TRACES_EXPORTER": "otlp"}, "grpc"),
        ({"EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:4318"}, "http/protobuf"),
        ({"EXPORTER_OTLP_ENDPOINT": "localhost:4317"}, "grpc"),
        ({"TRACES_EXPORTER": "otlp", "EXPORTER_OTLP_TRACES_PROTOCOL": "http/json"}, "http/protobuf"),
    ],
)
def test_protocol_is_derived_from_the_variables(node: Node, variables: dict[str, str], protocol: str) -> None:
    node.set(**variables)
    (exporter,) = open_exporters(Settings())
    exporter.shutdown()
    assert node.logged("exporting spans", "protocol") == [protocol]


def test_settings_take_precedence_over_variables(node: Node, collector: Collector) -> None:
    node.set_otlp(ENDPOINT="http://127.0.0.1:9", HEADERS="tenant=variable,authorization=Bearer%20abc")
    node.run(otlp_endpoint=collector.url, otlp_headers="tenant=setting")
    assert (collector.headers["tenant"], collector.headers["authorization"]) == ("setting", "Bearer abc")
    assert node.logged("ignoring a variable", "variable") == ["OTEL_EXPORTER_OTLP_ENDPOINT"]


@pytest.mark.parametrize("protocol", COLLECTORS)
def test_variables_configure_mutual_tls(
    node: Node, protocol: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", requests.certs.where())
    authority = trustme.CA()
    own = authority.issue_cert("n1")
    files = {
        "CERTIFICATE": authority.cert_pem,
        "CLIENT_CERTIFICATE": own.cert_chain_pems[0],
        "CLIENT_KEY": own.private_key_pem,
    }
    for name, pem in files.items():
        pem.write_to_path(tmp_path / name)
        node.set_otlp(**{name: str(tmp_path / name)})
    with COLLECTORS[protocol](authority) as collector:
        node.set_otlp(PROTOCOL=protocol)
        node.run(otlp_endpoint=collector.url)
    assert collector.span_names == ["work"]


@pytest.mark.parametrize(
    "variables",
    [
        {"EXPORTER_OTLP_COMPRESSION": "none"},
        {"EXPORTER_OTLP_COMPRESSION": "gzip"},
        {"EXPORTER_OTLP_TRACES_ENDPOINT": "", "EXPORTER_OTLP_INSECURE": "", "BSP_MAX_QUEUE_SIZE": ""},
        {"BSP_MAX_QUEUE_SIZE": "100", "BSP_SCHEDULE_DELAY": "50"},
    ],
    ids=str,
)
def test_values_that_the_specification_allows_work(
    node: Node, collector: Collector, variables: dict[str, str]
) -> None:
    node.set(**variables)
    node.run()
    assert collector.span_names == ["work"]
    assert '"warning"' not in node.log


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("EXPORTER_OTLP_TIMEOUT", "soon"),
        ("EXPORTER_OTLP_COMPRESSION", "zip"),
        ("EXPORTER_OTLP_HEADERS", f"Bearer {SECRET}"),
        ("BSP_MAX_EXPORT_BATCH_SIZE", "-1"),
        ("BSP_MAX_QUEUE_SIZE", "9" * 20),
        ("BSP_SCHEDULE_DELAY", "9" * 20),
        ("EXPORTER_OTLP_TIMEOUT", "9" * 20),
        ("PYTHON_METER_PROVIDER", "missing"),
        ("TRACES_EXPORTER", "zipkin"),
        ("TRACES_SAMPLER", "xray"),
        ("PROPAGATORS", "b3"),
    ],
)
def test_unusable_variable_is_logged_and_ignored(node: Node, name: str, value: str) -> None:
    with grpc_collector() as collector:
        node.set(**{name: value})
        node.run(otlp_endpoint=collector.url)
    assert collector.span_names == ["work"]
    assert len(node.logged("ignoring a variable", "variable")) == 1
    assert SECRET not in node.log


def test_timeout_is_in_milliseconds(node: Node) -> None:
    with grpc_collector() as collector:
        node.set_otlp(ENDPOINT=collector.url, TIMEOUT="500000")
        node.run()
    assert 100 < collector.timeout_s < 1_000


@pytest.mark.parametrize(
    ("name", "value", "has_file"), [("SDK_DISABLED", "True", False), ("TRACES_EXPORTER", "none", True)]
)
def test_export_can_be_turned_off_and_spans_stay_in_memory(
    node: Node, tmp_path: Path, name: str, value: str, has_file: bool
) -> None:
    with grpc_collector() as collector:
        node.set(**{name: value})
        tracing = node.run(otlp_endpoint=collector.url, file=str(tmp_path / "spans"))
    assert (collector.span_names, (tmp_path / "spans").exists()) == ([], has_file)
    assert tracing.latest()


@pytest.mark.parametrize("status", [401, 308])
def test_outage_is_logged_once_without_the_secret(node: Node, collector: Collector, status: int) -> None:
    """The collector repeats the secret in its response. The exporter counts a redirect as a success."""
    node.set_otlp(HEADERS=f"authorization=Bearer {SECRET}")
    (exporter,) = open_exporters(Settings())
    spans = [ReadableSpan("work", SpanContext(1, 1, False))]
    for collector.status in (status, status, 200, status, 200):
        exporter.export(spans)
    exporter.shutdown()
    assert node.logged("cannot export spans", "endpoint") == [collector.url]
    assert node.logged("exporting spans again", "endpoint") == [collector.url]
    assert SECRET not in node.log


@pytest.mark.parametrize("value", [f"a%0A{SECRET}", f"%E2%82%AC{SECRET}"])
def test_header_that_cannot_be_sent_is_logged_without_its_value(
    node: Node, collector: Collector, value: str
) -> None:
    node.set_otlp(HEADERS=f"authorization={value}")
    node.run()
    assert node.logged("cannot export spans", "error")
    assert SECRET not in node.log


@pytest.mark.parametrize("protocol", COLLECTORS)
def test_unreachable_collector_is_logged_without_the_credentials_in_its_url(
    node: Node, protocol: str
) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        node.set_otlp(
            TRACES_ENDPOINT=f"http://me:{SECRET}@{address}?k={SECRET}2", PROTOCOL=protocol, TIMEOUT="50"
        )
        node.run()
    assert node.logged("cannot export spans", "endpoint") == [f"http://***@{address}"]
    assert SECRET not in node.log


@pytest.mark.parametrize("protocol", COLLECTORS)
@pytest.mark.parametrize(
    "rest", [*(f"me:Zq{mark}Xj@127.0.0.1:9" for mark in "?#/@\\"), "127.0.0.1:9?k=Zq@Xj", "127.0.0.1:9#ZqXj"]
)
def test_credentials_with_unescaped_delimiters_are_not_logged(node: Node, protocol: str, rest: str) -> None:
    node.set_otlp(TRACES_ENDPOINT=f"http://{rest}", PROTOCOL=protocol, TIMEOUT="50")
    node.run()
    assert node.logged("cannot export spans", "error")
    assert not re.search("zq|xj", node.log, re.IGNORECASE)


def test_invalid_endpoint_does_not_prevent_the_start(node: Node) -> None:
    node.set_otlp(ENDPOINT="http://[collector")
    node.run()
    assert node.logged("cannot export spans", "error")

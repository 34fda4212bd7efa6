"""Sets up the export of spans from the node's settings and OpenTelemetry's standard variables.

OpenTelemetry's SDK and exporters read most variables themselves. This module chooses the exporter, and
corrects the few cases in which they differ from the specification. See docs/opentelemetry.md.

Invariants:
- No value of a variable keeps a node from starting, because a platform may inject it into every process.
- The log shows why spans are lost, but never a header's value or the credentials in a URL.
"""

from __future__ import annotations

import logging
import math
import os
import re
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.util.re import parse_env_headers

from kvcommon.addresses import redact_address
from kvcommon.otel_sdk import BatchSpanProcessor, ReadableSpan, SpanExporter, SpanExportResult
from kvcommon.otlp_json import JsonLinesExporter
from kvnode import __version__
from kvnode.config.fields import headers
from kvnode.config.otel_sampler import SAMPLER, sampler_settings
from kvnode.config.settings import Tracing as TracingSettings
from kvnode.observability.logging import get_logger
from kvnode.startup_errors import cannot_write_spans
from kvnode.types import Seconds

GRPC = "grpc"
HTTP = "http/protobuf"
EXPORT_DELAY_MS = 1_000
TIMEOUT_MS = 10_000
WARNING_INTERVAL: Seconds = 60.0
"""The minimum time between two warnings about the collector."""

_SUPPORTED = re.compile(
    r"OTEL_(SDK_DISABLED|SERVICE_NAME|RESOURCE_ATTRIBUTES|EXPERIMENTAL_RESOURCE_DETECTORS"
    r"|TRACES_(EXPORTER|SAMPLER(_ARG)?)|BSP_(SCHEDULE_DELAY|MAX_QUEUE_SIZE|MAX_EXPORT_BATCH_SIZE)"
    r"|EXPORTER_OTLP_(TRACES_)?"
    r"(ENDPOINT|PROTOCOL|HEADERS|INSECURE|CERTIFICATE|CLIENT_CERTIFICATE|CLIENT_KEY|COMPRESSION|TIMEOUT))"
)
_NUMERIC = re.compile(r"OTEL_(BSP_\w+|EXPORTER_OTLP_\w*TIMEOUT)")
_NUMBER = re.compile(r"[1-9][0-9]{0,8}")
"""Larger numbers can overflow the SDK's queue and timers."""
_SECRET_WORD = re.compile(r"[\w.~+-]{4,}", re.ASCII)
"""Matches the parts of a secret that survive quoting and escaping. Shorter ones occur in any message."""
_AMBIGUOUS_URL = (
    "the reason is hidden, because it may quote a password; percent-encode the special characters in the "
    "endpoint's credentials, and any @ in its path or query"
)

logger = get_logger("tracing")


def node_resource(node: str, cluster: str) -> Resource:
    """Return the resource of a node's spans. Variables may replace its `service.*` attributes."""
    defaults = {
        "service.name": "kvnode",
        "service.namespace": cluster,
        "service.instance.id": node,
        "service.version": __version__,
    }
    # kvctl recognizes a node's spans by `kvnode.node.name`.
    fixed = {"kvnode.cluster.id": cluster, "kvnode.node.name": node}
    return Resource.create({**defaults, **OTELResourceDetector().detect().attributes, **fixed})


def open_exporters(settings: TracingSettings) -> list[SpanExporter]:
    """Return the exporters for the file and the collector. Raises `OSError` for an unusable file."""
    _check_variables(settings)
    if os.environ.get("OTEL_SDK_DISABLED", "").strip().lower() == "true":
        logger.info("spans are not exported, because OTEL_SDK_DISABLED is true")
        return []
    exporters: list[SpanExporter] = []
    if settings.file:
        try:
            exporters.append(
                JsonLinesExporter(Path(settings.file), settings.file_size_bytes_max, settings.file_count_max)
            )
        except OSError as error:
            raise cannot_write_spans(settings.file, error) from error
    if _wants_collector(settings) and (collector := _open_collector(settings)) is not None:
        exporters.append(collector)
    return exporters


def batch_processor(exporter: SpanExporter) -> BatchSpanProcessor:
    """Return a processor that passes spans to `exporter` on its own thread, as OTEL_BSP_* specify."""
    delay_ms = None if "OTEL_BSP_SCHEDULE_DELAY" in os.environ else EXPORT_DELAY_MS
    # The SDK rejects a queue that is smaller than its default batch.
    queue_size = os.environ.get("OTEL_BSP_MAX_QUEUE_SIZE", "")
    is_small = queue_size.isdecimal() and int(queue_size) < 512
    try:
        return BatchSpanProcessor(exporter, None, delay_ms, int(queue_size) if is_small else None)
    except ValueError as error:
        _ignore("OTEL_BSP_*", str(error))
        return BatchSpanProcessor(exporter, 2_048, EXPORT_DELAY_MS, 512, TIMEOUT_MS)


def _check_variables(settings: TracingSettings) -> None:
    """Log the variables that have no effect, and remove those that OpenTelemetry's code must not read."""
    for name in sorted(name for name in os.environ if name.startswith("OTEL_")):
        # The specification treats an empty variable as unset, but the exporters do not.
        if not os.environ[name].strip():
            del os.environ[name]
        elif not _SUPPORTED.fullmatch(name):
            logger.info("ignoring a variable", variable=name, reason="kvnode does not support it")
            del os.environ[name]
        elif _NUMERIC.fullmatch(name) and not _NUMBER.fullmatch(os.environ[name].strip()):
            _ignore(name, "it must be a whole number from 1 to 999,999,999")
            del os.environ[name]
    if SAMPLER in os.environ:
        wanted = sampler_settings(os.environ)
        if not wanted:
            _ignore(SAMPLER, "the sampler is not supported, or its argument is not between 0 and 1")
        elif any(getattr(settings, name) != wanted[name] for name in ("sample_ratio", "parent_based")):
            _ignore(SAMPLER, "the settings in [tracing] take precedence")


def _wants_collector(settings: TracingSettings) -> bool:
    chosen = os.environ.get("OTEL_TRACES_EXPORTER", "").lower().replace(",", " ").split()
    if unsupported := sorted(set(chosen) - {"otlp", "none"}):
        _ignore("OTEL_TRACES_EXPORTER", f"only otlp and none are supported, not {', '.join(unsupported)}")
    if chosen == ["none"]:
        logger.info("spans are not sent to a collector, because OTEL_TRACES_EXPORTER is none")
        return False
    return "otlp" in chosen or bool(settings.otlp_endpoint or _otlp_variable("ENDPOINT")[1])


def _open_collector(settings: TracingSettings) -> SpanExporter | None:
    """Return the exporter for the collector, or log the reason and return None if it cannot be created."""
    variable, from_environment = _otlp_variable("ENDPOINT")
    if settings.otlp_endpoint and from_environment:
        _ignore(variable, "tracing.otlp_endpoint takes precedence")
    endpoint = settings.otlp_endpoint or from_environment
    sent_headers = {**_environment_headers(), **headers(settings.otlp_headers)}
    log = _CollectorLog(endpoint, sent_headers)
    library = logging.getLogger("opentelemetry.exporter")
    library.handlers[:] = [log]
    library.propagate = False
    try:
        if settings.otlp_endpoint:
            # The URL comes first, because the variable may describe a platform's own collector.
            protocol = _protocol_of(endpoint) or _chosen_protocol() or GRPC
        else:
            protocol = _chosen_protocol() or _protocol_of(endpoint) or GRPC
        if protocol == HTTP:
            exporter = _http_exporter(settings.otlp_endpoint, sent_headers)
        else:
            exporter = _grpc_exporter(endpoint, sent_headers)
    except Exception as error:
        log.on_failure(f"{error}; correct the OTEL_EXPORTER_OTLP_* variables and restart the node")
        return None
    logger.info("exporting spans", endpoint=log.endpoint, protocol=protocol)
    return _LoggedExporter(exporter, log)


def _protocol_of(endpoint: str) -> str:
    """Return the protocol that a URL implies by its path or by OTLP's ports, or the empty string."""
    url = urlsplit(endpoint if "://" in endpoint else f"//{endpoint}")
    if url.scheme not in ("", "http", "https"):  # gRPC has further schemes, such as "unix".
        return GRPC
    if url.path.strip("/") or url.netloc.endswith(":4318"):
        return HTTP
    return GRPC if url.netloc.endswith(":4317") else ""


def _chosen_protocol() -> str:
    variable, value = _otlp_variable("PROTOCOL")
    protocol = value.lower()
    if protocol in ("", GRPC, HTTP):
        return protocol
    _ignore(variable, f"only {GRPC} and {HTTP} are supported, not {value}")
    return HTTP if protocol.startswith("http") else ""


# The exporters are imported only when needed, because the one for gRPC alone costs 50 ms and 10 MB.


def _grpc_exporter(endpoint: str, sent_headers: dict[str, str]) -> SpanExporter:
    import grpc
    from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter

    # The exporter raises an error for the specification's "none".
    variable, compression = _otlp_variable("COMPRESSION")
    if compression.lower() not in ("", "none", "gzip"):
        _ignore(variable, f"only gzip and none are supported, not {compression}")
    return OTLPSpanExporter(
        endpoint=endpoint or None,
        insecure=endpoint.startswith("http://") or None,
        headers=sent_headers,
        timeout=_timeout(),
        compression=grpc.Compression.Gzip
        if compression.lower() == "gzip"
        else grpc.Compression.NoCompression,
    )


def _http_exporter(endpoint: str, sent_headers: dict[str, str]) -> SpanExporter:
    """Return an exporter to `endpoint`. If that is empty, the exporter derives it from the variables."""
    import requests
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter

    def reject_redirect(response: requests.Response, **_: Any) -> None:
        """Report a redirect, which the exporter does not follow but counts as a success."""
        if 300 <= response.status_code < 400:
            raise ValueError(f"the collector redirects with status {response.status_code}; use its final URL")

    if _otlp_variable("CERTIFICATE")[1]:
        # These general variables of `requests` would override the collector's certificate authority.
        os.environ.pop("REQUESTS_CA_BUNDLE", None)
        os.environ.pop("CURL_CA_BUNDLE", None)
    session = requests.Session()
    session.hooks["response"].append(reject_redirect)
    url = urlsplit(endpoint)
    if endpoint and not url.path.strip("/"):
        endpoint = url._replace(path="/v1/traces").geturl()
    return OTLPSpanExporter(endpoint or None, headers=sent_headers, timeout=_timeout(), session=session)


def _timeout() -> Seconds:
    """Return the time limit of an export. The exporters would read the variable as seconds."""
    return int(_otlp_variable("TIMEOUT")[1] or TIMEOUT_MS) / 1000


def _environment_headers() -> Mapping[str, str]:
    # The parser would log a malformed header with its value.
    logging.getLogger("opentelemetry.util.re").disabled = True
    variable, text = _otlp_variable("HEADERS")
    if not all(parse_env_headers(part, liberal=True) for part in text.split(",") if part.strip()):
        _ignore(variable, "one of its headers does not have the form name=value; the others are sent")
    return parse_env_headers(text, liberal=True)


def _otlp_variable(option: str) -> tuple[str, str]:
    """Return the name and value of an exporter's variable. The one for traces overrides the general one."""
    name = f"OTEL_EXPORTER_OTLP_TRACES_{option}"
    if name not in os.environ:
        name = f"OTEL_EXPORTER_OTLP_{option}"
    return name, os.environ.get(name, "").strip()


def _ignore(variable: str, reason: str) -> None:
    logger.warning("ignoring a variable", variable=variable, reason=reason)


class _CollectorLog(logging.Handler):
    """Logs the outages of a collector. It receives the exporter's own messages, which give the reasons.

    Those messages may quote the URL, the headers, or a response in which the collector repeats them.
    """

    def __init__(self, endpoint: str, sent_headers: Mapping[str, str]) -> None:
        super().__init__(logging.WARNING)
        address = re.split("[?#]", endpoint)[0]
        query = endpoint.removeprefix(address)
        user = endpoint.rpartition("@")[0].split("://", 1)[-1]
        # With such a character before an "@", any part may be a secret, and parsers take it for the host.
        self._is_ambiguous = re.search(r"[/?#\\]", user) is not None
        self.endpoint = "***" if self._is_ambiguous else redact_address(address) or "localhost"
        """The endpoint without its credentials."""
        words = set(_SECRET_WORD.findall(" ".join((user, query, *sent_headers.values()))))
        words.update(part for part in (user and f"{user}@", query[1:] and query) if part)
        self._secrets = sorted(words, key=len, reverse=True)
        self._warned_at = -math.inf
        self._is_failing = False

    def emit(self, record: logging.LogRecord) -> None:
        self.on_failure(record.getMessage())

    def on_failure(self, reason: str) -> None:
        now = time.monotonic()
        if now - self._warned_at >= WARNING_INTERVAL:
            self._warned_at = now
            self._is_failing = True
            for secret in self._secrets:
                reason = reason.replace(secret, "***")
            if self._is_ambiguous:
                reason = _AMBIGUOUS_URL
            logger.warning("cannot export spans", endpoint=self.endpoint, error=reason)

    def on_success(self) -> None:
        if self._is_failing:
            self._is_failing = False
            logger.info("exporting spans again", endpoint=self.endpoint)


class _LoggedExporter(SpanExporter):
    """An exporter whose results go to a `_CollectorLog`."""

    def __init__(self, exporter: SpanExporter, log: _CollectorLog) -> None:
        self._exporter = exporter
        self._log = log

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        try:
            result = self._exporter.export(spans)
        except Exception as error:  # The batch processor would log it with its secrets.
            self._log.on_failure(f"{type(error).__name__}: {error}")
            return SpanExportResult.FAILURE
        if result is SpanExportResult.SUCCESS:
            self._log.on_success()
        else:
            self._log.on_failure("the export failed")
        return result

    def shutdown(self) -> None:
        self._exporter.shutdown()

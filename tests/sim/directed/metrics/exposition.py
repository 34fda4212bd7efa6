"""Helpers that build a node's metrics with every collector and parse the exposition as Prometheus does."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

from prometheus_client import Metric
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from kvapi.v1 import kv_pb2
from kvcommon.credential_expiry import Expiry
from kvcommon.histogram import Histogram
from kvnode.metrics import collectors
from kvnode.metrics.collectors import Sample
from kvnode.metrics.registry import Metrics, as_text
from kvnode.node import Node
from kvnode.observability.gc_pauses import GcPauses
from kvnode.observability.loop_lag import LoopLag
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.server import build_metrics

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL


def histogram(*values_us: int) -> Histogram:
    """Return a histogram of the given values."""
    result = Histogram()
    for value in values_us:
        result.record(value)
    return result


class FakeRecorder:
    """A fake with fixed data that stands in for both the request recorder and the WAL timings."""

    def __init__(self) -> None:
        self.latency = {
            ("put", STRONG, ""): histogram(900, 3_000, 70_000),
            ("put", STRONG, "wal_write"): histogram(500, 2_000, 60_000),
            ("get", EVENTUAL, ""): histogram(40),
        }
        self.outcomes = {
            ("put", STRONG, "OK"): 2,
            ("put", STRONG, "NO_LEADER"): 1,
            ("get", EVENTUAL, "OK"): 1,
        }
        self.write_durations = histogram(1_100)
        self.fsync_durations = histogram(900)
        self.batch_sizes = histogram(1, 3, 200)


class FakeServer:
    """A fake gRPC server with fixed counters."""

    def __init__(self) -> None:
        self.in_flight = 1
        self.calls = 20
        self.connections_opened = 3
        self.connections = 2
        self.buffered_bytes = 4_096
        self.refusals = {"streams": 0, "memory": 2}


def metrics_of(node: Node, recorded: FakeRecorder | None = None) -> Metrics:
    """Return the metrics of a node with every collector. Requests and WAL writes come from `recorded`."""
    recorded = recorded or FakeRecorder()
    authenticator = Authenticator(node.config.security, Audit(node.loop))
    authenticator.tls = SimpleNamespace(expiries=lambda now: {"node": Expiry(4e9)})
    process_collectors = [
        partial(collectors.collect_grpc, FakeServer()),
        partial(collectors.collect_security, authenticator),
        partial(collectors.collect_process, LoopLag(asyncio.get_running_loop()), GcPauses()),
    ]
    with patch.multiple(node.core.telemetry, recorder=recorded, times=recorded):
        return build_metrics(node, process_collectors)


def parsed(text: str) -> dict[str, Metric]:
    """Parse OpenMetrics text strictly, and return the metric families by name."""
    families = list(text_string_to_metric_families(text))
    found = {family.name: family for family in families}
    assert len(found) == len(families)
    return found


def exposed(samples: Iterable[Sample]) -> dict[str, Metric]:
    """Render samples as OpenMetrics text, and return the parsed metric families by name."""
    return parsed(as_text(samples))


def value(families: dict[str, Metric], name: str, **labels: str) -> float:
    """Return the value of the only sample with this name and these labels."""
    found = [
        sample.value
        for family in families.values()
        for sample in family.samples
        if sample.name == name and all(sample.labels.get(label) == wanted for label, wanted in labels.items())
    ]
    assert len(found) == 1, f"{name} {labels}: {len(found)} samples"
    return float(found[0])

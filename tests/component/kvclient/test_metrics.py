"""Tests the SDK's OpenTelemetry metric `db.client.operation.duration`."""

from __future__ import annotations

from typing import Any

import pytest
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

import kvclient
from kvclient import _metrics
from tests.support.fake_cluster import NO_LEADER, FakeCluster, Fault, running_cluster


class Meter:
    """A meter provider that keeps its measurements in memory."""

    def __init__(self) -> None:
        self._reader = InMemoryMetricReader()
        self.provider = MeterProvider([self._reader], shutdown_on_exit=False)

    def points(self) -> list[Any]:
        data = self._reader.get_metrics_data()
        assert data is not None
        (metric,) = data.resource_metrics[0].scope_metrics[0].metrics
        assert (metric.name, metric.unit) == ("db.client.operation.duration", "s")
        return list(metric.data.data_points)

    def counts(self) -> dict[tuple[str, str | None], int]:
        """Return the number of measurements by operation and error type."""
        return {
            (point.attributes["db.operation.name"], point.attributes.get("error.type")): point.count
            for point in self.points()
        }


async def test_retried_operation_is_measured_once_with_the_conventions_attributes(
    cluster: FakeCluster,
) -> None:
    meter = Meter()
    async with kvclient.connect(cluster.uri, meter_provider=meter.provider) as kv:
        cluster.leader_of("k").faults.append(Fault(before=NO_LEADER))
        await kv.put("k", "v")
    (point,) = meter.points()
    attributes = dict(point.attributes)
    assert attributes.pop("server.port") in {node.port for node in cluster.nodes.values()}
    assert attributes == {
        "db.system.name": "kvnode",
        "db.operation.name": "Put",
        "kvnode.consistency": "strong",
        "server.address": "127.0.0.1",
    }
    assert (point.count, tuple(point.explicit_bounds)) == (1, (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10))


def test_failed_operation_of_the_blocking_client_has_its_reason() -> None:
    meter = Meter()
    with (
        running_cluster() as (cluster, _),
        kvclient.connect_sync(cluster.uri, meter_provider=meter.provider) as kv,
        pytest.raises(kvclient.CompareFailed),
    ):
        kv.put("k", "v", if_revision=7)
    assert meter.counts() == {("Put", "COMPARE_FAILED"): 1}
    assert meter.points()[0].attributes["db.response.status_code"] == "COMPARE_FAILED"


async def test_batch_is_one_operation_that_fails_if_all_its_parts_do(cluster: FakeCluster) -> None:
    meter = Meter()
    async with kvclient.connect(cluster.uri, meter_provider=meter.provider) as kv:
        for revision in (None, 7):
            batch = kv.batch()
            batch.put("a", "v", if_revision=revision)
            batch.put("b", "v", if_revision=7)
            await batch.run()
    assert meter.counts() == {("Batch", None): 1, ("Batch", "COMPARE_FAILED"): 1}


async def test_global_provider_may_be_set_after_the_first_operation(
    kv: kvclient.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process can set its global provider only once, so the test replaces the lookup."""
    monkeypatch.setattr(_metrics, "PROVIDER_CHECK_INTERVAL_S", 0.0)
    await kv.put("k", "v")
    meter = Meter()
    monkeypatch.setattr(metrics, "get_meter_provider", lambda: meter.provider)
    await kv.get("k")
    assert meter.counts() == {("Get", None): 1}

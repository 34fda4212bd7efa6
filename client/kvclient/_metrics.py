"""Reports OpenTelemetry's metric `db.client.operation.duration`, for the same operations that get spans.

Without a meter provider, an operation costs one comparison.
"""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from kvclient._requests import BATCH, Call
from kvclient._tracing import ServerAttributes, may_have_provider, shared_consistency
from kvclient.errors import KvError
from kvclient.types import Consistency
from kvcommon.status import outcome_of

if TYPE_CHECKING:
    from opentelemetry.metrics import Histogram, MeterProvider
    from opentelemetry.util.types import AttributeValue

NAME = "db.client.operation.duration"
DESCRIPTION = "Duration of database client operations."
BUCKETS_S = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0)
"""The boundaries that the semantic conventions advise."""
PROVIDER_CHECK_INTERVAL_S = 0.1
"""The time after which a client without a meter provider checks for one again."""


class DurationMetric:
    """Records the durations of one client's operations, including their queueing and retries."""

    def __init__(self, meter_provider: MeterProvider | None = None) -> None:
        self._provider = meter_provider
        self._histogram: Histogram | None = None
        self._idle_until = -math.inf

    def record(self, call: Call, error: BaseException | None) -> None:
        """Record an operation that has just completed, with `error` if it failed."""
        if call.started >= self._idle_until and (histogram := self._find_histogram()) is not None:
            attributes = _attributes(call.method.name, call.consistency, call.node, *_outcome(error))
            histogram.record(time.monotonic() - call.started, attributes)

    def record_batch(self, calls: Sequence[Call], started: float, error: BaseException | None) -> None:
        """Record an application's batch as one operation. It also counts as failed if all of `calls` have."""
        if started >= self._idle_until and (histogram := self._find_histogram()) is not None:
            if error is None and all(isinstance(call.result, KvError) for call in calls):
                error = calls[0].result
            attributes = _attributes(BATCH.name, shared_consistency(calls), "", *_outcome(error))
            histogram.record(time.monotonic() - started, attributes)

    def _find_histogram(self) -> Histogram | None:
        if self._histogram is None:
            if not (self._provider or may_have_provider("metrics", "OTEL_PYTHON_METER_PROVIDER")):
                self._idle_until = time.monotonic() + PROVIDER_CHECK_INTERVAL_S
                return None
            from opentelemetry import metrics

            try:
                provider = self._provider or metrics.get_meter_provider()
            except Exception:  # OTEL_PYTHON_METER_PROVIDER is unusable, which OpenTelemetry has logged.
                provider = self._provider = metrics.NoOpMeterProvider()
            # The API does not export the class of its placeholder for a provider that is set later.
            if type(provider).__name__ in ("_ProxyMeterProvider", "NoOpMeterProvider"):
                self._idle_until = time.monotonic() + PROVIDER_CHECK_INTERVAL_S
                return None
            meter = provider.get_meter("kvclient")
            try:
                self._histogram = meter.create_histogram(
                    NAME, "s", DESCRIPTION, explicit_bucket_boundaries_advisory=BUCKETS_S
                )
            except TypeError:  # OpenTelemetry accepts this advice since version 1.30.
                self._histogram = meter.create_histogram(NAME, "s", DESCRIPTION)
        return self._histogram


def _outcome(error: BaseException | None) -> tuple[str, bool]:
    """Return the error's type, which is empty for a success, and whether it is the reason of a `KvError`."""
    return "" if error is None else outcome_of(error), isinstance(error, KvError)


@functools.lru_cache(maxsize=1024)
def _attributes(
    operation: str, consistency: Consistency | None, address: str, error_type: str, is_reason: bool
) -> Mapping[str, AttributeValue]:
    attributes: dict[str, AttributeValue] = {"db.system.name": "kvnode", "db.operation.name": operation}
    if consistency is not None:
        attributes["kvnode.consistency"] = consistency.name.lower()
    if address:
        attributes |= ServerAttributes(address).server
    if error_type:
        attributes["error.type"] = error_type
    if is_reason:
        attributes["db.response.status_code"] = error_type
    return attributes

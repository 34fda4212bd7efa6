"""Tests of the log of slow and failed requests."""

from __future__ import annotations

from structlog.testing import capture_logs

from kvapi.v1 import kv_pb2
from kvnode.config.settings import Tracing as Settings
from kvnode.observability.stages import QUORUM
from kvnode.observability.telemetry import Telemetry
from kvnode.observability.tracing import Tracing


class Harness:
    """A recorder with a manual clock."""

    def __init__(self, slow_ms: float = 100) -> None:
        self.now = 100.0
        tracing = Tracing(Settings(sample_ratio=0.0, slow_ms=slow_ms), "n1", "127.0.0.1:7401")
        self.recorder = Telemetry(tracing, lambda: self.now).recorder

    def request(self, seconds: float = 0.0, outcome: str = "OK", operation: str = "put") -> None:
        timeline = self.recorder.begin(operation, kv_pb2.CONSISTENCY_STRONG, None)
        self.now += seconds / 4
        timeline.enter(QUORUM)
        self.now += seconds * 3 / 4
        self.recorder.end(timeline, outcome, outcome)


def test_slow_and_failed_requests_are_logged_with_their_longest_stage() -> None:
    """Fast requests and client errors are not logged."""
    harness = Harness()
    with capture_logs() as lines:
        for seconds, outcome in ((0.01, "OK"), (0.01, "COMPARE_FAILED"), (0.2, "OK"), (0.04, "NO_LEADER")):
            harness.request(seconds, outcome)
    slow, failed = lines
    assert (slow["event"], slow["log_level"], slow["ms"]) == ("request was slow", "info", 200.0)
    assert (failed["event"], failed["log_level"], failed["outcome"]) == (
        "request failed",
        "warning",
        "NO_LEADER",
    )
    assert (failed["operation"], failed["consistency"]) == ("put", "strong")
    assert (failed["longest_stage"], failed["longest_stage_ms"]) == ("quorum", 30.0)


def test_failures_are_logged_once_per_second_per_outcome() -> None:
    """An outage must not fill the disk, and a frequent error must not hide a rare one."""
    harness = Harness()
    with capture_logs() as lines:
        for _ in range(1000):
            harness.request(outcome="NO_LEADER")
        harness.request(outcome="NO_SPACE")
        harness.now += 1
        harness.request(outcome="NO_LEADER")
        harness.now += 1
        harness.request(outcome="NO_LEADER")
    assert [(line["outcome"], line.get("others_since")) for line in lines] == [
        ("NO_LEADER", None),
        ("NO_SPACE", None),
        ("NO_LEADER", 999),
        ("NO_LEADER", None),
    ]


def test_slow_admin_requests_are_not_logged() -> None:
    """Monitoring calls must not use up the rate limit for client requests."""
    harness = Harness()
    with capture_logs() as lines:
        harness.request(0.5, operation="cluster.Status")
        harness.request(0.2)
    assert [line["operation"] for line in lines] == ["put"]


def test_requests_are_not_logged_without_tracing() -> None:
    """Simulations fail thousands of requests on purpose."""
    recorder = Telemetry().recorder
    with capture_logs() as lines:
        recorder.end(recorder.begin("put", kv_pb2.CONSISTENCY_STRONG, None), "NO_LEADER", "UNAVAILABLE")
    assert lines == []

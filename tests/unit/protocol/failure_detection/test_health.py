"""Tests of gray failure detection: a peer is healthy only if its disk and event loop progress."""

from __future__ import annotations

from kvapi.v1.failure_detection_pb2 import Progress
from kvnode.protocol.failure_detection.health import Health


def test_peer_with_a_stalled_disk_is_unhealthy_until_a_write_completes() -> None:
    health = Health()
    health.on_progress(Progress(event_loop=1, disk=10, disk_wait_ms=0), now=0.0)
    health.on_progress(Progress(event_loop=2, disk=10, disk_wait_ms=1_000), now=1.0)
    assert health.reason == ""
    health.on_progress(Progress(event_loop=3, disk=10, disk_wait_ms=1_001), now=1.1)
    assert "disk" in health.reason
    assert "1001 ms" in health.reason
    health.on_progress(Progress(event_loop=4, disk=11, disk_wait_ms=900), now=1.2)
    assert health.reason == ""


def test_peer_with_a_slow_disk_that_completes_writes_is_healthy() -> None:
    """A long disk queue indicates load and not failure, as long as writes complete."""
    health = Health()
    for step in range(20):
        health.on_progress(Progress(event_loop=step + 1, disk=step, disk_wait_ms=5_000), now=step / 10)
        assert health.reason == ""


def test_reordered_report_does_not_count_as_progress() -> None:
    """A late report with older counters must not make the next report look like progress either."""
    health = Health()
    health.on_progress(Progress(event_loop=1, disk=10, disk_wait_ms=0), now=0.0)
    health.on_progress(Progress(event_loop=2, disk=9, disk_wait_ms=2_000), now=0.1)
    assert health.reason
    health.on_progress(Progress(event_loop=3, disk=10, disk_wait_ms=2_100), now=0.2)
    assert health.reason


def test_peer_with_a_stalled_event_loop_is_unhealthy() -> None:
    """Reports sent by another thread do not hide the stall, but it takes several to establish it."""
    health = Health()
    for step in range(15):
        health.on_progress(Progress(event_loop=7, disk=step, disk_wait_ms=0), now=step / 10)
    assert "event loop" in health.reason
    health.on_progress(Progress(event_loop=8, disk=20, disk_wait_ms=0), now=1.6)
    assert health.reason == ""
    health.on_progress(Progress(event_loop=8, disk=21, disk_wait_ms=0), now=9.0)
    assert health.reason == "", "a single report after a silence should not establish a stall"


def test_report_without_an_event_loop_counter_is_healthy() -> None:
    """The protobuf message is accepted directly, and a counter of 0 means that it is not reported."""
    health = Health()
    for step in range(30):
        health.on_progress(Progress(disk=step), now=step / 10)
    assert health.reason == ""

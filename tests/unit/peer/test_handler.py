"""Tests of `PeerHandler`: the logging of rejected messages and the timing in append responses."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import replication_pb2
from kvnode.codec.messages import (
    AppendRequest,
    HeartbeatRequest,
    LogEntry,
    Message,
    ShardAppend,
    ShardAppendResult,
)
from kvnode.errors import InvalidRequest
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.fast_handler import REJECTION_LOG_INTERVAL
from kvnode.peer.handler import PeerHandler


def _reject(_: Any) -> None:
    raise InvalidRequest("leads[0].term", "n2 leads shard 0 in term 3; a term has one leader")


@pytest.mark.interpreted
async def test_rejections_are_logged_at_most_once_per_interval_per_peer() -> None:
    """A faulty peer keeps resending the same invalid message."""
    clock = SimpleNamespace(now=0.0)
    driver: Any = SimpleNamespace(time=lambda: clock.now)
    stub: Any = SimpleNamespace(check=lambda _: None, splits=0, on_heartbeat=None, on_probe=None)
    handler = PeerHandler(driver, {}, stub, stub, stub, stub, stub, {}, {}, _reject)

    async def send(sender: str) -> None:
        with pytest.raises(InvalidRequest):
            await handler.handle(HeartbeatRequest(message=Message(from_node=sender)))

    with capture_logs() as logs:
        for sender in ("n3", "n3", "n4"):
            await send(sender)
        clock.now = REJECTION_LOG_INTERVAL
        await send("n3")
    assert [entry["sender"] for entry in logs] == ["n3", "n4", "n3"]
    assert "a term has one leader" in logs[0]["error"]


async def timing_of_append(
    write_began: float, write_ended: float, arrived: float, answered: float
) -> dict[str, int]:
    """Return the timing that a follower reports for a one-entry append, given the times of its WAL write."""
    clock = SimpleNamespace(now=write_began)
    times = WalTimings(lambda: clock.now)
    write = times.on_submit(1, [(0, 5, 0)])
    write.began = write_began
    write.write_s = write_ended - write_began
    write.fsync_s = write_ended - write_began
    clock.now = write_ended
    times.on_written(write)
    clock.now = arrived

    def on_append(sender: str, append: Any, collector: Any, now: float) -> None:
        clock.now = answered
        collector.set_result(ShardAppendResult(success=True))

    driver: Any = SimpleNamespace(loop=asyncio.get_running_loop(), time=lambda: 0.0, wake=lambda shard: None)
    stub: Any = SimpleNamespace(
        check=lambda _: None, splits=0, add_header=lambda _, it: it, on_heartbeat=None, on_probe=None
    )
    replicas: Any = {0: SimpleNamespace(on_append=on_append, shard=0)}
    handler = PeerHandler(driver, replicas, stub, stub, stub, stub, times, {}, {}, lambda request: None)
    append = ShardAppend(shard=0, previous_index=4, entries=[LogEntry()])
    response = await handler.handle(AppendRequest(appends=[append]))
    timing = replication_pb2.AppendTiming.FromString(response.timing.encode())
    return {field.name: value for field, value in timing.ListFields()}


@pytest.mark.interpreted
async def test_append_response_reports_queue_and_write_times() -> None:
    found = await timing_of_append(write_began=10.5, write_ended=11.0, arrived=10.25, answered=11.0)
    assert found == {
        "total_us": 750_000,
        "wal_queue_us": 250_000,
        "wal_write_us": 500_000,
        "fsync_us": 500_000,
    }


@pytest.mark.interpreted
async def test_duplicate_append_does_not_report_the_original_write() -> None:
    """Its entries were durable before it arrived, so it did not wait for the disk."""
    found = await timing_of_append(write_began=10.0, write_ended=11.0, arrived=12.0, answered=12.001)
    assert found == {"total_us": pytest.approx(1_000, abs=1)}


@pytest.mark.interpreted
async def test_append_timing_saturates_after_a_disk_stall_of_hours() -> None:
    """A duration that overflows its field must not prevent the response."""
    found = await timing_of_append(write_began=10.0, write_ended=20_000.0, arrived=9.0, answered=20_000.0)
    assert found["wal_write_us"] == found["total_us"] == 2**32 - 1

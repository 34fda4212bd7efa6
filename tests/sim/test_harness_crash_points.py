"""Tests the named crash points, and the per-machine monotonic clocks."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvapi.v1.backup_pb2 import BeginBackupRequest
from kvclient import AsyncClient
from kvnode.codec.messages import AppendRequest, LogEntry, RelayCall, ShardAppend
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.loop import SimulatedLoop, run
from tests.sim.named_crash_points import (
    CRASH_POINTS,
    CrashPoints,
    PowerCut,
    name_of_message,
    name_of_relayed,
    unlisted,
)
from tests.sim.workloads.backups import backup_stub, read_backup


def _sim(up: bool = True) -> Any:
    return SimpleNamespace(name="n1", up=up, starting=False)


def test_crash_point_names_are_unique() -> None:
    assert len(CRASH_POINTS) == len(set(CRASH_POINTS)) > 100


def test_planned_crash_happens_once_at_the_first_point_reached() -> None:
    died: list[tuple[str, bool]] = []
    points = CrashPoints(lambda sim, point, power: died.append((point, power)))
    points.plan(["after sync log", "before apply of put"], power=True)
    assert not points.reach(_sim(), "before sync log")
    assert points.reach(_sim(), "after sync log")
    assert not points.reach(_sim(), "before apply of put")
    assert died == [("after sync log", True)]
    assert points.reached["before apply of put"] == 1
    assert points.crashes == {"after sync log": 1}


def test_crash_before_an_operation_prevents_it() -> None:
    """A crash after the operation leaves it done."""
    done: list[str] = []
    points = CrashPoints(lambda *_: None)
    operation = points.around(_sim(), "sync log", done.append)
    points.plan(["before sync log"], power=False)
    with pytest.raises(PowerCut):
        operation("first")
    points.plan(["after sync log"], power=False)
    with pytest.raises(PowerCut):
        operation("second")
    assert done == ["second"]


def test_no_crash_of_a_dead_node_or_after_the_fault_phase() -> None:
    points = CrashPoints(lambda *_: pytest.fail("no node may crash"))
    points.plan(["steps down"], power=False)
    assert not points.reach(_sim(up=False), "steps down")
    assert not points.reach(None, "steps down")
    points.running = False
    assert not points.reach(_sim(), "steps down")


def test_unlisted_crash_point_is_reported() -> None:
    points = CrashPoints(lambda *_: None)
    points.reach(_sim(), CRASH_POINTS[0])
    points.reach(_sim(), "nowhere")
    assert unlisted(points.reached) == ["nowhere"]


def test_message_names_distinguish_entries_and_forwarding() -> None:
    append = AppendRequest()
    assert name_of_message(append) == "Append"
    append.appends.append(ShardAppend(entries=[LogEntry(term=1)]))
    assert name_of_message(append) == "Append of entries"
    assert name_of_message(kv_pb2.PutRequest()) == "Put"
    assert name_of_relayed(RelayCall(method="Put", hops=1)) == "forwarded Put"
    assert name_of_relayed(RelayCall(method="Prepare")) == "Prepare"


def test_group_clock_runs_at_its_own_rate_and_timers_follow_it() -> None:
    """A sleep of one second ends when the machine's own clock has advanced by one second."""

    async def main(loop: SimulatedLoop) -> tuple[float, float, float]:
        fast = loop.group("fast", rate=1.25, offset_s=1000.0)

        async def sleep() -> tuple[float, float]:
            before = loop.time()
            await asyncio.sleep(1.0)
            return before, loop.time()

        before, after = await fast.create_task(sleep())
        assert after >= before + 1.0
        return before, after, loop.now

    before, after, now = run(main, seed=1)
    assert before == 1000.0
    assert after == pytest.approx(1001.0)
    assert now == pytest.approx(0.8)
    assert after >= before + 1.0


def test_group_timer_is_never_early_by_its_own_clock() -> None:
    """If rounding fired a timer early, code that sleeps for the remainder would loop forever."""

    async def main(loop: SimulatedLoop) -> None:
        random = loop.random("rates")
        for number in range(300):
            group = loop.group(
                f"g{number}", rate=1 + random.uniform(-0.05, 0.05), offset_s=random.uniform(0, 1e5)
            )
            when = group.offset_s + random.uniform(0, 100)
            true = group.true_time(when)
            assert group.offset_s + group.rate * true >= when

    run(main, seed=2)


@on_simulated_cluster()
async def test_messages_of_a_backup_are_listed_crash_points(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    stub = backup_stub(cluster, "n2")
    await read_backup(stub, await stub.BeginBackup(BeginBackupRequest()))
    assert any(point.startswith("PauseCommits") for point in cluster.crash_points.reached)
    assert unlisted(cluster.crash_points.reached) == []

"""Tests of how injected faults start, combine and expire, in virtual time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import fault_pb2
from kvnode import limits
from kvnode.environment import Environment
from kvnode.errors import InvalidRequest, Overloaded
from kvnode.faults.injector import Injector
from kvnode.storage.disk import OutOfSpace, RealDisk
from tests.sim.loop import SimulatedLoop, run

Fault = fault_pb2.InjectedFault
Link = fault_pb2.LinkFault
Disk = fault_pb2.DiskFault
Clock = fault_pb2.ClockFault
WALL_MS = 1_700_000_000_000


def make_injector(
    loop: SimulatedLoop, directory: Path, on_disk_full: Callable[[], None] = lambda: None
) -> Injector:
    """Return the injector of n1, with a real disk and a wall clock that starts at `WALL_MS`."""
    nothing: Any = None
    env = Environment(
        loop=loop,
        disk=RealDisk(directory),
        store=nothing,
        log_worker=nothing,
        store_worker=nothing,
        catch_up_worker=nothing,
        password_worker=nothing,
        load_pages=nothing,
        transport=nothing,
        wall_ms=lambda: WALL_MS + round(loop.time() * 1000),
        rng=random.Random(1),
        secrets=random.Random(2),
        new_uid=lambda: "uid",
        on_fatal=lambda error: None,
        on_removed=lambda: None,
    )
    return Injector("n1", env, peers=lambda: ["n2", "n3"], on_disk_full=on_disk_full)


def test_fault_expires_after_its_duration(tmp_path: Path) -> None:
    """The default duration is one minute. The start and the end are logged as warnings."""

    async def main(loop: SimulatedLoop) -> None:
        injector = make_injector(loop, tmp_path)
        injected = injector.inject(Fault(id="mine", disk=Disk(full=True), remaining_ms=7))
        assert (injected.id, injected.duration_ms, injected.remaining_ms) == ("1", 60_000, 60_000)
        await asyncio.sleep(59)
        assert [fault.remaining_ms for fault in injector.active_faults()] == [1000]
        assert not injector.env.disk.free_bytes()
        await asyncio.sleep(1.001)
        assert injector.active_faults() == []
        assert injector.env.disk.free_bytes()
        assert injector.inject(Fault(disk=Disk(full=True), duration_ms=500)).id == "2"
        await asyncio.sleep(0.501)
        assert injector.env.disk.free_bytes()

    with capture_logs() as lines:
        run(main, 1)
    warnings = [line["event"] for line in lines if line["log_level"] == "warning"]
    assert warnings[0].startswith("FAULT INJECTION IS ENABLED")
    assert warnings[1:] == ["fault injected", "fault ended"] * 2
    assert (lines[1]["fault"], lines[1]["kind"], lines[1]["full"]) == ("1", "disk", True)


def test_heal_ends_one_fault_or_all_and_is_idempotent(tmp_path: Path) -> None:
    """An id that was never issued is rejected."""

    async def main(loop: SimulatedLoop) -> None:
        injector = make_injector(loop, tmp_path)
        for peer in ("n2", "n3", ""):
            injector.inject(Fault(link=Link(peer=peer, loss=1)))
        assert [fault.id for fault in injector.heal("2")] == ["2"]
        assert injector.heal("2") == []
        assert [fault.link.peer for fault in injector.active_faults()] == ["n2", ""]
        for unknown in ("4", "x", "0", "-1"):
            with pytest.raises(InvalidRequest) as caught:
                injector.heal(unknown)
            assert caught.value.field == "id"
        assert len(injector.heal("")) == 2
        assert injector.active_faults() == injector.heal("") == []
        await asyncio.sleep(120)  # The timers of the healed faults must not fire.

    run(main, 1)


def test_clock_faults_add_up_and_expire_independently(tmp_path: Path) -> None:

    async def main(loop: SimulatedLoop) -> None:
        injector = make_injector(loop, tmp_path)
        wall_ms = injector.env.wall_ms
        await asyncio.sleep(10)
        assert wall_ms() == WALL_MS + 10_000
        injector.inject(Fault(clock=Clock(offset_ms=-5000), duration_ms=30_000))
        assert wall_ms() == WALL_MS + 5_000
        injector.inject(Fault(clock=Clock(rate=1.5), duration_ms=20_000))
        assert wall_ms() == WALL_MS + 5_000
        await asyncio.sleep(10)
        assert wall_ms() == WALL_MS + 20_000
        await asyncio.sleep(10.001)
        assert wall_ms() - (WALL_MS + 25_001) in (0, 1)
        await asyncio.sleep(10)
        assert wall_ms() - (WALL_MS + 40_001) in (0, 1)

    run(main, 1)


def test_disk_full_fault_notifies_the_node_immediately(tmp_path: Path) -> None:
    """The node must reject writes before it uses up its preallocated space."""

    async def main(loop: SimulatedLoop) -> None:
        notifications: list[bool] = []
        injector: Injector = make_injector(
            loop, tmp_path, lambda: notifications.append(injector.env.disk.free_bytes() > 0)
        )
        injector.inject(Fault(disk=Disk(delay_ms=1)))
        assert notifications == []
        injector.inject(Fault(disk=Disk(full=True)))
        assert notifications == [False]
        with pytest.raises(OutOfSpace):
            injector.env.disk.preallocate("a", 1)

    run(main, 1)


def test_invalid_and_excess_faults_are_not_activated(tmp_path: Path) -> None:

    async def main(loop: SimulatedLoop) -> None:
        injector = make_injector(loop, tmp_path)
        with pytest.raises(InvalidRequest):
            injector.inject(Fault(link=Link(peer="n9", loss=1)))
        assert injector.active_faults() == []
        for _ in range(limits.FAULTS_MAX):
            injector.inject(Fault(link=Link(delay_ms=1)))
        with pytest.raises(Overloaded):
            injector.inject(Fault(link=Link(delay_ms=1)))
        assert len(injector.active_faults()) == limits.FAULTS_MAX

    run(main, 1)

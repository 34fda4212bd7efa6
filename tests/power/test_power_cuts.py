"""Tests that nodes start after a power cut, with every acknowledged write and no partial transaction.

Most tests have a single node, because other replicas would restore what it has lost. No test knows the files
of a data directory. See "Power cuts" in tests/README.md.
"""

from __future__ import annotations

import asyncio
import os
import random
from itertools import batched
from pathlib import Path

import pytest

from kvapi.v1 import cluster_pb2
from kvctl.playground.cluster import PlaygroundError
from tests.power.disk import FILE_SYSTEMS
from tests.power.load import KINDS, VALUE_SIZES_BYTES, LostWrites
from tests.power.rack import Rack, powered_rack
from tests.support import harness, splitting

ROUNDS = int(os.environ.get("POWER_ROUNDS", "2"))
CYCLE_FLUSHES = 40
"""About this many flushes of the disk's cache span a segment roll, a flush of the store and a truncation."""
SPLIT_FLUSHES = {"copy": 10, "handover": 15, "commit": 6, "switch": 6}
"""For each step of a split, the power fails within this many flushes after a node has logged it."""
SPLIT_VALUE_SIZES_BYTES = VALUE_SIZES_BYTES[:3]
"""The writes during a split are small. If they saturate a slow disk, each flush takes seconds, and the split
needs minutes and several handovers."""
NODE_WITHOUT_SYNCS = """
import os, runpy
os.fsync = os.fdatasync = lambda descriptor: None
os.O_SYNC = os.O_DSYNC = os.RWF_SYNC = os.RWF_DSYNC = 0
runpy.run_module("kvnode", run_name="__main__")
"""

on_each_file_system = pytest.mark.parametrize("file_system", FILE_SYSTEMS)
smoke_on_ext4 = pytest.mark.parametrize(
    "file_system", [pytest.param("ext4", marks=pytest.mark.smoke), "xfs", "btrfs"]
)


def schedule_failure(rack: Rack, flushes_max: int = CYCLE_FLUSHES) -> None:
    """Let the power fail during one of the next flushes of n1's disk."""
    rack.disks["n1"].fail_at_flush(random.randint(1, flushes_max))


async def wal_turnover(rack: Rack, name: str) -> None:
    """Wait until a node has taken twice what its WAL holds, which requires rolls, flushes and truncations."""
    before = rack.load.acknowledged_bytes
    async with harness.connect_node(rack.cluster.node(name).address) as node:

        async def has_turned_over() -> bool:
            status = await node.cluster.Status(cluster_pb2.StatusRequest(), timeout=harness.REQUEST_TIMEOUT_S)
            return bool(0 < 2 * status.log_size_bytes < rack.load.acknowledged_bytes - before)

        await harness.until_async(has_turned_over, what=f"the truncation of {name}'s WAL")


# Each of these functions cuts the power, and leaves the nodes stopped.


async def cut_after_truncation(rack: Rack) -> None:
    async with rack.writing_until_cut():
        await asyncio.gather(rack.load.progress(*KINDS), wal_turnover(rack, "n1"))
        schedule_failure(rack)
        await rack.power_failure()


async def cut_under_load(rack: Rack) -> None:
    async with rack.writing_until_cut():
        await rack.load.progress(*KINDS)
        schedule_failure(rack)
        await rack.power_failure()


async def cut_during_start(rack: Rack) -> None:
    """Start the stopped nodes, and cut the power during their recovery or soon after it."""
    schedule_failure(rack, CYCLE_FLUSHES // 2)
    rack.start()
    async with rack.writing_until_cut():
        await rack.power_failure()


async def cut_twice(rack: Rack) -> None:
    await cut_under_load(rack)
    await cut_during_start(rack)


async def cut_after_kill(rack: Rack) -> None:
    """Let the nodes recover from data that may be only in the page cache, and then lose that cache."""
    async with rack.load.running(harness.connect(rack.cluster)):
        await rack.load.progress(*KINDS)
        rack.cluster.kill_all(rack.cluster.names)
    await cut_during_start(rack)


async def cut_during_compaction(rack: Rack) -> None:
    async with rack.writing_until_cut(), harness.connect_node(rack.cluster.node("n1").address) as node:
        await node.cluster.Compact(cluster_pb2.CompactRequest(), timeout=harness.REQUEST_TIMEOUT_S)
        schedule_failure(rack, 4 * CYCLE_FLUSHES)
        await rack.power_failure()


async def cut_during_catch_up(rack: Rack) -> None:
    rack.cluster.kill("n1")
    async with rack.load.running(harness.connect(rack.cluster)):
        await asyncio.gather(rack.load.progress(*KINDS, writes=20), wal_turnover(rack, "n2"))
    rack.cluster.start("n1", harness.CONVERGENCE_TIMEOUT_S)
    async with rack.writing_until_cut():
        schedule_failure(rack)
        await rack.power_failure()


async def cut_without_majority(rack: Rack) -> None:
    """Cut the power while n1 has the only copy of eventual writes."""
    async with rack.writing_until_cut():
        await rack.load.progress(*KINDS)
        rack.cluster.kill_all(["n2", "n3"])
        await rack.load.progress("eventual", writes=40)
        schedule_failure(rack)
        await rack.power_failure()


async def cut_during_split(rack: Rack, shards: int, step: str) -> None:
    steps = splitting.Steps(rack.cluster)

    def fail_at_step() -> None:
        assert steps.wait(step), f"the split has not reached the step {step}"
        schedule_failure(rack, SPLIT_FLUSHES[step])

    async with rack.writing_until_cut():
        rack.load.value_sizes_bytes = VALUE_SIZES_BYTES
        await rack.load.progress(*KINDS, writes=10)
        rack.load.value_sizes_bytes = SPLIT_VALUE_SIZES_BYTES
        await asyncio.to_thread(splitting.start_split, rack.cluster, shards)
        await asyncio.to_thread(fail_at_step)
        await rack.power_failure()


@pytest.mark.smoke
@on_each_file_system
async def test_cut_after_the_wal_was_truncated_loses_nothing(tmp_path: Path, file_system: str) -> None:
    with powered_rack(tmp_path, file_system) as rack:
        await rack.recover()
        for _ in range(ROUNDS):
            await cut_after_truncation(rack)
            await rack.recover()


@on_each_file_system
async def test_cut_during_a_start_or_a_compaction_loses_nothing(tmp_path: Path, file_system: str) -> None:
    with powered_rack(tmp_path, file_system) as rack:
        await cut_during_start(rack)
        await rack.recover()
        for cut in (cut_twice, cut_after_kill, cut_during_compaction) * ROUNDS:
            await cut(rack)
            await rack.recover()


async def test_cut_of_three_nodes_loses_nothing(tmp_path: Path) -> None:
    with powered_rack(tmp_path, *random.sample(FILE_SYSTEMS, 3)) as rack:
        await rack.recover()
        for cut in (cut_under_load, cut_during_catch_up, cut_without_majority) * ROUNDS:
            await cut(rack)
            await rack.recover()


@pytest.mark.parametrize(
    "file_systems", [*((each,) for each in FILE_SYSTEMS), FILE_SYSTEMS], ids=[*FILE_SYSTEMS, "three nodes"]
)
async def test_cut_during_a_split_loses_nothing(tmp_path: Path, file_systems: tuple[str, ...]) -> None:
    """The split also finishes by itself after the cut, and after a second one during the recovery.

    Each cluster is split only twice, because every flush of these tiny memtables syncs once for each shard.
    """
    steps = [step for _ in range(ROUNDS) for step in random.sample(list(SPLIT_FLUSHES), len(SPLIT_FLUSHES))]
    for number, pair in enumerate(batched(steps, 2, strict=True)):
        with powered_rack(tmp_path / str(number), *file_systems, shards=1) as rack:
            await rack.recover()
            for shards, step in zip((2, 4), pair, strict=True):
                await cut_during_split(rack, shards, step)
                if number // 2 % 2:
                    await cut_during_start(rack)
                rack.start()
                splitting.await_split(rack.cluster, shards)
                await rack.recover()


@smoke_on_ext4
async def test_cut_on_a_full_disk_loses_nothing(tmp_path: Path, file_system: str) -> None:
    """The node also starts while the disk is still full, and accepts writes when there is space again."""
    with powered_rack(tmp_path, file_system) as rack:
        await rack.recover()
        for number in range(ROUNDS):
            async with rack.writing_until_cut():
                await rack.load.progress(*KINDS, writes=5)
                rack.disks["n1"].fill()
                rack.load.rejected_for_space = 0
                if number % 2:  # This cut may interrupt the node's attempts to make room.
                    schedule_failure(rack, CYCLE_FLUSHES // 2)
                await harness.eventually(
                    lambda: rack.has_lost_power() or rack.load.rejected_for_space >= 10, "a full disk"
                )
            rack.cluster.start("n1", harness.CONVERGENCE_TIMEOUT_S)
            rack.disks["n1"].free()
            await rack.recover()
        async with rack.load.running(harness.connect(rack.cluster)):
            await rack.load.progress(*KINDS)


@smoke_on_ext4
async def test_node_that_does_not_sync_loses_writes(tmp_path: Path, file_system: str) -> None:
    """This is the control, which shows that a cut discards what was not synced.

    The kernel may still write the data, for example because another program calls sync. The node then has all
    writes or refuses its directory, and the test tries again.
    """
    for attempt in range(5):
        with powered_rack(tmp_path / str(attempt), file_system) as rack:
            await rack.recover()
            rack.switch_off()
            rack.switch_on(surviving_shares=[0.0])
            rack.start(["-c", NODE_WITHOUT_SYNCS])
            rack.cluster.wait_serving(harness.CONVERGENCE_TIMEOUT_S)
            async with harness.connect(rack.cluster) as client:
                for kind in KINDS:
                    await rack.load.write(client, kind)
            rack.cut()
            try:
                await rack.recover()
            except LostWrites:
                return
            except PlaygroundError as error:
                print(error, error.log_tail)
    pytest.fail("no write was lost without syncs, so the other tests of power cuts prove nothing")

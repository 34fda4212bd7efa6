"""Runs real nodes, each on its own disk, and cuts the power of all of them at once."""

from __future__ import annotations

import os
import random
import signal
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

from kvctl.playground.cluster import Playground, PlaygroundError
from tests.power.disk import Disk, require
from tests.power.load import Load
from tests.support import harness
from tests.support.cluster import create_cluster

SETTINGS = {**harness.SMALL_STORAGE, **harness.EARLY_SNAPSHOTS, "tracing.file": ""}
SURVIVING_SHARES = (0.0, 0.5, 0.9, 1.0)


class Rack:
    """A cluster with one power supply, and the load on it. It begins without power."""

    def __init__(self, directory: Path, file_systems: Sequence[str], shards: int) -> None:
        self.cluster = create_cluster(directory / "cluster", len(file_systems), shards, SETTINGS)
        self.load = Load()
        self._off = directory / "off"
        self._mount_point = directory / "mount"
        self._mount_point.mkdir()
        self.disks = {
            node.name: Disk(node.config_path.parent, file_system, self._mount_point, self._off)
            for node, file_system in zip(self.cluster.nodes, file_systems, strict=True)
        }

    def switch_on(self, surviving_shares: Sequence[float] = SURVIVING_SHARES) -> None:
        """Mount the disks. At the next cut, each keeps one of these shares of its cache."""
        self._off.unlink(missing_ok=True)
        for disk in self.disks.values():
            disk.mount(random.choice(surviving_shares))

    def start(self, program: Sequence[str] = ("-m", "kvnode")) -> None:
        """Start the stopped nodes without waiting for them. `program` tells Python what to run."""
        # A node that outlived a killed test would keep its disk mounted.
        enter = ("nsenter", "--mount=namespace", "setpriv", "--pdeathsig=KILL")
        run = (*program, "run", "--config", "{config}", "--node.data_dir", f"{self._mount_point}/data")
        Playground.create(self.cluster.directory, command=[*enter, sys.executable, *run])
        try:
            self.cluster.up(timeout_s=0)
        except PlaygroundError as error:
            if not error.in_progress:
                raise

    def switch_off(self) -> None:
        """Cut the power unless it has failed already, end the nodes, and discard the page caches."""
        with ExitStack() as stack:
            stack.callback(self.cluster.kill_all, self.cluster.names)
            for disk in self.disks.values():
                stack.callback(disk.unmount)
            self._off.touch()
            # A node that waits for its disk ends only during the unmount, but it runs no further code.
            for node in self.cluster.nodes:
                if node.pid:
                    with suppress(ProcessLookupError):
                        os.kill(node.pid, signal.SIGKILL)

    def has_lost_power(self) -> bool:
        """Return True if a disk has cut the power. Fail if a node has exited by itself."""
        died = [node.name for node in self.cluster.nodes if node.state == "died"]
        assert not died, f"{', '.join(died)} exited unexpectedly"
        return self._off.exists()

    def cut(self) -> None:
        """Cut the power, unless it has failed already, and restore it. The nodes stay stopped."""
        self.has_lost_power()
        self.switch_off()
        self.switch_on()

    @asynccontextmanager
    async def writing_until_cut(self) -> AsyncIterator[None]:
        """Run the load during the block, and call `cut` at its end."""
        async with self.load.running(harness.connect(self.cluster)):
            yield
            self.cut()

    async def power_failure(self) -> None:
        """Wait for the failure that `Disk.fail_at_flush` has scheduled."""
        await harness.eventually(self.has_lost_power, "the power failure")

    async def recover(self) -> None:
        """Start the nodes, and check that all replicas have every acknowledged write."""
        self.start()
        self.cluster.wait_serving(harness.CONVERGENCE_TIMEOUT_S)
        async with harness.connect(self.cluster, harness.CONVERGENCE_TIMEOUT_S) as client:
            await client.count(prefix="")  # This waits for the transactions that the cut left undecided.
            harness.await_agreement(self.cluster)
            self.load.check({item.key: item.value async for item in client.range(prefix="")})
        for node in self.cluster.nodes:
            # A repair from another replica would hide the damage.
            assert "row is corrupt" not in node.log_path.read_text(), f"{node.name} found a corrupt row"


@contextmanager
def powered_rack(directory: Path, *file_systems: str, shards: int = 4) -> Iterator[Rack]:
    """Provide one stopped node on each file system. A failure leaves the logs and images in `directory`."""
    for file_system in file_systems:
        require(file_system)
    rack = Rack(directory, file_systems, shards)
    try:
        rack.switch_on()
        yield rack
    except BaseException:
        harness.print_logs(rack.cluster)
        raise
    finally:
        rack.switch_off()
    for disk in rack.disks.values():
        disk.image.unlink()

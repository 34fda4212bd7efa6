"""Configures and controls kvnode on a sandbox machine as an operator would, through files and units."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

import kvclient
from tests.systemd.sandbox.machine import Machine
from tests.systemd.sandbox.network import Network

CERTIFICATES = "/etc/example"
"""The directory on the first host that holds the certificates of all three hosts."""
QUICK = """
[Service]
RestartSec=100ms
"""
"""A drop-in that shortens the restart delay. All other settings are those of the installed unit."""


class Deployment:
    """The nodes on one machine, which may be a whole cluster or a part of one."""

    def __init__(self, machine: Machine, addresses: Mapping[str, str], here: tuple[str, ...] = ()) -> None:
        """Configure the nodes named in `here`, by default all. `addresses` lists the whole cluster."""
        self.machine = machine
        self.addresses = dict(addresses)
        self.names = here or tuple(addresses)
        """The names of the nodes on this machine."""
        for name in self.names:
            self.write_configuration(name)
        machine.add_drop_in("kvnode@.service", "quick", QUICK)

    # ---- configuration ----

    def write_configuration(self, name: str, settings: Mapping[str, str] = {}, alone_at: str = "") -> None:
        """Write a node's configuration file.

        Args:
            name: The name of the node.
            settings: Additional settings, as TOML values by "section.field".
            alone_at: If set, the node is a single-node cluster at this address.
        """
        members = {name: alone_at} if alone_at else self.addresses
        all_settings = {
            "node.name": f'"{name}"',
            "node.listen": f'"{members[name]}"',
            "node.data_dir": f'"/var/lib/kvnode/{name}"',
            "cluster.id": '"lab"',
            "cluster.shards": "8",
            "cluster.replication_factor": str(len(members)),
            **{f"cluster.members.{member}": f'"{address}"' for member, address in members.items()},
            **settings,
        }
        self.machine.write(
            f"/etc/kvnode/{name}.toml",
            "".join(f"{key} = {value}\n" for key, value in all_settings.items()),
            0o640,
        )
        self.machine.run("chgrp", "kvnode", f"/etc/kvnode/{name}.toml")

    # ---- starting and stopping ----

    def start(self, *names: str) -> None:
        """Start the named nodes, by default all on this machine, and wait until they are ready."""
        self.machine.run("systemctl", "start", *self._units(names))

    def stop(self, *names: str) -> None:
        """Stop the named nodes, by default all on this machine, and wait until they have exited."""
        self.machine.run("systemctl", "stop", *self._units(names))

    def start_all(self) -> None:
        """Start all nodes on this machine, even failed ones, and wait until they lead all shards."""
        # The command fails for units that have never run, because they are not loaded.
        self.machine.run("systemctl", "reset-failed", *self._units(()), check=False)
        self.start()
        self.machine.until(
            lambda: sum(self.leads(name) for name in self.names) == 8, "a leader for each shard"
        )

    def _units(self, names: tuple[str, ...]) -> list[str]:
        return [f"kvnode@{name}" for name in names or self.names]

    # ---- unit state ----

    def property(self, name: str, key: str) -> str:
        """Return a property of a node's unit."""
        return self.machine.show(f"kvnode@{name}", key)[key]

    def pid(self, name: str) -> int:
        """Return the node's PID inside the machine, or 0 if it is not running."""
        return int(self.property(name, "MainPID"))

    def leads(self, name: str) -> int:
        """Return the number of shards that a node leads, according to its status line."""
        found = re.match(r"ACTIVE: leads (\d+) of ", self.property(name, "StatusText"))
        return int(found[1]) if found else 0

    def await_restart(self, name: str, before: int) -> None:
        """Wait until a node's restart count exceeds `before` and the node is ready."""

        def restarted() -> bool:
            found = self.machine.show(f"kvnode@{name}", "NRestarts", "ActiveState")
            return int(found["NRestarts"]) > before and found["ActiveState"] == "active"

        self.machine.until(restarted, f"the restart of {name}")

    def restarts(self, name: str) -> int:
        """Return the number of automatic restarts since the node was last started by hand."""
        return int(self.property(name, "NRestarts"))

    # ---- running code on the machine ----

    def with_client[T](
        self, work: Callable[[kvclient.AsyncClient], Awaitable[T]], timeout_s: float = 30.0
    ) -> T:
        """Run `work` with a client in the machine's network, and return its result."""

        async def connected() -> T:
            async with kvclient.connect(
                f"kv://{','.join(self.addresses.values())}?timeout={timeout_s}"
            ) as client:
                return await work(client)

        return self.machine.call(lambda: asyncio.run(connected()))

    def run_in_unit(self, name: str, *command: str) -> dict[str, object]:
        """Run `command` in a node's unit instead of kvnode, and return its parsed JSON output."""
        unit = f"kvnode@{name}.service"
        drop_in = (
            f"[Service]\nType=oneshot\nRestart=no\nWatchdogSec=0\nExecStart=\nExecStart={' '.join(command)}\n"
        )
        self.machine.add_drop_in(unit, "instead", drop_in)
        since = self.machine.journal_cursor()
        self.machine.run("systemctl", "start", unit)
        self.machine.remove_drop_in(unit, "instead")
        output = "\n".join(
            entry.message for entry in self.machine.journal(unit, since=since) if entry.is_from_process
        )
        answer: dict[str, object] = json.loads(output)
        return answer


class Hosts(NamedTuple):
    """A network and its machines, keyed by the name of the node that each one runs."""

    network: Network
    machines: dict[str, Machine]


def print_journal(machine: Machine, entries_max: int = 40) -> None:
    """Print the end of a machine's journal for the report of a failed test."""
    command = ("journalctl", "--unit=kvnode@*", f"--lines={entries_max}")
    print(machine.run(*command, check=False).stdout)

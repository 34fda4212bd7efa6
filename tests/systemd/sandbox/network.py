"""A private network of sandbox machines: a bridge in its own namespace, with a veth pair to each machine.

The host's network is not affected. The network disappears on `close` or when the process that created it
exits.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable

from tests.systemd.sandbox import namespaces
from tests.systemd.sandbox.machine import Machine

PREFIX = "10.0.0"
"""The prefix that the installed example configurations use."""
OWN_ADDRESS = f"{PREFIX}.254"
"""The bridge's address, which is the source address of code that `Network.call` runs."""
NEIGHBOURS = {"base_reachable_time_ms": 500, "delay_first_probe_time": 0, "retrans_time_ms": 100}
"""ARP settings that detect a moved address within a second. The kernel's defaults may take a minute."""


class Network:
    """The private network 10.0.0.0/24. It is a context manager."""

    def __init__(self) -> None:
        self._process = namespaces.spawn(
            ("--net",), ["sh", "-c", "echo; exec sleep infinity"], subprocess.PIPE
        )
        assert self._process.stdout is not None
        self._process.stdout.readline()  # Wait until the namespace exists.
        self._ip("link", "set", "lo", "up")
        self._ip("link", "add", "bridge", "type", "bridge", "forward_delay", "0")
        self._ip("address", "add", f"{OWN_ADDRESS}/24", "dev", "bridge")
        self._ip("link", "set", "bridge", "up")
        _shorten_arp_timeouts(self.pid, "bridge")

    def __enter__(self) -> Network:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def attach(self, machine: Machine, number: int) -> str:
        """Connect a machine to the bridge as 10.0.0.`number`, and return that address."""
        address = f"{PREFIX}.{number}"
        link = f"machine{number}"
        self._ip("link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", str(machine.pid))
        self._ip("link", "set", link, "master", "bridge", "up")
        _ip(machine.pid, "address", "add", f"{address}/24", "dev", "eth0")
        _ip(machine.pid, "link", "set", "eth0", "up")
        _shorten_arp_timeouts(machine.pid, "eth0")
        return address

    def call[T](self, work: Callable[[], T]) -> T:
        """Call `work` in the bridge's namespace, which can reach all machines, and return its result."""
        return namespaces.call_in_network(self.pid, work)

    @property
    def pid(self) -> int:
        """The PID of a process in the bridge's namespace."""
        return self._process.pid

    def add_address(self, address: str) -> None:
        """Add another source address, such as "192.0.2.254/24", to the bridge."""
        self._ip("address", "add", address, "dev", "bridge")

    def close(self) -> None:
        """Destroy the network. This method is idempotent."""
        self._process.kill()
        self._process.communicate()

    def _ip(self, *arguments: str) -> None:
        _ip(self._process.pid, *arguments)


def _ip(pid: int, *arguments: str) -> None:
    namespaces.run(["nsenter", "--target", str(pid), "--net", "ip", *arguments])


def _shorten_arp_timeouts(pid: int, device: str) -> None:
    settings = [
        f"echo {value} > /proc/sys/net/ipv4/neigh/{device}/{name}" for name, value in NEIGHBOURS.items()
    ]
    namespaces.run(["nsenter", "--target", str(pid), "--net", "sh", "-ec", "; ".join(settings)])

"""Tests a cluster of three machines on a private network, set up from the installed files alone."""

from __future__ import annotations

import asyncio
import socket

import pytest

import kvclient
from tests.systemd.deployment import CERTIFICATES, Hosts
from tests.systemd.sandbox.network import OWN_ADDRESS

URI = "kv://10.0.0.1:7401,10.0.0.2:7401,10.0.0.3:7401?timeout=30"
OUTSIDE = "192.0.2.254"
"""A public address that has a route to the hosts."""


async def _put_and_get(admin: kvclient.Credentials) -> str:
    async with kvclient.connect(URI, credentials=admin) as client:
        await client.put("greeting", "hello")
        found = await client.get("greeting")
    assert found is not None
    return found.text


def test_example_configurations_form_a_reachable_cluster(cluster: Hosts, hosts: Hosts) -> None:
    """The client runs on another host of the private network."""
    admin = kvclient.Credentials.read(hosts.machines["n1"].path(f"{CERTIFICATES}/admin"))
    assert hosts.network.call(lambda: asyncio.run(_put_and_get(admin))) == "hello"


def test_unit_drops_connections_from_public_addresses(cluster: Hosts, hosts: Hosts) -> None:
    """Only the source address differs, and the connection succeeds once the unit allows that address."""
    hosts.network.add_address(f"{OUTSIDE}/24")
    machine = hosts.machines["n1"]
    machine.run("ip", "route", "add", f"{OUTSIDE}/32", "dev", "eth0")

    def call(source: str) -> None:
        with socket.create_connection(("10.0.0.1", 7401), 0.5, (source, 0)):
            pass

    hosts.network.call(lambda: call(OWN_ADDRESS))
    with pytest.raises(TimeoutError):
        hosts.network.call(lambda: call(OUTSIDE))
    machine.run("systemctl", "set-property", "--runtime", "kvnode@n1", f"IPAddressAllow={OUTSIDE}")
    hosts.network.call(lambda: call(OUTSIDE))

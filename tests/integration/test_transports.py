"""Tests that nodes and clients interoperate when some use kvwire and others use grpcio."""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import Iterator

import pytest

from kvapi.v1 import kv_pb2
from kvcommon.transport import TRANSPORTS
from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, start_cluster

pytestmark = pytest.mark.any_transport

MIXED = {"n1": "kvwire", "n2": "grpcio", "n3": "kvwire"}
OTHER = {"kvwire": "grpcio", "grpcio": "kvwire"}


def set_transport(cluster: Playground, name: str, transport: str) -> None:
    """Set the transport that a node uses from its next start."""
    path = cluster.node(name).config_path
    path.write_text(re.sub(r'(?m)^transport = ".*"$', f'transport = "{transport}"', path.read_text()))


def transports(cluster: Playground) -> dict[str, str]:
    """Return the transport that each node reports, once all of them have answered."""

    def ask() -> dict[str, str]:
        answers = harness.statuses(cluster)
        return (
            {name: answer.transport for name, answer in answers.items()} if len(answers) == len(MIXED) else {}
        )

    return harness.until(ask, what="the status of every node")


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Playground]:
    """Run two nodes with kvwire and one with grpcio."""

    def mix(cluster: Playground) -> None:
        for name, transport in MIXED.items():
            set_transport(cluster, name, transport)

    with start_cluster(transport="kvwire", settings=STABLE_LEADERS, prepare=mix) as cluster:
        yield cluster


async def test_mixed_transport_cluster_serves_requests_at_every_node(cluster: Playground) -> None:
    """Small and 1 MiB requests are forwarded and replicated between all combinations of transports."""
    assert set(transports(cluster).values()) == set(TRANSPORTS)
    for transport, address in itertools.product(TRANSPORTS, cluster.endpoints):
        async with harness.connect_node(address, transport) as node:
            for number in range(8):
                key = f"mixed/{number}".encode()
                value = f"{transport} {address}".encode()
                value += bytes(2**20 - 64 if number == 0 else 0)
                await node.kv.Put(kv_pb2.PutRequest(key=key, value=value), timeout=30)
                assert (await node.kv.Get(kv_pb2.GetRequest(key=key), timeout=30)).value == value
            eventual = kv_pb2.PutRequest(
                key=b"mixed/e", value=b"e", consistency=kv_pb2.CONSISTENCY_EVENTUAL, acks=3
            )
            assert (await node.kv.Put(eventual, timeout=30)).acks == 3
    harness.await_agreement(cluster)


async def test_rolling_transport_change_loses_no_write(cluster: Playground) -> None:
    """The nodes restart one at a time with the other transport, under load from both kinds of client."""
    before = transports(cluster)
    async with (
        harness.connect(cluster, transport="kvwire") as first,
        harness.connect(cluster, transport="grpcio") as second,
        harness.Writers(first, "kvwire", strong=3, eventual=2) as writes,
        harness.Writers(second, "grpcio", strong=3, eventual=2) as more,
    ):
        for name in cluster.names:
            await asyncio.to_thread(cluster.stop, name)
            set_transport(cluster, name, OTHER[before[name]])
            await asyncio.to_thread(cluster.start, name)
            await asyncio.to_thread(harness.wait_caught_up, cluster, name)
            await asyncio.gather(writes.progress(10), more.progress(10))
    assert transports(cluster) == {name: OTHER[transport] for name, transport in before.items()}
    for name, each in (("kvwire", writes), ("grpcio", more)):
        async with harness.connect(cluster, transport=name) as client:
            await harness.verify(client, each.ledger, name)
    harness.await_agreement(cluster)

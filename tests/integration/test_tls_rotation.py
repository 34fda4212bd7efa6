"""Tests enabling TLS and rotating the CA under load, without restarting any node."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import grpc
import pytest

import kvclient
from kvapi.v1 import cluster_pb2_grpc, kv_pb2, kv_pb2_grpc, members_pb2, members_pb2_grpc
from kvclient import Credentials, errors
from kvcommon.auth_channel import RELOAD_INTERVAL_S
from kvcommon.transport import async_channel
from kvctl.playground.cluster import Playground
from tests.integration.forwarded_load import ForwardedIncrements
from tests.integration.peers import RelayStream, peer_header, relay_call
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, start_cluster
from tests.support.secured import SETTINGS, certify, kvctl, secured

pytestmark = pytest.mark.any_transport


async def await_line(cluster: Playground, names: list[str], text: str, cause: Callable[[], object]) -> None:
    """Call `cause`, and wait until each of the named nodes has logged `text` again."""

    def count(name: str) -> int:
        return cluster.node(name).log_path.read_text().count(text)

    before = {name: count(name) for name in names}
    cause()
    await asyncio.to_thread(
        harness.until, lambda: all(count(name) > before[name] for name in names), what=text
    )


async def reload(cluster: Playground, tls_mode: str, writers: harness.Writers) -> None:
    """Switch the nodes to `tls_mode` one at a time, and wait for successful writes after each."""
    await asyncio.to_thread(
        Playground.create, cluster.directory, settings=SETTINGS | {"security.tls_mode": tls_mode}
    )
    for node in cluster.nodes:
        await await_line(
            cluster,
            [node.name],
            f"security.tls_mode = '{tls_mode}'",
            partial(os.kill, node.pid, signal.SIGHUP),
        )
        await writers.progress(5)


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
async def test_enabling_tls_and_rotating_ca_fails_no_write(tmp_path: Path, transport: str) -> None:
    """Clients reload their credential files. A client with old credentials loses its open connection."""
    with start_cluster(directory=tmp_path, shards=4, transport="kvwire") as cluster:
        authority = certify(cluster)
        admin = Credentials.read(authority.directory / "admin")
        uri = harness.uri(cluster, transport=transport)
        async with AsyncExitStack() as stack:
            plain = await stack.enter_async_context(kvclient.connect(uri))
            async with harness.Writers(plain, "plain") as before:
                await reload(cluster, "allow", before)
                await reload(cluster, "prefer", before)
            kv = await stack.enter_async_context(kvclient.connect(uri, credentials=admin))
            old = await stack.enter_async_context(async_channel(transport, cluster.endpoints[0], (), admin))
            health = old.unary_stream("/grpc.health.v1.Health/Watch")(b"", timeout=600)
            await health.read()
            changes = await stack.enter_async_context(kv.watch(prefix="last"))
            async with harness.Writers(kv, "secure") as after:
                await reload(cluster, "require", after)
                with pytest.raises(errors.Unauthenticated, match="requires TLS"):
                    await plain.get("k")
                for step in (authority.trust, authority.sign, authority.retire):
                    await await_line(cluster, cluster.names, "certificates reloaded", step)
                    await after.progress(delay_s=RELOAD_INTERVAL_S)
                with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
                    await health.read()
                wrong_key = partial((authority.directory / "n1/tls.key").write_bytes, admin.private_key)
                await await_line(cluster, ["n1"], "tls.key is not the key", wrong_key)
            await kv.put("last", "1")
            assert (await changes.next(20)).key == b"last"
            for name, writers in (("plain", before), ("secure", after)):
                assert writers.ledger.errors == []
                await harness.verify(kv, writers.ledger, name)


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
async def test_certificate_of_removed_node_is_rejected(tmp_path: Path, transport: str) -> None:
    """The removed node can neither use keys nor change the membership, even on a stream that it had open."""
    with secured(tmp_path, {}, transport) as (cluster, authority):
        address = cluster.endpoints[0]
        joining = Credentials.read(authority.issue("node", "test", ["127.0.0.1"]))
        async with async_channel("grpcio", address, (), joining) as channel:
            stubs = harness.NodeStubs(channel, None, cluster_pb2_grpc.ClusterStub(channel))
            header = await peer_header(stubs, "n3", "n1")
        get = kv_pb2.GetRequest(key=b"k")
        async with async_channel(
            "grpcio", address, (), Credentials.read(authority.directory / "n3")
        ) as channel:
            opened = RelayStream(channel, header)
            await opened.response(get)
            await asyncio.to_thread(
                kvctl, cluster, "node", "remove", "n3", "--replication-factor", 1, "-t", 30
            )
            await asyncio.to_thread(cluster.wait_removed, "n3", 60)
            with pytest.raises(grpc.RpcError, match="not a member of the cluster"):
                await kv_pb2_grpc.KVStub(channel).Get(get, timeout=10)
            with pytest.raises(grpc.RpcError, match=r"'n3' is not a peer|n3 has lost read permissions"):
                await RelayStream(channel, header).response(get)
            assert await opened.results_before_end(relay_call(get)) == []
            later = members_pb2.JoinRequest(message={"from_node": "n3"}, map={"epoch": 1_000})
            with pytest.raises(grpc.RpcError, match="is no longer a member"):
                await members_pb2_grpc.MembersStub(channel).Join(later, timeout=10)


async def test_rotating_node_certificates_fails_no_forwarded_write(tmp_path: Path) -> None:
    """The nodes replace their connections, and with them the relay streams that have writes in flight."""
    with secured(tmp_path, STABLE_LEADERS, "kvwire") as (cluster, authority):
        async with AsyncExitStack() as stack:
            admin = Credentials.read(authority.directory / "admin")
            channel = await stack.enter_async_context(
                async_channel("grpcio", cluster.endpoints[0], (), admin)
            )
            async with ForwardedIncrements(channel, cluster.shards) as load:
                await load.progress()
                for step in (authority.trust, authority.sign):
                    await await_line(cluster, cluster.names, "certificates reloaded", step)
                    await load.progress()
            assert load.errors == []
            await load.verify()


def test_playground_adds_a_node_once_it_has_credentials(tmp_path: Path) -> None:
    """The first attempt changes nothing, and the commands in its hint work."""
    with secured(tmp_path, {}, "kvwire") as (cluster, authority):
        hint = kvctl(cluster, "cluster", "add", exit_code=8)["error"]["hint"]
        assert cluster.names == ["n1", "n2", "n3"]
        assert len(kvctl(cluster, "node", "list")["nodes"]) == 3
        script = hint.partition("run: ")[2].replace("CA_DIR", str(authority.directory))
        subprocess.run(script.replace("kvctl ", f"{sys.executable} -m kvctl "), shell=True, check=True)
        assert len(kvctl(cluster, "node", "list")["nodes"]) == 4

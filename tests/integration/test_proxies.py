"""Tests the SDK behind the proxies of docs/proxies.md, and on a slow link."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import kvclient
from kvctl.playground.cluster import Playground
from kvctl.playground.daemons import free_base_port
from kvctl.remote.faults import FaultClient, drop_all
from tests.support import harness, proxies
from tests.support.cluster import start_cluster


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Playground]:
    """Run three nodes with the default timeouts, and with ports for HAProxy's health checks."""
    with start_cluster(
        settings={"faults.enabled": True},
        shards=2,
        prepare=lambda cluster: proxies.serve_probes(cluster, free_base_port(3)),
    ) as cluster:
        yield cluster


@pytest.fixture
def private(cluster: Playground, monkeypatch: pytest.MonkeyPatch) -> Playground:
    """Provide the cluster, whose nodes the SDK cannot reach directly."""
    proxies.hide_members(cluster, monkeypatch)
    return cluster


def connect(address: str, *, fail_fast: bool = False) -> kvclient.AsyncClient:
    return kvclient.connect(harness.uri_of(address), fail_fast=fail_fast)


async def test_requests_renewals_and_watches_leave_a_partitioned_node(
    private: Playground, tmp_path: Path
) -> None:
    """Each client has three connections. With three clients, one of each kind ends at n1."""
    async with AsyncExitStack() as stack:
        address = stack.enter_context(proxies.haproxy(private, tmp_path))
        clients = [await stack.enter_async_context(connect(address)) for _ in range(3)]
        assert "n1" in [(await kv.put("first", "v", consistency="eventual")).served.node for kv in clients]
        mirrors = [await stack.enter_async_context(kv.mirror(prefix="flag")) for kv in clients]
        ttl_s = 15
        leases = [await stack.enter_async_context(kv.lease(ttl=ttl_s)) for kv in clients]
        await asyncio.sleep(ttl_s / 2)  # The first renewal opens the connection for renewals.
        with FaultClient() as faults:
            faults.inject(private.node("n1").address, drop_all(), for_s=600)
            outlasted = asyncio.create_task(asyncio.sleep(ttl_s + 1))
            for kv in clients:
                await kv.put("flag", "set")
            await harness.eventually(lambda: all(b"flag" in mirror for mirror in mirrors), "the event")
            await outlasted
            assert not any(lease.lost.is_set() for lease in leases)
            faults.heal(private.node("n1").address)


async def test_fail_fast_does_not_take_one_stopped_node_for_all(private: Playground, tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        address = stack.enter_context(proxies.haproxy(private, tmp_path))
        clients = [await stack.enter_async_context(connect(address, fail_fast=True)) for _ in range(6)]
        for kv in clients:
            await kv.get("k")
        await asyncio.to_thread(private.kill, "n1")
        for _ in range(10):
            await asyncio.gather(*(kv.get("k") for kv in clients))


async def test_nginx_passes_large_values_and_watches_and_skips_a_stopped_node(
    private: Playground, tmp_path: Path
) -> None:
    value = os.urandom(1_400_000)
    with proxies.nginx(private, tmp_path) as address:
        async with connect(address) as kv, kv.mirror(prefix="large") as mirror:
            await asyncio.to_thread(private.kill, "n1")
            await kv.put("large", value)
            await harness.eventually(lambda: b"large" in mirror, "the event")
            for _ in range(6):
                assert (await kv.get("large")).value == value


@pytest.mark.parametrize("limit", ["1m", "100k"])
async def test_batches_fit_the_limit_of_nginx(private: Playground, tmp_path: Path, limit: str) -> None:
    """The default limit is 1m."""
    with proxies.nginx(private, tmp_path, limit) as address:
        async with connect(address) as kv:
            assert await kv.put_many({f"row/{number}": bytes(10_000) for number in range(300)}) == 300


async def test_value_that_nginx_rejects_is_a_definite_error(private: Playground, tmp_path: Path) -> None:
    with proxies.nginx(private, tmp_path, "1m") as address:
        async with connect(address) as kv:
            with pytest.raises(kvclient.InvalidArgument, match="client_max_body_size") as raised:
                await kv.put("rejected", bytes(1_200_000))
            assert raised.value.definite
            assert await kv.get("rejected") is None


async def test_keepalive_does_not_abort_a_transfer_that_makes_progress(private: Playground) -> None:
    """Each direction takes four seconds, and the keepalive gives up after two seconds of silence."""
    value = os.urandom(1_000_000)
    async with proxies.slow_link(private.endpoints[0], 250_000) as address, connect(address) as kv:
        await kv.put("slow", value)
        assert (await kv.get("slow")).value == value

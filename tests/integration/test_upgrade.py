"""Tests a rolling upgrade of a running cluster to the simulated release in `tests.support.next_release`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager

import grpc
import pytest

from kvapi.v1 import cluster_pb2
from kvctl.playground.cluster import Playground, PlaygroundError
from kvnode.cluster_version import MAX_SUPPORTED
from tests.integration.test_members import kvctl
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, start_cluster
from tests.support.next_release import COMMAND, VARIABLE


@contextmanager
def next_release() -> Iterator[None]:
    """Make the nodes that start within the block run the next release."""
    os.environ[VARIABLE] = "1"
    try:
        yield
    finally:
        del os.environ[VARIABLE]


async def _finish(cluster: Playground) -> str:
    """Ask the cluster to finish the upgrade, and return its decision.

    The leader waits one second for each member and decides nothing if one is slower, so the request is
    repeated in that case.
    """
    request = cluster_pb2.ChangeMembersRequest(finish_upgrade=cluster_pb2.FinishUpgrade())
    async with harness.connect_node(cluster.endpoints[0]) as node:

        async def decision() -> str:
            try:
                return str(
                    (await node.cluster.ChangeMembers(request, timeout=harness.REQUEST_TIMEOUT_S)).decided
                )
            except grpc.RpcError as error:
                if "does not answer" in (refusal := str(harness.error_info(error)[0].message)):
                    raise
                return refusal

        return await harness.until_async(decision, what="a decision about the upgrade")


async def _restart(cluster: Playground, name: str) -> None:
    await asyncio.to_thread(cluster.stop, name)
    await asyncio.to_thread(cluster.start, name)
    await asyncio.to_thread(cluster.wait_serving)


async def test_rolling_upgrade_can_be_rolled_back_until_finished() -> None:
    """The nodes are upgraded one at a time under load, with a partial rollback, and no write fails.

    The upgrade cannot be finished until all nodes run the new release. Afterwards, the old release rejects
    the data directory with a clear message.
    """
    with start_cluster(settings=STABLE_LEADERS, command=COMMAND) as cluster:
        await _roll(cluster)


async def _roll(cluster: Playground) -> None:
    async with harness.connect(cluster) as client:
        written = 0
        stop = asyncio.Event()

        async def write() -> None:
            nonlocal written
            while not stop.is_set():
                await client.put(f"upgrade/{written % 50}", str(written))
                written += 1
                await asyncio.sleep(0.005)

        writer = asyncio.create_task(write())
        assert "there is no upgrade to finish" in await asyncio.to_thread(
            kvctl, cluster, "node", "finish-upgrade"
        )
        with next_release():
            await _restart(cluster, "n1")
            await _restart(cluster, "n3")
        # This makes n3 the leader of shard 0, so n3 decides.
        await asyncio.to_thread(harness.restore_preferred_leaders, cluster)
        assert "n2 does not run the new release yet" in await _finish(cluster)
        # After the rejection, the previous release still accepts the data directories.
        for name in ("n2", "n1"):
            await _restart(cluster, name)
        with next_release():
            for name in ("n1", "n2"):
                await _restart(cluster, name)
            assert f"version is now {MAX_SUPPORTED + 1}" in await _finish(cluster)
            for name in cluster.names:
                await _restart(cluster, name)
        await harness.eventually(lambda: written > 100 or writer.done(), "the hundredth write")
        stop.set()
        await writer
        harness.await_agreement(cluster)
    await asyncio.to_thread(cluster.stop, "n3")
    with pytest.raises(PlaygroundError) as refused:
        await asyncio.to_thread(cluster.start, "n3")
    assert f"has data format {MAX_SUPPORTED + 1}, from a newer release" in refused.value.log_tail
    with next_release():
        await asyncio.to_thread(cluster.start, "n3")

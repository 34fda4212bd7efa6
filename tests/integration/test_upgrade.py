"""From one release to the next on a running cluster, with the release of `tests.support.next_release`."""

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
    """Nodes that are started within it are of the next release."""
    os.environ[VARIABLE] = "1"
    try:
        yield
    finally:
        del os.environ[VARIABLE]


async def _finish(cluster: Playground) -> str:
    """Ask the cluster to finish the upgrade, and return its decision.

    The leader waits one second for each member and decides nothing if one is slower, so the request is then repeated.
    """
    wish = cluster_pb2.ChangeMembersRequest(finish_upgrade=cluster_pb2.FinishUpgrade())
    async with harness.connect_node(cluster.endpoints[0]) as node:

        async def decision() -> str:
            try:
                return str(
                    (await node.cluster.ChangeMembers(wish, timeout=harness.REQUEST_TIMEOUT_S)).decided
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


async def test_upgrade_rolls_forth_and_back_until_it_is_finished_and_then_never_back() -> None:
    """Node by node under load, with a step back from the middle; no write fails. Before all nodes have the next release it
    cannot be finished. Afterwards the nodes restart with the new version, and the old release refuses the data directory in the right
    words."""
    with start_cluster(settings=STABLE_LEADERS, command=COMMAND) as cluster:
        await _roll(cluster)


async def _roll(cluster: Playground) -> None:
    async with harness.connect(cluster) as client:
        written, stop = 0, asyncio.Event()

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
        await asyncio.to_thread(
            harness.restore_preferred_leaders, cluster
        )  # n3 leads shard 0, so it decides.
        assert "n2 does not run the new release yet" in await _finish(cluster)
        for name in (
            "n2",
            "n1",
        ):  # After the refusal, the previous release still accepts their data directories.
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

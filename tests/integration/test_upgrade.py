"""Tests clusters whose nodes run different builds: upgrades, rollbacks, and builds that must not mix."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Sequence
from pathlib import Path

import grpc
import pytest

import kvclient
from kvapi.v1 import cluster_pb2
from kvcommon.hashing import shard_of
from kvctl.cli.errors import CliError
from kvctl.playground.cluster import Playground, PlaygroundError
from kvnode.cluster_version import MAX_SUPPORTED, MIN_SUPPORTED
from tests.frozen.write_data import ALL_KEYS, etcd
from tests.integration.test_members import kvctl
from tests.support import builds, client_across_split, harness, splitting
from tests.support.cluster import STABLE_LEADERS, create_cluster, start_cluster

pytestmark = pytest.mark.any_transport

SETTINGS = {
    **{name: value for name, value in STABLE_LEADERS.items() if not name.startswith("health.")},
    **harness.SMALL_STORAGE,
    **harness.EARLY_SNAPSHOTS,
}
"""The previous build has no section `health`."""
ACCOUNTS = [f"account/{number}" for number in range(6)]


class Load:
    """A client that repeats each kind of write, and fails as soon as one of them fails."""

    def __init__(self, client: kvclient.AsyncClient) -> None:
        self._client = client
        self.rounds = 0
        self.is_killing = False
        self._is_stopping = False
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        kv = self._client
        while not self._is_stopping:
            await kv.put(f"strong/{self.rounds:06}", bytes(4096))
            await self._put_eventually(f"eventual/{self.rounds:06}")
            await kv.put(f"expiring/{self.rounds}", "", ttl=0.2)
            await kv.put(f"etcd/{{default}}{self.rounds:06}", "")
            await kv.delete_prefix("expiring/1")
            async with kv.lock("upgrade"):
                await kv.run_in_transaction(self._increment_all)
            self.rounds += 1

    async def _put_eventually(self, key: str) -> None:
        try:
            await self._client.put(key, "", consistency="eventual")
        except kvclient.OutcomeUnknown:
            # The SDK cannot repeat an eventual write whose node is killed, because it has no request id.
            if not self.is_killing:
                raise
            await self._client.put(key, "", consistency="eventual")

    async def _increment_all(self, transaction: kvclient.AsyncOptimisticTransaction) -> None:
        for key in ACCOUNTS:
            item = await transaction.get(key)
            transaction.put(key, str(int(item.text if item else 0) + 1))

    async def progress(self) -> None:
        """Wait for ten more rounds."""
        wanted = self.rounds + 10
        await harness.eventually(lambda: self.rounds >= wanted or self._task.done(), "ten rounds of writes")
        if self._task.done():
            await self._task

    async def stop_and_check(self, cluster: Playground) -> None:
        """Check that the replicas are equal, and that each acknowledged write has taken effect once."""
        self._is_stopping = True
        await self._task
        await asyncio.to_thread(harness.await_agreement, cluster)
        for prefix in ("strong/", "eventual/"):
            assert len([item async for item in self._client.range(prefix=prefix)]) == self.rounds
        balances = [item.text async for item in self._client.range(prefix="account/")]
        assert balances == [str(self.rounds)] * len(ACCOUNTS)
        assert etcd(cluster, "kv/range", **ALL_KEYS, count_only=True)["count"] == str(self.rounds)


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


def _start(cluster: Playground, name: str, build: Sequence[str]) -> None:
    Playground.create(cluster.directory, command=build)
    cluster.start(name)


async def _outrun_stopped_node(kv: kvclient.AsyncClient) -> None:
    """Fill four memtables with writes to one shard, so that a stopped node needs a snapshot of that shard."""
    size_bytes = SETTINGS["storage.memtable_size_bytes"] // 16
    for number in range(64):
        await kv.put(f"{{padding}}/{number}", bytes(size_bytes))


def _snapshots_installed(cluster: Playground, name: str) -> int:
    return cluster.node(name).log_path.read_text().count("snapshot installed")


async def test_rolling_upgrade_can_be_rolled_back_until_finished(tmp_path: Path) -> None:
    """An earlier commit is upgraded to this build under load, with a rollback, and no write fails or is lost.

    The upgrade cannot be finished until all nodes run the new build. Afterwards, the old one rejects the data
    directory with a clear message. The shards can be split only after the upgrade is finished.
    """
    old = builds.build_of(builds.PREVIOUS, tmp_path / "previous")
    new = builds.THIS_BUILD
    with start_cluster(settings=SETTINGS, shards=4, command=old, etcd=True) as cluster:
        async with harness.connect(cluster) as client:
            load = Load(client)

            async def switch(
                name: str, build: Sequence[str], *, kill: bool = False, needs_snapshot: bool = False
            ) -> None:
                load.is_killing = kill
                await asyncio.to_thread(cluster.kill if kill else cluster.stop, name)
                snapshots = _snapshots_installed(cluster, name)
                if needs_snapshot:
                    await _outrun_stopped_node(client)
                await load.progress()
                load.is_killing = False
                await asyncio.to_thread(_start, cluster, name, build)
                await asyncio.to_thread(cluster.wait_serving)
                await asyncio.to_thread(harness.restore_preferred_leaders, cluster)
                await load.progress()
                if needs_snapshot:
                    await harness.eventually(
                        lambda: _snapshots_installed(cluster, name) > snapshots, f"a snapshot on {name}"
                    )

            finished = await asyncio.to_thread(kvctl, cluster, "node", "finish-upgrade")
            assert "there is no upgrade to finish" in finished
            # After a kill, the other build must replay entries from the WAL.
            await switch("n1", new, kill=True)
            await switch("n3", new, needs_snapshot=True)
            # n3 leads shard 0, so the new build decides.
            assert "n2 does not run the new release yet" in await _finish(cluster)
            await switch("n1", old, kill=True)
            await switch("n3", old, needs_snapshot=True)
            for name in cluster.names:
                await switch(name, new)
            with pytest.raises(CliError, match=f"has version {MIN_SUPPORTED}: .* node finish-upgrade"):
                await asyncio.to_thread(splitting.start_split, cluster, 8)
            assert f"version is now {MAX_SUPPORTED}" in await _finish(cluster)
            await asyncio.to_thread(splitting.split, cluster, 8)
            await load.progress()
            await switch("n2", new, kill=True)
            await load.stop_and_check(cluster)
        cluster.stop("n3")
        with pytest.raises(PlaygroundError) as refused:
            _start(cluster, "n3", old)
        assert f"has data format {MAX_SUPPORTED}, from a newer release" in refused.value.log_tail
        _start(cluster, "n3", new)


def test_previous_sdk_works_or_fails_clearly_across_a_split(tmp_path: Path) -> None:
    script = f"import runpy; runpy.run_path({client_across_split.__file__!r}, run_name='__main__')"
    python = builds.python_of(builds.PREVIOUS, tmp_path / "previous", script)
    with (
        start_cluster(shards=1, settings=STABLE_LEADERS) as cluster,
        subprocess.Popen(
            [*python, harness.uri(cluster)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as client,
    ):
        try:
            assert client.stdout
            assert client.stdout.readline().startswith(str(tmp_path))
            splitting.split(cluster, 4)
            client.communicate("\n", timeout=2 * harness.CONVERGENCE_TIMEOUT_S)
        finally:
            client.kill()
        assert client.returncode == 0


def test_build_with_a_changed_rule_cannot_open_a_data_directory() -> None:
    with start_cluster(nodes=1) as cluster:
        cluster.stop("n1")
        with pytest.raises(PlaygroundError) as refused:
            _start(cluster, "n1", builds.CHANGED_RULE)
        assert "this build applies its entries by other rules" in refused.value.log_tail


def test_cluster_of_one_shard_keeps_its_data_and_ignores_the_setting_after_an_upgrade() -> None:
    """The next release starts with another `cluster.shards`, as if its default had changed."""
    with start_cluster(1, shards=1) as cluster:
        with harness.connect_sync(cluster) as kv:
            written = kv.put("key", "value")
        cluster.kill("n1")
        _start(cluster, "n1", [*builds.NEXT_RELEASE, "--cluster.shards", "8"])
        harness.await_log(cluster, "n1", "cluster.shards is ignored")
        assert f"version is now {MAX_SUPPORTED + 1}" in kvctl(cluster, "node", "finish-upgrade")
        with harness.connect_sync(cluster) as kv:
            assert kv.put("key", "other", if_revision=written.revision).served.shard == 0
        assert len(harness.statuses(cluster)["n1"].shards) == 1


def test_member_with_a_changed_rule_gets_no_entry() -> None:
    """The node has lost its FORMAT file, so only its peers can notice that its build differs."""
    with start_cluster(settings=STABLE_LEADERS) as cluster, harness.connect_sync(cluster) as kv:
        cluster.stop("n3")
        written = kv.put("key", "value")
        (cluster.node("n3").data_path / "FORMAT").unlink()
        _start(cluster, "n3", builds.CHANGED_RULE)
        for name in cluster.names:
            harness.await_log(cluster, name, "run different builds")
        kv.put("key", "another value")
        shard = harness.statuses(cluster)["n3"].shards[shard_of(b"key", cluster.shards)]
        assert shard.last_index < written.revision


@pytest.mark.parametrize("odd_node", ["n1", "n2"], ids=["first node", "other node"])
def test_release_0_1_cannot_bootstrap_with_this_build(odd_node: str, tmp_path: Path) -> None:
    old = builds.build_of(builds.RELEASE_0_1, tmp_path / "release")
    # Without any storage setting, the playground would add one that release 0.1 does not know.
    cluster = create_cluster(tmp_path / "cluster", 2, 2, harness.SMALL_STORAGE)
    try:
        for name in cluster.names:
            with pytest.raises(PlaygroundError, match="is running but not ready"):
                _start(cluster, name, old if name == odd_node else builds.THIS_BUILD)
        refusal = f"there is no rolling upgrade from the release that {odd_node} runs"
        for name in cluster.names:
            harness.await_log(cluster, name, refusal)
        assert "bootstrapping the cluster" not in cluster.node("n1").log_path.read_text()
    finally:
        cluster.down()

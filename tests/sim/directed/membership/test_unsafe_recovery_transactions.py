"""Tests `kvnode force-new-cluster` on a survivor whose logs end at different steps of one transaction."""

from __future__ import annotations

import asyncio
import itertools

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvcommon.hashing import shard_of
from kvnode.backup.salvage import Salvage, SurvivingDataDir
from kvnode.codec.messages import Command
from kvnode.membership import replayed_log
from kvnode.membership.unsafe_recovery import force_new_cluster, read_survivor
from kvnode.storage.records import EntryRecord
from kvnode.storage.wal import Wal
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.machine import EPOCH_MS
from tests.sim.trace_hash import checker_disabled
from tests.sim.workloads.backups import contents
from tests.sim.workloads.txn import spread

KEYS = sorted(spread(b"k", 3, 3), key=lambda key: shard_of(key, 3))
STEPS = ("unknown", "voted", "committed")
"""The stages of a shard's log. Each step adds one entry."""


def cut_logs(cluster: SimulatedCluster, anchor_step: str, other_steps: tuple[str, str]) -> dict[int, str]:
    """Shorten the logs of n3, which is down, to the given steps. Return the step of each shard."""
    machine = cluster.nodes["n3"]
    wal = Wal(machine.disk, cluster.config.storage.segment_size_bytes)
    recovered = read_survivor(wal, machine.store, "data").recovered
    others = list(other_steps)
    steps = {}
    for shard in range(len(KEYS)):
        entries = recovered.shard(shard).entries
        votes = [Command.decode(entry.data).prepare for entry in entries]
        position, vote = next((position, vote) for position, vote in enumerate(votes) if vote)
        steps[shard] = anchor_step if shard == vote.anchor else others.pop()
        # A repeated record replaces all entries after it.
        last = entries[position - 1 + STEPS.index(steps[shard])]
        wal.write([EntryRecord(shard, last.index, last.term, last.kind, last.data)])
    wal.close()
    return steps


@pytest.mark.parametrize("anchor", STEPS)
@pytest.mark.parametrize("others", list(itertools.combinations_with_replacement(STEPS, 2)), ids="-".join)
def test_forced_cluster_ends_the_transaction_and_reports_it_as_a_salvage_does(
    anchor: str, others: tuple[str, str]
) -> None:
    """Every shard with a vote applies a known commit, and no lock or resent decision remains."""

    @on_simulated_cluster(shards=3)
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        request = kv_pb2.TxnRequest(
            then=[{"put": {"key": key, "value": b"v"}} for key in KEYS],
            request={
                "session": bytes(range(16)),
                "sequence": 1,
                "started": cluster.node("n1").core.clock.now(),
            },
        )
        await cluster.stub("n1").Txn(request, timeout=5)
        await asyncio.sleep(0.5)
        for machine in cluster.nodes.values():
            machine.kill()
        steps = cut_logs(cluster, anchor, others)
        is_committed = "committed" in steps.values() or "unknown" not in steps.values()
        expected = [KEYS[shard] for shard, step in steps.items() if is_committed and step != "unknown"]
        machine = cluster.nodes["n3"]
        wal = Wal(machine.disk, cluster.config.storage.segment_size_bytes)
        survivor = read_survivor(wal, machine.store, "data")
        found = survivor.recovered
        salvage = Salvage([SurvivingDataDir(found.identity, found.cluster_map, found, machine.store, {})])
        assert list(contents(salvage.chunks())) == expected
        force_new_cluster(survivor, wal, machine.store, 8, EPOCH_MS + int(cluster.loop.now * 1000), False)
        wal.close()
        machine.start()
        tables = [replica.machine.transactions for replica in cluster.node("n3").replicas.values()]
        assert not any(table.prepared or table.unresolved_commits for table in tables)
        await asyncio.sleep(3)
        with pytest.raises(grpc.RpcError, match="cannot tell"):
            await cluster.stub("n3").Txn(request, timeout=5)
        async with await cluster.client("after") as after:
            assert [key for key in KEYS if await after.get(key)] == expected
        assert "\n".join(survivor.transaction_losses) in "\n".join(salvage.header.losses)
        assert ("missing in shard" in survivor.transaction_losses[0]) == (0 < len(expected) < len(KEYS))

    with checker_disabled():  # The recovery loses committed entries on purpose.
        test()


@pytest.mark.parametrize("clock_ahead_ms", [0, 3_600_000])
def test_forced_cluster_rejects_a_request_that_began_after_the_survivor_stopped(clock_ahead_ms: int) -> None:
    """The lost nodes have executed it. New requests succeed even if the command's clock was ahead."""

    @on_simulated_cluster()
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        machine = cluster.nodes["n3"]
        machine.kill()
        await asyncio.sleep(6)
        name = kv_pb2.RequestId(session=bytes(16), sequence=1, started=cluster.node("n1").core.clock.now())
        request = kv_pb2.IncrementRequest(key=b"n", request=name)
        await cluster.stub("n1").Increment(request, timeout=5)
        cluster.nodes["n1"].kill()
        cluster.nodes["n2"].kill()
        await asyncio.sleep(1)
        wal = Wal(machine.disk, cluster.config.storage.segment_size_bytes)
        now_ms = EPOCH_MS + int(cluster.loop.now * 1000) + clock_ahead_ms
        force_new_cluster(read_survivor(wal, machine.store, "data"), wal, machine.store, 8, now_ms, False)
        wal.close()
        machine.start()
        async with await cluster.client("after") as after:
            for _ in range(3):
                await after.put("new", "v")
        with pytest.raises(grpc.RpcError, match="cannot tell"):
            await cluster.stub("n3").Increment(request, timeout=5)

    with checker_disabled():  # The recovery loses committed entries on purpose.
        test()


def test_report_lists_all_transactions_that_fit_into_a_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = ["x" * (replayed_log.LISTED_SIZE_BYTES_MAX // 1000)] * 1002
    monkeypatch.setattr(replayed_log, "_partial_transactions", lambda shards: lines)
    assert replayed_log.transaction_losses({})[1000] == "2 more transactions are partially applied."

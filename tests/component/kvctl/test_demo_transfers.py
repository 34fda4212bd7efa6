"""Tests of the demo's bank transfers on a fake cluster, including their detection of atomicity violations."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace

import grpc
import pytest

import kvclient
from kvcommon.hashing import shard_of
from kvctl.demo.transfers import SUCCESS, TELLERS, TOTAL, Transfer, Transfers
from tests.support.fake_cluster import OUTCOME_UNKNOWN, FakeCluster, Fault, Refusal
from tests.support.fake_network import run_on_fake_network


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the pauses between transfers, and give them the clock of the event loop."""
    monkeypatch.setattr(
        "kvctl.demo.transfers.time", SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time())
    )
    monkeypatch.setattr("kvctl.demo.transfers.TELLER_PAUSE_S", 0.001)
    monkeypatch.setattr("kvctl.demo.transfers.AUDITOR_PAUSE_S", 0.001)
    monkeypatch.setattr("kvctl.demo.transfers.RETRY_PAUSE_S", 0.001)


def run_transfers(
    disturb: Callable[[FakeCluster, Transfers], Awaitable[None]], timeout_s: float = 5.0
) -> tuple[Transfers, bool]:
    """Run three bursts of transfers, and call `disturb` between them.

    Return the `Transfers` object, and whether the final balances are correct.
    """

    async def scenario() -> tuple[Transfers, bool]:
        async with (
            FakeCluster() as cluster,
            kvclient.connect(f"kv://{cluster.endpoints}?timeout={timeout_s}") as client,
        ):
            transfers = Transfers(client)
            await transfers.open(len(cluster.shards))
            running = asyncio.create_task(transfers.run())
            for _ in range(2):
                await transfers.burst()
                await disturb(cluster, transfers)
            await transfers.burst()
            transfers.stop()
            await running
            for node in cluster.nodes.values():
                node.faults.clear()
            return transfers, await transfers.balanced()

    return run_on_fake_network(scenario())


def outcomes(transfers: Transfers) -> set[str]:
    """Return the distinct outcomes of the completed transfers."""
    return {transfer.outcome for transfer in transfers.completed}


async def no_fault(cluster: FakeCluster, transfers: Transfers) -> None:
    """Inject no fault."""


def test_cross_shard_transfers_preserve_the_total() -> None:
    """The accounts of each pair are on different shards, and every audit sees the initial total."""
    transfers, balanced = run_transfers(no_fault)
    assert len(transfers.pairs) == len({pair.keys for pair in transfers.pairs}) == TELLERS
    assert all(
        shard_of(first.encode(), 4) != shard_of(second.encode(), 4)
        for first, second in (p.keys for p in transfers.pairs)
    )
    assert transfers.audits
    assert (transfers.wrong_sums, outcomes(transfers), balanced) == ([], {SUCCESS}, True)


def test_burst_waits_again_if_its_transfers_have_already_completed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Transfers must be in flight when `burst` returns, even if the first ones completed during its wait."""

    async def scenario() -> None:
        async with FakeCluster() as cluster, kvclient.connect(cluster.uri) as client:
            transfers = Transfers(client)
            await transfers.open(len(cluster.shards))
            # These are far slower than the real transfers, so a third of their duration is too long a wait.
            transfers.completed += [Transfer(0.0, 2.0, SUCCESS)] * TELLERS
            running = asyncio.create_task(transfers.run())
            await transfers.burst()
            called = len(transfers.completed)
            transfers.stop()
            await running
            assert called >= 2 * TELLERS, "the first burst should have completed"
            assert len(transfers.completed) > called, "the last burst should have been in flight"

    monkeypatch.setattr("kvctl.demo.transfers.TELLER_PAUSE_S", 0.2)
    run_on_fake_network(scenario())


def test_transfer_with_a_lost_response_succeeds_exactly_once() -> None:
    """The client retries with the same request id, so the comparisons do not fail on the first attempt's
    writes.
    """

    async def lose_responses(cluster: FakeCluster, transfers: Transfers) -> None:
        for node in cluster.nodes.values():
            node.faults.append(Fault(lose_response=True))

    transfers, balanced = run_transfers(lose_responses)
    assert (transfers.wrong_sums, outcomes(transfers), balanced) == ([], {SUCCESS}, True)


def test_transfer_rejected_by_a_conflict_is_counted_and_retried() -> None:

    async def conflict(cluster: FakeCluster, transfers: Transfers) -> None:
        while not transfers.rejections["CONFLICT"]:
            for node in cluster.nodes.values():
                node.faults.append(Fault(before=Refusal(grpc.StatusCode.ABORTED, "CONFLICT")))
            await asyncio.sleep(0.001)
        for node in cluster.nodes.values():
            node.faults.clear()

    transfers, balanced = run_transfers(conflict)
    assert transfers.rejections["CONFLICT"]
    assert (transfers.wrong_sums, outcomes(transfers), balanced) == ([], {SUCCESS}, True)


def test_half_applied_transfer_is_detected() -> None:
    """The auditor sees a wrong total, and the next transfer's comparison fails on the unexpected write."""

    async def overwrite_one_account(cluster: FakeCluster, transfers: Transfers) -> None:
        key = transfers.pairs[0].keys[0].encode()
        cluster.shards[shard_of(key, 4)].append(key, b"1", strong=True)
        while not transfers.wrong_sums:
            await asyncio.sleep(0.001)

    transfers, balanced = run_transfers(overwrite_one_account)
    assert TOTAL not in transfers.wrong_sums
    assert "COMPARE_FAILED" in outcomes(transfers)
    assert not balanced


def test_transfer_with_unknown_outcome_is_recorded() -> None:

    async def fail_with_unknown_outcome(cluster: FakeCluster, transfers: Transfers) -> None:
        for node in cluster.nodes.values():
            node.faults.extend([Fault(before=OUTCOME_UNKNOWN)] * 50)

    transfers, _ = run_transfers(fail_with_unknown_outcome, timeout_s=0.3)
    assert "OUTCOME_UNKNOWN" in outcomes(transfers)

"""Tests of the demo's load, ledger, latency statistics and narrator, which need no daemons."""

from __future__ import annotations

import asyncio
import io
from types import SimpleNamespace

import pytest
from rich.console import Console

import kvclient
from kvctl.demo.load import EVENTUAL_PUT, STRONG_GET, STRONG_PUT, Latencies, Load, longest_gap_s
from kvctl.demo.narrator import Narrator, format_ms, format_seconds
from tests.support.fake_cluster import FakeCluster, Refusal
from tests.support.fake_network import run_on_fake_network


@pytest.fixture(autouse=True)
def virtual_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the load the clock of the event loop."""
    monkeypatch.setattr(
        "kvctl.demo.load.time", SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time())
    )


async def run_load(cluster: FakeCluster, operations: int = 60, timeout_s: float = 5.0) -> Load:
    """Run the load for the time that it needs to issue `operations` operations."""
    async with kvclient.connect(f"kv://{cluster.endpoints}?timeout={timeout_s}") as client:
        load = Load(client, rate=2000.0)
        asyncio.get_running_loop().call_later(operations / load.rate, load.stop)
        await load.run()
    return load


def test_load_records_every_operation_and_acknowledged_write() -> None:
    """The latencies count every issued operation, and the ledger matches what the cluster stores."""

    async def scenario() -> None:
        async with FakeCluster() as cluster:
            load = await run_load(cluster)
            assert sum(row.operations for row in load.latencies.rows()) == load.issued
            assert not load.ledger.failures
            assert not load.ledger.stale_strong_reads
            stored = {
                key: record.value for shard in cluster.shards for key, record in shard.tables[-1].items()
            }
            assert stored == load.ledger.strong | load.ledger.eventual
            busy = {ack.shard for ack in load.ledger.acks if ack.busy}
            assert len(busy) == 1
            assert len(load.ledger.acks) == len(load.ledger.strong)

    run_on_fake_network(scenario())


def test_operation_belongs_to_the_phase_in_which_it_was_issued() -> None:
    async def scenario() -> None:
        async with FakeCluster() as cluster, kvclient.connect(f"kv://{cluster.endpoints}") as client:
            load = Load(client, rate=2000.0)
            first = load.begin_phase()
            running = asyncio.ensure_future(load.run())
            while not load.issued:
                await asyncio.sleep(0)
            issued_in_first = load.issued
            assert not first.rows()
            second = load.begin_phase()
            await load.wait_for_issued()
            assert sum(row.operations for row in first.rows()) == issued_in_first
            load.stop()
            await running
            assert sum(row.operations for row in second.rows()) == load.issued - issued_in_first

    run_on_fake_network(scenario())


def test_load_detects_a_strong_read_that_misses_an_acknowledged_write() -> None:

    async def scenario() -> None:
        async with FakeCluster() as cluster, kvclient.connect(cluster.uri) as client:
            load = Load(client, rate=1000.0)
            await load._put(STRONG_PUT, 1)
            await load._get(STRONG_GET)
            assert load.ledger.stale_strong_reads == []
            for shard in cluster.shards:
                shard.tables.append({})
            await load._get(STRONG_GET)
            assert load.ledger.stale_strong_reads == [b"load/strong/0000001"]

    run_on_fake_network(scenario())


def test_load_tracks_puts_with_unknown_outcome_separately() -> None:
    """A put with an unknown outcome counts as neither acknowledged nor lost."""

    async def scenario() -> None:
        import grpc

        async with FakeCluster(nodes=1) as cluster:
            refusal = Refusal(grpc.StatusCode.UNAVAILABLE, "OUTCOME_UNKNOWN")
            cluster.nodes["n1"].refusals.extend([(lambda kind, key: kind == "put", refusal)] * 1_000)
            load = await run_load(cluster, timeout_s=0.6)
            failed = {(row.operation, row.consistency): row.failed for row in load.latencies.rows()}
            assert load.ledger.failures["OUTCOME_UNKNOWN"] == sum(failed.values())
            assert len(load.ledger.unknown) == failed[STRONG_PUT] > 0
            assert not load.ledger.strong

    run_on_fake_network(scenario())


def test_latencies_report_counts_and_percentiles_in_milliseconds() -> None:
    latencies = Latencies()
    for milliseconds in range(1, 101):
        latencies.record(EVENTUAL_PUT, milliseconds / 1e3, ok=milliseconds != 7)
    (row,) = latencies.rows()
    assert (row.operation, row.consistency, row.operations, row.failed) == ("put", "eventual", 100, 1)
    assert row.average_ms == pytest.approx(50.5)
    assert [row.min_ms, row.p50_ms, row.p95_ms, row.p99_ms, row.max_ms] == pytest.approx(
        [1, 50, 95, 99, 100], rel=1e-2
    )


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        ([0.0, 1.0, 2.0, 3.0], 1.0),
        ([0.0, 0.9, 2.4, 3.0], 1.5),
        ([0.0, 0.5], 2.5),
        ([], 2.0),
        ([1.5, 2.9], 1.4),
        ([0.0, 2.95, 9.0], 2.95),
    ],
)
def test_longest_gap_includes_gaps_that_overlap_the_window(times: list[float], expected: float) -> None:
    """A stall counts even if it starts before the window or ends after it."""
    assert longest_gap_s(times, 1.0, 3.0) == pytest.approx(expected)


def test_narrator_prints_plain_text_without_a_terminal() -> None:
    """The output has no escape codes, and ends with a list of the failed claims."""
    text = io.StringIO()
    narrator = Narrator(Console(file=text, width=100))
    narrator.title("Title", "subtitle")
    narrator.chapter("A chapter")
    narrator.fact("it took [bold]5 ms[/]")
    with narrator.waiting("…"):
        narrator.claim(True, "this holds")
    assert narrator.passed
    narrator.claim(False, "that [bold]does not[/]")
    narrator.end()
    lines = text.getvalue().splitlines()
    assert "\x1b" not in text.getvalue()
    assert not narrator.passed
    assert [line.strip() for line in lines[-2:]] == ["1 of 2 claims failed:", "✗ that does not"]
    assert any("✓ this holds" in line for line in lines)


def test_durations_are_formatted_with_three_significant_digits() -> None:
    assert [format_ms(0.8512), format_ms(12.34), format_ms(432.1), format_ms(1240.0)] == [
        "0.851 ms",
        "12.3 ms",
        "432 ms",
        "1.24 s",
    ]
    assert format_seconds(0.0021) == "2.1 ms"

"""Tests of the whole demo on a fake playground, including its detection of violated guarantees."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from rich.console import Console

from kvctl.demo import run as demo_module
from kvctl.demo.narrator import Narrator
from kvctl.demo.run import Demo
from kvctl.demo.transfers import Transfers
from kvctl.playground.cluster import Playground
from tests.component.kvctl.admin_cluster import AdminCluster, AdminNode, serving


class FakePlayground:
    """The `Playground` methods that the demo uses, implemented on a fake cluster.

    A node that is down leads no shard. While fewer than two nodes are up, eventual writes stay pending.
    """

    def __init__(self, cluster: AdminCluster, do: Callable[[Any], Any]) -> None:
        self.cluster = cluster
        self._do = do
        self.names = list(cluster.nodes)
        self.shards = len(cluster.shards)
        self.uri = f"kv://{cluster.endpoints}"
        self._down: set[str] = set()

    @property
    def nodes(self) -> list[SimpleNamespace]:
        return [self.node(name) for name in self.names]

    def node(self, name: str) -> SimpleNamespace:
        return SimpleNamespace(name=name, address=self.cluster.nodes[name].address, pid=1)

    def current_shards(self) -> int:
        """Return 1 until the demo asks for a split. The fake cluster has all its shards from the start."""
        return self.cluster.changes[-1].shards if self.cluster.changes else 1

    def up(self) -> list[str]:
        """Return the node names. The fake cluster is already serving."""
        return self.names

    def kill(self, name: str) -> float:
        """Close the node's connections, and elect new leaders among the other nodes. TTLs end now."""
        self._do(self.cluster.nodes[name].stop())
        self._mark_down(name)
        for shard in self.cluster.shards:
            if shard.tables[-1].pop(demo_module.EXPIRING_KEY, None):
                cast(AdminNode, self.cluster.nodes[name]).archived_tombstones += 1
        return 0.0

    def start(self, name: str) -> float:
        self._do(self.cluster.nodes[name].start())
        self.resume(name)
        return 0.0

    def pause(self, name: str) -> None:
        """Treat the node as down, which is how a paused node appears to its peers."""
        self._mark_down(name)

    def resume(self, name: str) -> None:
        """Mark the node as up and elect leaders. Apply the pending writes once all nodes are up."""
        self._down.discard(name)
        self._elect()
        if not self._down:
            self.cluster.holds_eventual = False
            self.cluster.settle()

    def wait_caught_up(self, name: str, timeout_s: float) -> float:
        """Return at once, because the fake cluster's replicas never lag."""
        return 0.0

    def _mark_down(self, name: str) -> None:
        self._down.add(name)
        self._elect()

    def _elect(self) -> None:
        live = [name for name in self.names if name not in self._down]
        self.cluster.holds_eventual = len(live) < 2
        for shard in self.cluster.shards:
            if len(live) < 2:
                self.cluster.elect(shard.number, None)
            elif self.cluster.leaders[shard.number] not in live:
                self.cluster.elect(shard.number, live[shard.number % len(live)])


@pytest.fixture
def playground(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakePlayground]:
    """Return a fake playground, and shorten the demo's phases."""
    for name in ("WARM_UP_S", "STEADY_S", "DOWN_S", "AFTER_S"):
        monkeypatch.setattr(demo_module, name, 0.15)
    monkeypatch.setattr(demo_module, "RATE", 400.0)
    monkeypatch.setattr("kvctl.demo.transfers.TELLER_PAUSE_S", 0.2)
    monkeypatch.setattr("kvctl.demo.transfers.AUDITOR_PAUSE_S", 0.1)
    cluster = AdminCluster()
    monkeypatch.setattr(demo_module, "SHARDS", len(cluster.shards))
    with serving(cluster) as do:
        yield FakePlayground(cluster, do)


def run_demo(playground: FakePlayground) -> tuple[Demo, str]:
    """Run the demo, and return it with its output."""
    text = io.StringIO()
    demo = Demo(cast(Playground, playground), Narrator(Console(file=text, width=110)))
    asyncio.run(demo.run())
    return demo, text.getvalue()


def test_demo_passes_on_a_correct_cluster(playground: FakePlayground) -> None:
    """Every step runs, every claim holds, and the figures agree with the printed text."""
    demo, text = run_demo(playground)
    assert demo.narrator.passed, text
    step_phrases = ("kill -9", "Restart", "all succeeded", "tentative", "superseded", "survived the expiry")
    for words in (*step_phrases, "none lost", "same state hash", "P99"):
        assert words in text
    figures = demo.figures
    assert figures["strong_lost"] == figures["eventual_lost"] == figures["stale_strong_reads"] == 0
    assert (figures["isolated_state"], figures["contested_state"]) == ("APPLIED", "SUPERSEDED")
    assert figures["crash_gap_busy_s"] > 0
    assert figures["crash_gap_led_by_survivors_s"] > 0
    assert figures["transfers"] > 1
    assert figures["audits"] > 1
    assert figures["transfers_during_crash_s"]
    assert figures["audits_wrong"] == len(figures["transfers_without_success"]) == 0
    assert (
        text.index("It has 1 shard ")
        < text.index("while all nodes are healthy")
        < text.index("the cluster has 4 shards")
        < text.index("kill -9")
        < text.index("from the crash until")
    )
    rows = [*figures["latency_healthy"], *figures["latency_crash"]]
    assert {(row["operation"], row["consistency"]) for row in rows} == {
        ("put", "strong"),
        ("get", "strong"),
        ("put", "eventual"),
        ("get", "eventual"),
    }


def test_demo_reports_no_gap_for_the_survivors_if_the_killed_node_led_every_shard(
    playground: FakePlayground,
) -> None:
    """An empty group of shards acknowledges nothing, which must not be reported as an outage."""
    for shard in playground.cluster.shards:
        playground.cluster.elect(shard.number, playground.names[0])
    demo, text = run_demo(playground)
    assert len(demo.figures["shards_led"]) == playground.shards
    assert "crash_gap_led_by_survivors_s" not in demo.figures
    assert "surviving nodes" not in text


def test_demo_fails_if_the_split_does_not_finish(
    playground: FakePlayground, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvctl.demo.checks.SPLIT_TIMEOUT_S", 0.0)
    monkeypatch.setattr("kvctl.demo.checks.CONVERGENCE_TIMEOUT_S", 1.0)
    monkeypatch.setattr(playground, "current_shards", lambda: 1)
    playground.cluster.split_statuses[0].shards = 1
    _, text = run_demo(playground)
    assert "✗ the cluster has 1 shard after" in text


def test_demo_fails_if_an_acknowledged_write_is_lost(
    playground: FakePlayground, monkeypatch: pytest.MonkeyPatch
) -> None:
    verify = Demo.verify

    async def lose_write_then_verify(demo: Demo, client: Any, load: Any) -> None:
        key = next(iter(load.ledger.strong))
        for shard in playground.cluster.shards:
            shard.tables[-1].pop(key, None)
        await verify(demo, client, load)

    monkeypatch.setattr(Demo, "verify", lose_write_then_verify)
    demo, text = run_demo(playground)
    assert not demo.narrator.passed
    assert "1 lost, such as load/" in text
    assert demo.figures["strong_lost"] == 1


def test_demo_fails_if_an_eventual_write_stays_pending(
    playground: FakePlayground, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvctl.demo.checks.CONVERGENCE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(playground.cluster, "settle", lambda: None)
    demo, _ = run_demo(playground)
    assert not demo.narrator.passed
    assert demo.figures["isolated_state"] == "PENDING"


def test_demo_fails_if_a_transfer_is_not_atomic(
    playground: FakePlayground, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The output reports both the wrong total and the transfer that did not succeed."""
    audit = Demo.audit

    async def corrupt_then_audit(demo: Demo, transfers: Transfers) -> None:
        transfers.wrong_sums.append(7)
        transfers.completed[0] = transfers.completed[0]._replace(outcome="COMPARE_FAILED")
        await audit(demo, transfers)

    monkeypatch.setattr(Demo, "audit", corrupt_then_audit)
    demo, text = run_demo(playground)
    assert not demo.narrator.passed
    assert "1 saw a wrong total, such as 7" in text
    assert "1 ended with COMPARE_FAILED" in text


def test_demo_picks_free_ports_for_a_new_directory_and_keeps_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free_ports = iter((18_001, 18_101))
    monkeypatch.setattr(demo_module, "free_base_port", lambda nodes: next(free_ports))
    for _ in range(2):
        created = demo_module.create_playground(tmp_path / "demo", None, "")
        assert created.node("n1").address == "127.0.0.1:18001"

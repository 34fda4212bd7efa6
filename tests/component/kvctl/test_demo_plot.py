"""The demo's plot, on a fake playground: the acts go through, and a cluster that breaks a promise is found out."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest
from rich.console import Console

from kvctl.demo import run as demo_module
from kvctl.demo.narrator import Story
from kvctl.demo.run import Demo
from kvctl.demo.transfers import Transfers
from kvctl.playground.cluster import Playground
from tests.component.kvctl.admin_cluster import AdminCluster, serving


class FakePlayground:
    """What the demo asks of a playground, done to a fake cluster: nodes that are away lead nothing, and a lone node has to
    keep eventual writes to itself.
    """

    def __init__(self, cluster: AdminCluster, do: Callable[[Any], Any]) -> None:
        self.cluster = cluster
        self._do = do
        self.names = list(cluster.nodes)
        self.shards = len(cluster.shards)
        self.uri = f"kv://{cluster.endpoints}"
        self._away: set[str] = set()

    @property
    def nodes(self) -> list[SimpleNamespace]:
        """All nodes."""
        return [self.node(name) for name in self.names]

    def node(self, name: str) -> SimpleNamespace:
        """A node."""
        return SimpleNamespace(name=name, address=self.cluster.nodes[name].address, pid=1)

    def up(self) -> list[str]:
        """The fake cluster serves already."""
        return self.names

    def kill(self, name: str) -> float:
        """Connections break, the others elect."""
        self._do(self.cluster.nodes[name].stop())
        self._leave(name)
        return 0.0

    def start(self, name: str) -> float:
        """The node listens again."""
        self._do(self.cluster.nodes[name].start())
        self.resume(name)
        return 0.0

    def pause(self, name: str) -> None:
        """To the others a frozen node is away."""
        self._leave(name)

    def resume(self, name: str) -> None:
        """The node is back: whoever has a majority elects, and what waited gets its place in the log."""
        self._away.discard(name)
        self._elect()
        if not self._away:
            self.cluster.holds_eventual = False
            self.cluster.settle()

    def wait_caught_up(self, name: str, timeout_s: float) -> float:
        """Replicas of the fake cluster do not lag."""
        return 0.0

    def _leave(self, name: str) -> None:
        self._away.add(name)
        self._elect()

    def _elect(self) -> None:
        there = [name for name in self.names if name not in self._away]
        self.cluster.holds_eventual = len(there) < 2
        for shard in self.cluster.shards:
            if len(there) < 2:
                self.cluster.elect(shard.number, None)
            elif self.cluster.leaders[shard.number] not in there:
                self.cluster.elect(shard.number, there[shard.number % len(there)])


@pytest.fixture
def playground(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakePlayground]:
    """A fake playground, and a plot in a hurry."""
    for name in ("STEADY_S", "DOWN_S", "AFTER_S"):
        monkeypatch.setattr(demo_module, name, 0.15)
    cluster = AdminCluster()
    with serving(cluster) as do:
        yield FakePlayground(cluster, do)


def play(playground: FakePlayground) -> tuple[Demo, str]:
    """One run: the demo, and what it told."""
    text = io.StringIO()
    demo = Demo(cast(Playground, playground), Story(Console(file=text, width=110)))
    asyncio.run(demo.run())
    return demo, text.getvalue()


def test_demo_on_a_cluster_that_keeps_its_promises_tells_the_whole_story(playground: FakePlayground) -> None:
    """Every act happens, every claim holds, and the figures say what the text says."""
    demo, text = play(playground)
    assert demo.narrator.held, text
    words_of_acts = ("kill -9", "Restart", "all succeeded", "tentative", "superseded")
    for words in (*words_of_acts, "none lost", "same state hash", "P99"):
        assert words in text
    figures = demo.figures.values
    assert figures["strong_lost"] == figures["eventual_lost"] == figures["stale_strong_reads"] == 0
    assert (figures["isolated_state"], figures["contested_state"]) == ("APPLIED", "SUPERSEDED")
    assert figures["crash_gap_busy_s"] > 0
    assert figures["crash_gap_led_by_survivors_s"] > 0
    assert figures["transfers"] > 1
    assert figures["audits"] > 1
    assert figures["transfers_during_crash_s"]
    assert figures["audits_wrong"] == len(figures["transfers_without_success"]) == 0
    assert {(row["operation"], row["consistency"]) for row in figures["latency"]} == {
        *(("put", "strong"), ("get", "strong")),
        *(("put", "eventual"), ("get", "eventual")),
    }


def test_demo_reports_no_gap_for_the_survivors_if_the_killed_node_led_every_shard(
    playground: FakePlayground,
) -> None:
    """An empty group of shards acknowledges nothing, which must not be reported as an outage."""
    for shard in playground.cluster.shards:
        playground.cluster.elect(shard.number, playground.names[0])
    demo, text = play(playground)
    assert len(demo.figures.values["shards_led"]) == playground.shards
    assert "crash_gap_led_by_survivors_s" not in demo.figures.values
    assert "surviving nodes" not in text


def test_demo_on_a_cluster_that_loses_a_write_fails(
    playground: FakePlayground, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An acknowledged write that is gone is named, and the demo does not hold."""
    verify = Demo.verify

    async def forget_then_verify(demo: Demo, client: Any, load: Any) -> None:
        key = next(iter(load.ledger.strong))
        for shard in playground.cluster.shards:
            shard.tables[-1].pop(key, None)
        await verify(demo, client, load)

    monkeypatch.setattr(Demo, "verify", forget_then_verify)
    demo, text = play(playground)
    assert not demo.narrator.held
    assert "1 lost, such as load/" in text
    assert demo.figures.values["strong_lost"] == 1


def test_demo_on_a_cluster_that_does_not_converge_fails(
    playground: FakePlayground, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An eventual write that stays pending is a broken claim, after a bounded wait."""
    monkeypatch.setattr("kvctl.demo.checks.CONVERGENCE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(playground.cluster, "settle", lambda: None)
    demo, _ = play(playground)
    assert not demo.narrator.held
    assert demo.figures.values["isolated_state"] == "PENDING"


def test_demo_on_a_cluster_that_moves_money_by_half_fails(
    playground: FakePlayground, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sum that is wrong, and a transfer that reports no success, are broken claims that say how."""
    audit = Demo.audit

    async def spoil_then_audit(demo: Demo, transfers: Transfers) -> None:
        transfers.wrong_sums.append(7)
        transfers.book[0] = transfers.book[0]._replace(reported="COMPARE_FAILED")
        await audit(demo, transfers)

    monkeypatch.setattr(Demo, "audit", spoil_then_audit)
    demo, text = play(playground)
    assert not demo.narrator.held
    assert "1 saw a wrong total, such as 7" in text
    assert "1 ended with COMPARE_FAILED" in text

"""Tests `kvctl split` on a fake cluster, and the rule by which kvctl suggests a split."""

from __future__ import annotations

from types import SimpleNamespace

import grpc
import pytest

from kvapi.v1.cluster_pb2 import SplitProgress, SplitStatusResponse, StatusResponse, TopologyResponse
from kvctl.cli.errors import ExitCode
from kvctl.commands.split import BYTES_PER_S, FIXED_S, KEYS_PER_S, estimate_s
from kvctl.console.feed import Reading
from kvctl.console.overview import headline_of
from kvctl.health import Examination, evaluate_health
from kvctl.split_advice import split_advice
from tests.component.kvctl import test_health
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.fake_cluster import Fault
from tests.support.fake_refusals import Refusal
from tests.support.kvctl_runner import Run

NODE = SplitProgress(node="n1", keys=2000, needed_bytes=3 << 20, free_bytes=5 << 30)
COPYING = SplitProgress(node="n1", keys=2000, copied_keys=500, waits_for="it is copying")
PLAN = SplitStatusResponse(shards=4, epoch=1, nodes=[NODE])
RUNNING = SplitStatusResponse(shards=4, target=8, epoch=100, nodes=[COPYING])
DONE = SplitStatusResponse(shards=8, epoch=101)


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvctl.remote.split.POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr("kvctl.commands.split.PROGRESS_INTERVAL_S", 0.0)


def test_split_shows_its_plan_and_its_progress(run: Run, cluster: AdminCluster) -> None:
    cluster.split_statuses = [PLAN, RUNNING, DONE]
    result = run("split", "8", "--yes")
    assert (result.code, [change.shards for change in cluster.changes]) == (0, [8])
    for words in ("3.0 MiB", "5.0 GiB", "rough estimate", "same {tag}", "permanent", "has 8 shards"):
        assert words in result.out
    assert "continues if kvctl is interrupted" in result.err
    assert "25% copied; n1: it is copying" in result.err


def test_json_output_is_one_object(run: Run, cluster: AdminCluster) -> None:
    cluster.split_statuses = [PLAN, RUNNING, DONE]
    data = run("split", "8", "--yes", "-o", "json").json
    assert (data["shards_before"], data["shards"]) == (4, 8)
    assert data["nodes"] == [{"node": "n1", "keys": 2000, "needed_bytes": 3 << 20, "free_bytes": 5 << 30}]


def test_estimate_is_that_of_the_slowest_node() -> None:
    slowest = SplitProgress(keys=10 * KEYS_PER_S, needed_bytes=20 * BYTES_PER_S)
    assert estimate_s(SplitStatusResponse(nodes=[NODE, slowest, NODE])) == FIXED_S + 30


def test_split_without_a_terminal_needs_yes(run: Run, cluster: AdminCluster) -> None:
    cluster.split_statuses = [PLAN]
    result = run("split", "8")
    assert (result.code, cluster.changes) == (ExitCode.USAGE, [])
    assert "pass --yes" in result.err


@pytest.mark.parametrize(("answer", "shards"), [(True, 8), (False, 4)])
def test_answer_on_a_terminal_decides(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch, answer: bool, shards: int
) -> None:
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("typer.confirm", lambda question, err: answer)
    cluster.split_statuses = [PLAN, DONE]
    result = run("split", "8", "-o", "json")
    assert (result.json["shards"], bool(cluster.changes)) == (shards, answer)
    assert "permanent" in result.err


@pytest.mark.parametrize("arguments", [(), ("8",)])
def test_running_split_is_followed_without_a_question(
    run: Run, cluster: AdminCluster, arguments: tuple[str, ...]
) -> None:
    cluster.split_statuses = [RUNNING, RUNNING, DONE]
    assert "has 8 shards after" in run("split", *arguments).out
    assert not cluster.changes


def test_node_that_has_not_learned_of_the_split_does_not_end_the_wait(
    run: Run, cluster: AdminCluster
) -> None:
    cluster.split_statuses = [PLAN, SplitStatusResponse(shards=4, epoch=1, error="an old one"), RUNNING, DONE]
    assert run("split", "8", "--yes").code == 0


@pytest.mark.parametrize(
    ("error", "words"), [("n2 is full", "the latest split: n2 is full"), ("", "another command")]
)
def test_cancelled_split_is_an_error(run: Run, cluster: AdminCluster, error: str, words: str) -> None:
    cluster.split_statuses = [PLAN, RUNNING, SplitStatusResponse(shards=4, epoch=101, error=error)]
    result = run("split", "8", "--yes", "-o", "json")
    assert (result.code, result.error["reason"]) == (ExitCode.REFUSED, "SPLIT_CANCELLED")
    assert words in result.error["message"]
    later = run("split")
    assert (later.code, "no split is in progress" in later.out) == ((6, False) if error else (0, True))


def test_timeout_leaves_the_split_running(run: Run, cluster: AdminCluster) -> None:
    cluster.split_statuses = [RUNNING]
    result = run("split", "--timeout", "0.01")
    assert (result.code, cluster.changes) == (ExitCode.UNAVAILABLE, [])
    assert "continues in the background" in result.err


def test_refused_split_is_not_submitted(run: Run, cluster: AdminCluster) -> None:
    refusal = Refusal(
        grpc.StatusCode.FAILED_PRECONDITION, "CHANGE_REFUSED", message="n1 has too little space"
    )
    cluster.nodes["n1"].faults.append(Fault(before=refusal))
    result = run("split", "8", "--yes")
    assert (result.code, cluster.changes) == (ExitCode.REFUSED, [])
    assert "n1 has too little space" in result.err


def test_cancel_takes_no_number(run: Run, cluster: AdminCluster) -> None:
    assert run("split", "8", "--cancel").code == ExitCode.USAGE
    assert run("split", "--cancel").code == 0
    assert [change.WhichOneof("change") for change in cluster.changes] == ["cancel_split"]


@pytest.mark.parametrize(
    ("shards", "nodes", "used_percent", "suggested"),
    [
        (1, 1, 90, []),
        (1, 3, 39, []),
        (1, 3, 40, [6]),
        (3, 3, 90, []),
        (1, 4, 0, [8]),
        (1, 9, 45, [18, 18]),
        (2, 6, 0, []),
        (2, 7, 0, [14]),
        (4, 13, 0, [28]),
    ],
)
def test_split_is_suggested_for_idle_nodes_and_filling_stores(
    shards: int, nodes: int, used_percent: int, suggested: list[int]
) -> None:
    topology = TopologyResponse(shards=[{"shard": shard} for shard in range(shards)], hosts=nodes, copies=3)
    statuses = {
        "n1": StatusResponse(),
        "n2": StatusResponse(store_used_bytes=used_percent, store_limit_bytes=100),
    }
    advice = split_advice(topology, statuses)
    assert [int(text.partition("kvctl split ")[2].split()[0]) for text in advice] == suggested


@pytest.mark.parametrize(
    ("split_target", "words"), [(0, "run kvctl split 14"), (14, "a split into 14 shards is in progress")]
)
def test_advice_leaves_the_cluster_healthy_and_reaches_the_console(split_target: int, words: str) -> None:
    topology = test_health.topology()
    topology.MergeFrom(TopologyResponse(hosts=7, copies=3, split_target=split_target))
    statuses = test_health.statuses()
    health = evaluate_health(topology, statuses)
    headline = headline_of(Reading(Examination(topology, statuses, health)))
    assert (health.problems, headline.label) == ([], "Healthy")
    assert [words in detail for detail in headline.details] == [True]

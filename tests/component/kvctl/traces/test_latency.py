"""Tests `kvctl latency`: merged node histograms, intervals, and exact figures from trace files."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import pytest

from kvapi.v1 import kv_pb2, observability_pb2
from kvcommon.histogram import Histogram, rank
from kvctl.traces.latency import NodeLatency, Snapshot, latency_of_traces
from kvctl.traces.store import TraceStore
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.kvctl_runner import Run
from tests.support.synthetic_traces import slow_put, usual_puts, write

STRONG = kv_pb2.CONSISTENCY_STRONG
PUT = ("put", STRONG, "")


def histogram(values_us: Iterable[int]) -> Histogram:
    made = Histogram()
    for value in values_us:
        made.record(value)
    return made


def node(incarnation: int, at_ms: int, values_us: Iterable[int]) -> NodeLatency:
    """Return the latency data of a node that served puts with these durations."""
    return NodeLatency(incarnation, at_ms, 0, {PUT: histogram(values_us)})


def test_latency_merges_histograms_of_nodes() -> None:
    """Percentiles cover all requests and are not averages of per-node percentiles."""
    snapshot = Snapshot({"n1": node(1, 10, [10] * 99), "n2": node(1, 10, [50])}, {"n3": "silent"})
    (row,) = snapshot.rows()
    assert (row.operation, row.consistency, row.stage) == ("put", "strong", "")
    assert (row.summary.count, row.summary.max, row.summary.p99, row.summary.p999) == (100, 50, 10, 50)


def test_trace_and_histogram_percentiles_use_the_same_rank() -> None:
    """DuckDB's `quantile_disc` must agree with `rank` for any number of requests."""
    with TraceStore() as store:
        for count in (1, 2, 59, 60, 61, 100, 101, 1_000):
            sql = (
                "select quantile_disc(n, [0.5, 0.95, 0.99, 0.999]) as found "
                f"from range(1, {count + 1}) as numbers(n)"
            )
            (row,) = store.query(sql)
            assert row["found"] == [rank(count, percent) for percent in (50, 95, 99, 99.9)]


def test_interval_latency_is_difference_of_snapshots() -> None:
    earlier = Snapshot({"n1": node(1, 1000, [10, 10])})
    later = Snapshot({"n1": node(1, 3000, [10, 10, 40, 40, 40])})
    between = later.since(earlier)
    (row,) = between.rows()
    assert (row.summary.count, row.summary.min, row.summary.p50) == (3, 40, 40)
    assert between.nodes["n1"].since_ms == 1000


def test_interval_latency_of_restarted_node_subtracts_nothing() -> None:
    """The new incarnation counts from zero, even if its count is already higher."""
    earlier = Snapshot({"n1": node(1, 1000, [10, 10])})
    (row,) = Snapshot({"n1": node(2, 3000, [10, 10, 40])}).since(earlier).rows()
    assert row.summary.count == 3


def test_interval_without_requests_has_no_rows() -> None:
    """A node that is missing from the earlier snapshot counts from its start."""
    idle = Snapshot({"n1": node(1, 1000, [10])})
    assert Snapshot({"n1": node(1, 2000, [10])}).since(idle).rows() == []
    (row,) = Snapshot({"n1": node(1, 2000, [10]), "n2": node(1, 2000, [7, 8])}).since(idle).rows()
    assert row.summary.count == 2


def test_latency_rows_are_in_stage_order() -> None:
    """Unknown stages come last."""
    stages = ("reply", "unheard_of", "wal_write", "", "admission")
    series = {("put", STRONG, stage): histogram([1]) for stage in stages}
    rows = Snapshot({"n1": NodeLatency(1, 0, 0, series)}).rows()
    assert [row.stage for row in rows] == ["", "admission", "wal_write", "reply", "unheard_of"]


def test_latency_of_traces_is_exact() -> None:
    """The client's total and the node's total are separate rows."""
    with TraceStore() as store:
        store.add([*usual_puts(99), *slow_put().scene().spans])
        rows = {row.stage: row.summary for row in latency_of_traces(store)}
        sampled = {row.stage: row.summary for row in latency_of_traces(store, sampled_by="sampled")}
    assert list(rows)[:3] == ["client", "client.queue", "client.call"]
    assert {summary.count for summary in rows.values()} == {100}
    assert rows["client"].max == pytest.approx(52_220)
    assert rows[""].max == pytest.approx(48_120)
    assert rows["admission"].p50 == pytest.approx(100)
    assert rows["admission"].p999 == pytest.approx(2000)
    assert rows["wal_queue"].max == 0
    assert (sampled["client"].count, sampled["admission"].max) == (99, pytest.approx(100))


def _serve(cluster: AdminCluster, name: str, values_us: Iterable[int], incarnation: int = 1) -> None:
    """Set the Latency response of the fake node `name`."""
    answer = observability_pb2.LatencyResponse(
        node=name, incarnation=incarnation, at_ms=61_000, since_ms=1_000
    )
    for stage in ("", "wal_write"):
        answer.series.add(
            operation="put", consistency=STRONG, stage=stage, histogram=histogram(values_us).to_pb()
        )
    answer.series.add(operation="cluster.Status", stage="", histogram=histogram([5]).to_pb())
    cluster.nodes[name].latency = answer


def test_latency_command_queries_all_nodes(run: Run, cluster: AdminCluster) -> None:
    """Stages are listed below their operation. Admin RPCs appear only on request."""
    _serve(cluster, "n1", [1000] * 3)
    _serve(cluster, "n2", [3000])
    _serve(cluster, "n3", [])
    lines = run("latency", "-o", "wide").out.splitlines()
    assert lines[0] == "n1, n2, n3, the last 1 min 0 s"
    assert lines[1].split() == [
        "OPERATION",
        "CONSISTENCY",
        "STAGE",
        "COUNT",
        "AVERAGE",
        "MIN",
        "MAX",
        "P50",
        "P95",
        "P99",
        "P99.9",
    ]
    assert lines[2].split()[:4] == ["put", "strong", "total", "4"]
    assert lines[3].split()[:4] == ["put", "strong", "wal_write", "4"]
    assert len(lines) == 4
    assert len(run("latency", "--no-stages").out.splitlines()) == 3
    assert "cluster.Status" in run("latency", "--operation", "cluster").out
    assert "no requests" in run("latency", "--operation", "get").out


def test_latency_command_names_unreachable_nodes(run: Run, cluster: AdminCluster) -> None:
    _serve(cluster, "n1", [1000])
    cluster.nodes["n3"].failing_rpcs = ["Latency"] * 2
    assert run("latency").out.splitlines()[0].endswith("; no response from n3")
    answer = run("latency", "-o", "json").json
    assert [one["node"] for one in answer["nodes"]] == ["n1", "n2"]
    assert [one["node"] for one in answer["unreachable"]] == ["n3"]
    assert answer["series"][0] == {
        "operation": "put",
        "consistency": "strong",
        "stage": "",
        "count": 1,
        **dict.fromkeys(("average_ms", "min_ms", "max_ms", "p50_ms", "p95_ms", "p99_ms", "p999_ms"), 1.0),
    }


def test_latency_watch_shows_each_interval(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that restarted counts from its start, and Ctrl-C ends the command."""
    _serve(cluster, "n1", [1000] * 5)
    steps = iter(
        [
            lambda: _serve(cluster, "n1", [1000] * 5 + [9000] * 2),
            lambda: _serve(cluster, "n1", [4000], 2),
            None,
        ]
    )
    slept = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        step = next(steps)
        if step is None:
            raise KeyboardInterrupt
        step()

    monkeypatch.setattr("kvctl.commands.latency.time.sleep", sleep)
    result = run("latency", "--watch", "--every", "0.5", "--no-stages", "-o", "json")
    first, second = (json.loads(line) for line in result.out.splitlines())
    assert result.code == 130
    assert slept == [0.5] * 3
    assert [(one["count"], one["p50_ms"]) for one in first["series"]] == [(2, 9.0)]
    assert [(one["count"], one["p50_ms"]) for one in second["series"]] == [(1, 4.0)]


def test_latency_watch_continues_while_no_node_responds(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    _serve(cluster, "n1", [1000])
    slept: list[float] = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) == 3:
            raise KeyboardInterrupt
        if len(slept) == 1:
            for one in cluster.nodes.values():
                one.failing_rpcs.append("Latency")

    monkeypatch.setattr("kvctl.commands.latency.time.sleep", sleep)
    lines = run("latency", "-w", "-o", "json").out.splitlines()
    assert [sorted(one["node"] for one in json.loads(line)["unreachable"]) for line in lines] == [
        ["n1", "n2", "n3"],
        [],
    ]


def test_latency_after_restart_shows_period_per_node(run: Run, cluster: AdminCluster) -> None:
    """n2 has lost its earlier counts, so a single period for all nodes would be wrong."""
    for name in cluster.nodes:
        _serve(cluster, name, [1000])
    cluster.nodes["n2"].latency.since_ms = 56_000
    assert (
        run("latency").out.splitlines()[0] == "since each node's start: n1 1 min 0 s, n2 5.0 s, n3 1 min 0 s"
    )


def test_latency_rejects_unknown_operation(run: Run, cluster: AdminCluster) -> None:
    """The error lists the valid operations. A valid operation without requests is not an error."""
    result = run("latency", "--operation", "set")
    assert (result.code, "get, grant, increment, leases, operation, put" in result.err) == (2, True)
    assert "no requests" in run("latency", "--operation", "TXN").out


def test_latency_of_files_warns_of_sampling_bias(run: Run, tmp_path: Path) -> None:
    """Requests that were traced because they were slow skew the percentiles."""
    path = str(write(tmp_path / "traces.jsonl", [*usual_puts(20), *slow_put().scene().spans]))
    result = run("latency", path)
    assert "1 of 21 requests were traced because they were slow" in result.err
    assert "total, client" in result.out
    result = run("latency", path, "--sampled-by", "sampled", "-o", "json")
    assert result.err == ""
    assert {one["count"] for one in result.json["series"]} == {20}


def test_latency_rejects_conflicting_options(run: Run, tmp_path: Path) -> None:
    """`--watch` needs live nodes, and `--sampled-by` needs trace files."""
    path = str(write(tmp_path / "traces.jsonl", usual_puts(1)))
    assert run("latency", path, "--watch").code == 2
    assert run("latency", "--sampled-by", "slow").code == 2

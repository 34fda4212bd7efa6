"""`kvctl latency`: histograms of nodes merged, intervals, and exact figures from files."""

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
    """Of some values."""
    made = Histogram()
    for value in values_us:
        made.record(value)
    return made


def node(incarnation: int, at_ms: int, values_us: Iterable[int]) -> NodeLatency:
    """A node that served puts."""
    return NodeLatency(incarnation, at_ms, 0, {PUT: histogram(values_us)})


def test_latency_of_nodes_is_merged_by_histograms() -> None:
    """Percentiles of all requests, not an average of percentiles; nodes that did not answer are left out and named."""
    snapshot = Snapshot({"n1": node(1, 10, [10] * 99), "n2": node(1, 10, [50])}, {"n3": "silent"})
    (row,) = snapshot.rows()
    assert (row.operation, row.consistency, row.stage) == ("put", "strong", "")
    assert (row.summary.count, row.summary.max, row.summary.p99, row.summary.p999) == (100, 50, 10, 50)


def test_percentiles_of_traces_are_those_of_histograms() -> None:
    """DuckDB's discrete quantile goes by the same rule, whatever the number of requests."""
    with TraceStore() as store:
        for count in (1, 2, 59, 60, 61, 100, 101, 1_000):
            sql = f"select quantile_disc(n, [0.5, 0.95, 0.99, 0.999]) as found from range(1, {count + 1}) as numbers(n)"
            (row,) = store.query(sql)
            assert row["found"] == [rank(count, percent) for percent in (50, 95, 99, 99.9)]


def test_latency_of_an_interval_counts_what_came_in_it() -> None:
    """The difference of two answers of one incarnation."""
    earlier = Snapshot({"n1": node(1, 1000, [10, 10])})
    later = Snapshot({"n1": node(1, 3000, [10, 10, 40, 40, 40])})
    between = later.since(earlier)
    (row,) = between.rows()
    assert (row.summary.count, row.summary.min, row.summary.p50) == (3, 40, 40)
    assert between.nodes["n1"].since_ms == 1000


def test_latency_of_a_node_that_restarted_starts_anew() -> None:
    """Another incarnation has counted from zero, even if by now it has more; nothing is subtracted."""
    earlier = Snapshot({"n1": node(1, 1000, [10, 10])})
    (row,) = Snapshot({"n1": node(2, 3000, [10, 10, 40])}).since(earlier).rows()
    assert row.summary.count == 3


def test_latency_of_an_interval_without_requests_has_no_rows() -> None:
    """Also for a node that was silent before: it counts from its start."""
    idle = Snapshot({"n1": node(1, 1000, [10])})
    assert Snapshot({"n1": node(1, 2000, [10])}).since(idle).rows() == []
    (row,) = Snapshot({"n1": node(1, 2000, [10]), "n2": node(1, 2000, [7, 8])}).since(idle).rows()
    assert row.summary.count == 2


def test_latency_rows_come_in_the_order_of_stages() -> None:
    """As a request passes them; what this version does not know comes last."""
    stages = ("reply", "unheard_of", "wal_write", "", "admission")
    series = {("put", STRONG, stage): histogram([1]) for stage in stages}
    rows = Snapshot({"n1": NodeLatency(1, 0, 0, series)}).rows()
    assert [row.stage for row in rows] == ["", "admission", "wal_write", "reply", "unheard_of"]


def test_latency_of_traces_is_exact() -> None:
    """Of each span, by operation, consistency and stage; the client's whole and the node's are two."""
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
    """What a fake node tells from now on."""
    answer = observability_pb2.LatencyResponse(
        node=name, incarnation=incarnation, at_ms=61_000, since_ms=1_000
    )
    for stage in ("", "wal_write"):
        answer.series.add(
            operation="put", consistency=STRONG, stage=stage, histogram=histogram(values_us).to_pb()
        )
    answer.series.add(operation="cluster.Status", stage="", histogram=histogram([5]).to_pb())
    cluster.nodes[name].latency = answer


def test_latency_command_asks_all_nodes(run: Run, cluster: AdminCluster) -> None:
    """A table with stages below their operation; operators' own calls are left out unless they are asked for."""
    _serve(cluster, "n1", [1000] * 3)
    _serve(cluster, "n2", [3000])
    _serve(cluster, "n3", [])
    lines = run("latency", "-o", "wide").out.splitlines()
    assert lines[0] == "n1, n2, n3, the last 1 min 0 s"
    assert lines[1].split() == [
        *("OPERATION", "CONSISTENCY", "STAGE", "COUNT", "AVERAGE", "MIN", "MAX", "P50", "P95", "P99", "P99.9")
    ]
    assert lines[2].split()[:4] == ["put", "strong", "total", "4"]
    assert lines[3].split()[:4] == ["put", "strong", "wal_write", "4"]
    assert len(lines) == 4
    assert len(run("latency", "--no-stages").out.splitlines()) == 3
    assert "cluster.Status" in run("latency", "--operation", "cluster").out
    assert "no requests" in run("latency", "--operation", "get").out


def test_latency_command_names_who_does_not_answer(run: Run, cluster: AdminCluster) -> None:
    """Figures of the others, and who is missing, also for programs."""
    _serve(cluster, "n1", [1000])
    cluster.nodes["n3"].silent_about = ["Latency"] * 2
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
    """What came between two answers; a node that restarted counts from its start; Ctrl-C ends it."""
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


def test_latency_watch_goes_on_when_nobody_answers(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cluster that restarts is watched, not given up."""
    _serve(cluster, "n1", [1000])
    slept: list[float] = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) == 3:
            raise KeyboardInterrupt
        if len(slept) == 1:
            for one in cluster.nodes.values():
                one.silent_about.append("Latency")

    monkeypatch.setattr("kvctl.commands.latency.time.sleep", sleep)
    lines = run("latency", "-w", "-o", "json").out.splitlines()
    assert [sorted(one["node"] for one in json.loads(line)["unreachable"]) for line in lines] == [
        ["n1", "n2", "n3"],
        [],
    ]


def test_latency_after_a_restart_says_how_long_each_node_has_counted(run: Run, cluster: AdminCluster) -> None:
    """What n2 served before is in no count, so that one span of time for all would be wrong."""
    for name in cluster.nodes:
        _serve(cluster, name, [1000])
    cluster.nodes["n2"].latency.since_ms = 56_000
    assert (
        run("latency").out.splitlines()[0] == "since each node's start: n1 1 min 0 s, n2 5.0 s, n3 1 min 0 s"
    )


def test_latency_of_an_unknown_operation_is_refused(run: Run, cluster: AdminCluster) -> None:
    """Those that there are, are named; one of them that nobody asked for has no requests."""
    result = run("latency", "--operation", "set")
    assert (result.code, "get, operation, put, range, txn" in result.err) == (2, True)
    assert "no requests" in run("latency", "--operation", "TXN").out


def test_latency_of_files_warns_of_what_was_kept_for_being_slow(run: Run, tmp_path: Path) -> None:
    """Percentiles of such files lean to the slow; how to leave them out is said."""
    path = str(write(tmp_path / "traces.jsonl", [*usual_puts(20), *slow_put().scene().spans]))
    result = run("latency", path)
    assert "1 of 21 requests were traced because they were slow" in result.err
    assert "total, client" in result.out
    result = run("latency", path, "--sampled-by", "sampled", "-o", "json")
    assert result.err == ""
    assert {one["count"] for one in result.json["series"]} == {20}


def test_latency_options_that_contradict_are_refused(run: Run, tmp_path: Path) -> None:
    """Files do not change while one watches; nodes keep histograms of all requests."""
    path = str(write(tmp_path / "traces.jsonl", usual_puts(1)))
    assert run("latency", path, "--watch").code == 2
    assert run("latency", "--sampled-by", "slow").code == 2

"""Tests `kvctl stats` against a fake cluster over real gRPC."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable

import pytest

from kvapi.v1.kv_pb2 import CONSISTENCY_STRONG
from kvapi.v1.observability_pb2 import LatencyResponse
from kvcommon.histogram import Histogram
from kvctl.commands import stats
from kvctl.commands.stats import ROWS
from kvctl.formats.prometheus import NodeMetrics
from kvnode.metrics.definitions import FAMILIES
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.kvctl_runner import Run

SUFFIX = re.compile(r"_(total|bucket|count|sum)$")


def text(
    puts: int = 1000,
    failed: int = 10,
    quick: int = 900,
    started: float = 1.7e9,
    state: str = "ACTIVE",
    suspects: float = 0.0,
    full: int = 0,
    slower: int = 0,
) -> str:
    """Return a node's metrics in the Prometheus text format.

    Of the `puts + failed` requests, `quick` took at most 1 ms and the rest at most 100 ms. Another `slower`
    requests took longer.
    """
    slow = puts + failed
    return f"""\
# TYPE kvnode_node_state gauge
kvnode_node_state{{state="ACTIVE"}} {float(state == "ACTIVE")}
kvnode_node_state{{state="RECOVERING"}} {float(state == "RECOVERING")}
# TYPE kvnode_out_of_space gauge
kvnode_out_of_space {full}
# TYPE kvnode_requests counter
kvnode_requests_total{{operation="put",consistency="strong",outcome="OK"}} {puts}
kvnode_requests_total{{operation="put",consistency="strong",outcome="NO_LEADER"}} {failed}
kvnode_requests_total{{operation="batch",consistency="unspecified",outcome="OK"}} 7
# TYPE kvnode_request_duration_seconds histogram
# UNIT kvnode_request_duration_seconds seconds
kvnode_request_duration_seconds_bucket{{operation="put",consistency="strong",le="0.001"}} {quick}
kvnode_request_duration_seconds_bucket{{operation="put",consistency="strong",le="0.1"}} {slow}
kvnode_request_duration_seconds_bucket{{operation="put",consistency="strong",le="+Inf"}} {slow + slower}
kvnode_request_duration_seconds_count{{operation="put",consistency="strong"}} {slow + slower}
kvnode_request_duration_seconds_sum{{operation="put",consistency="strong"}} 3.5
# TYPE kvnode_queue_fill_ratio gauge
# UNIT kvnode_queue_fill_ratio ratio
kvnode_queue_fill_ratio{{queue="reads"}} 0.25
kvnode_queue_fill_ratio{{queue="proposals"}} 0.5
# TYPE kvnode_shard_leader gauge
kvnode_shard_leader{{shard="0"}} 1
kvnode_shard_leader{{shard="1"}} 0
# TYPE kvnode_peer_suspected gauge
kvnode_peer_suspected{{peer="n3"}} {suspects}
# TYPE kvnode_disk_free_bytes gauge
# UNIT kvnode_disk_free_bytes bytes
kvnode_disk_free_bytes 3221225472
# TYPE process_start_time_seconds gauge
process_start_time_seconds {started}
# EOF
"""


def latency(puts_ms: Iterable[float]) -> LatencyResponse:
    """Return the Latency response of a node that has served these strong puts in one minute."""
    answer = LatencyResponse(incarnation=1, at_ms=61_000, since_ms=1_000)
    whole = Histogram()
    stage = Histogram()
    for value_ms in puts_ms:
        whole.record(round(value_ms * 1000))
        stage.record(9_000_000)
    answer.series.add(operation="put", consistency=CONSISTENCY_STRONG, histogram=whole.to_pb())
    answer.series.add(
        operation="put", consistency=CONSISTENCY_STRONG, stage="quorum", histogram=stage.to_pb()
    )
    return answer


def rows(out: str) -> dict[str, list[str]]:
    """Return the table's cells by row title."""
    lines = out.splitlines()
    assert re.split(r"\s{2,}", lines[1].strip()) == ["METRIC", "n1", "n2", "n3"]
    return {cells[0]: cells[1:] for cells in (re.split(r"\s{2,}", line.strip()) for line in lines[2:])}


def test_stats_show_all_nodes_side_by_side(run: Run, cluster: AdminCluster) -> None:
    cluster.nodes["n1"].metrics = text()
    cluster.nodes["n1"].latency = latency([*range(1, 60), 90.9])
    cluster.nodes["n2"].metrics = text(puts=500, failed=0, quick=495, state="RECOVERING", suspects=1.0)
    cluster.nodes["n3"].metrics = text(full=1)
    out = run("stats").out
    shown = rows(out)
    assert "Since each node's start" in out
    assert shown["state"] == ["ACTIVE", "RECOVERING", "no space"]
    assert shown["requests"] == ["1,010", "500", "1,010"]
    assert shown["unanswered"] == ["0.99 %", "0.00 %", "0.99 %"]
    assert shown["up"][0] == "1 min 0 s"
    assert shown["strong writes p99"] == ["90.9 ms", "-", "-"]
    assert shown["strong reads p99"] == ["-", "-", "-"]
    assert shown["fullest queue"] == ["proposals 50 %"] * 3
    assert shown["shards led"] == ["1/2"] * 3
    assert shown["suspected peers"] == ["none", "n3", "none"]
    assert shown["disk free"] == ["3.0 GiB"] * 3


def test_stats_and_latency_report_the_same_p99(run: Run, cluster: AdminCluster) -> None:
    """The coarse Prometheus buckets must not raise the p99 above the slowest request."""
    node = cluster.nodes["n1"]
    node.metrics, node.latency = text(puts=60, failed=0, quick=0), latency([26.0] * 59 + [27.0])
    shown = rows(run("stats").out)
    (whole,) = run("latency", "--no-stages", "-o", "json").json["series"]
    assert shown["strong writes p99"] == ["27.0 ms", "-", "-"]
    assert whole["p99_ms"] == whole["max_ms"] == 27.0


def test_stats_count_unanswered_requests_as_availability_does(run: Run, cluster: AdminCluster) -> None:
    """A failed comparison counts as answered, and cancelled requests are not counted."""
    outcomes = {"OK": 6, "COMPARE_FAILED": 1, "NOT_LEADER": 1, "CANCELLED": 92}
    samples = "".join(
        f'kvnode_requests_total{{operation="put",outcome="{outcome}"}} {count}\n'
        for outcome, count in outcomes.items()
    )
    cluster.nodes["n1"].metrics = f"# TYPE kvnode_requests counter\n{samples}# EOF\n"
    assert rows(run("stats").out)["unanswered"][0] == "12.50 %"


def test_stats_mark_unreachable_node_and_show_the_others(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster.nodes["n2"], "port", 9)  # No process listens on this port.
    monkeypatch.setenv("KVCTL_ENDPOINTS", cluster.endpoints)
    out = run("stats").out
    plain = run("stats", "-o", "json").json
    refused = run("stats", "--node", "n2", "--raw")
    assert "no answer" in out.splitlines()[2]
    assert [node["answers"] for node in plain["nodes"]] == [True, False, True]
    cluster.nodes["n3"].metrics = "no metrics"
    assert "cannot parse" in run("stats", "-o", "json").json["nodes"][2]["error"]
    assert refused.code == 4


def test_stats_over_interval_show_deltas(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Counters are shown as rates. A node that restarted within the interval counts from its start."""
    for node in cluster.nodes.values():
        node.metrics = text(puts=1000, failed=10, quick=900)
        node.latency = latency([70, 80])

    def pass_time(seconds: float) -> None:
        assert seconds == 10
        cluster.nodes["n1"].metrics = text(puts=1100, failed=10, quick=1000)
        cluster.nodes["n2"].metrics = text(puts=1000, failed=110, quick=900)
        cluster.nodes["n3"].metrics = text(puts=50, failed=0, quick=50, started=1.8e9)
        cluster.nodes["n1"].latency = latency([70, 80, 5])

    monkeypatch.setattr(stats.time, "sleep", pass_time)
    out = run("stats", "--duration", "10").out
    shown = rows(out)
    assert "In 10.0 s" in out
    assert shown["requests"] == ["10.0/s", "10.0/s", "5.0/s"]
    assert shown["unanswered"] == ["0.00 %", "100.00 %", "0.00 %"]
    assert shown["strong writes p99"] == ["5.1 ms", "-", "-"]
    assert shown["disk free"] == ["3.0 GiB"] * 3


def test_stats_json_includes_every_sample(run: Run, cluster: AdminCluster) -> None:
    cluster.nodes["n2"].metrics = text()
    (node,) = run("stats", "--node", "n2", "-o", "json").json["nodes"]
    assert (node["name"], node["answers"]) == ("n2", True)
    requests = next(family for family in node["metrics"] if family["name"] == "kvnode_requests")
    assert requests["type"] == "counter"
    assert requests["samples"][0] == {
        "name": "kvnode_requests_total",
        "labels": {"operation": "put", "consistency": "strong", "outcome": "OK"},
        "value": 1000.0,
    }
    assert (
        next(family for family in node["metrics"] if family["name"] == "kvnode_disk_free_bytes")["unit"]
        == "bytes"
    )


def test_stats_raw_prints_metrics_of_one_node(run: Run, cluster: AdminCluster) -> None:
    """The default is the first node that responds. Control characters are escaped."""
    cluster.nodes["n1"].metrics, cluster.nodes["n2"].metrics = text(puts=1), text(puts=2)
    assert run("stats", "--raw").out == text(puts=1)
    assert run("stats", "--raw", "--node", "n2").out == text(puts=2)
    cluster.nodes["n1"].metrics = 'kvnode_x{a="\x1b[2J"} 1\n'
    assert run("stats", "--raw").out == 'kvnode_x{a="\\x1b[2J"} 1\n'


def test_stats_of_an_unknown_node_are_a_usage_error(run: Run, cluster: AdminCluster) -> None:
    result = run("stats", "--node", "n9")
    assert result.code == 2
    assert "there is no node n9" in result.err
    assert "n1, n2, n3" in result.err


def test_stats_use_only_metrics_that_nodes_export() -> None:
    """Each metric name in the command is defined by the server or is a standard process metric."""
    names = re.findall(r'"((?:kvnode|process)_\w+)"|\'((?:kvnode|process)_\w+)\'', inspect.getsource(stats))
    asked = {SUFFIX.sub("", first or second) for first, second in names}
    known = {family.name for family in FAMILIES}
    assert len(asked) > 20
    assert {name for name in asked if name not in known} == {
        "process_cpu_seconds",
        "process_open_fds",
        "process_resident_memory_bytes",
    }
    assert len(ROWS) > 25


def test_histogram_percentile_matches_prometheus() -> None:
    """The value is interpolated within its bucket and capped at the last finite bound."""
    metrics = NodeMetrics(text(puts=100, failed=0, quick=50))
    name = "kvnode_request_duration_seconds"
    assert metrics.percentile(name, 25) == pytest.approx(0.0005)
    assert metrics.percentile(name, 75) == pytest.approx(0.001 + 0.099 / 2)
    assert metrics.percentile(name, 99, operation=frozenset(("get",))) is None
    assert NodeMetrics(text(puts=100, failed=0, quick=50, slower=900)).percentile(name, 99) == 0.1

"""Tests the `kvctl trace` commands with trace files and with a fake cluster over real gRPC."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.histories import interval_at
from tests.support.kvctl_runner import Run
from tests.support.synthetic_traces import (
    TRACE,
    Follower,
    Put,
    as_line,
    slow_put,
    trace_id_of,
    usual_puts,
    write,
)


@pytest.fixture
def file(tmp_path: Path) -> str:
    """Write a trace file with 30 typical puts and one slow put."""
    return str(write(tmp_path / "traces.jsonl", [*usual_puts(30), *slow_put().scene().spans], lines=4))


def test_list_shows_slowest_first_with_longest_stage(run: Run, file: str) -> None:
    result = run("trace", "list", file, "--limit", "2")
    rows = [line.split() for line in result.out.splitlines()]
    assert rows[0][:4] == ["TRACE", "OPERATION", "TIME", "NODE"]
    assert rows[1][0] == TRACE[:12]
    assert "42 ms waiting for fsync on n2" in result.out
    assert len(rows) == 3
    assert result.err == "showing 2 of 31; use --limit to see more\n"


def test_list_json_has_full_ids_and_milliseconds(run: Run, file: str) -> None:
    answer = run("trace", "list", file, "-n", "1", "-o", "json").json
    assert answer["total"] == 31
    assert answer["requests"] == [
        {
            "trace_id": TRACE,
            "span_id": answer["requests"][0]["span_id"],
            "started_at": "2023-11-14T22:13:20.000Z",
            "operation": "put",
            "consistency": "strong",
            "duration_ms": 52.22,
            "node": "n1",
            "shard": 3,
            "sampled_by": "slow",
            "error": "",
            "attempts": 1,
            "by_client": True,
            "worst": {"stage": "fsync", "node": "n2", "ms": 41.6},
        }
    ]


def test_list_applies_filters(run: Run, file: str) -> None:
    """An empty result prints a notice and is not an error."""
    assert [
        one["trace_id"]
        for one in run("trace", "list", file, "--sampled-by", "slow", "-o", "json").json["requests"]
    ] == [TRACE]
    assert (
        run("trace", "list", file, "--min-ms", "5", "--node", "n1", "--operation", "put", "-o", "json").json[
            "total"
        ]
        == 1
    )
    assert run("trace", "list", file, "--where", "shard=3", "-o", "json").json["total"] == 31
    result = run("trace", "list", file, "--errors")
    assert (result.code, result.out, result.err) == (
        0,
        "",
        "none of the 31 traced requests failed\n",
    )
    assert run("trace", "explain", file, "--errors").err == result.err
    assert "matches the filter" in run("trace", "critical-path", file, "--operation", "get").err


def test_list_without_spans_names_its_period(run: Run, cluster: AdminCluster) -> None:
    assert run("trace", "list", "--errors").err.startswith("no failed requests found")
    assert "last hour, unless --since" in run("trace", "list").err


def test_period_selects_the_requests_of_files(run: Run, file: str) -> None:
    period = ("--since", "2023-11-14T22:13:20.100", "--until", "2023-11-14T22:13:20.200", "-o", "json")
    assert (
        run("trace", "list", file, *period).json["total"]
        == run("latency", file, *period).json["requests"]
        == 10
    )


def test_latency_events_and_report_of_a_period_name_its_causes(run: Run, cluster: AdminCluster) -> None:
    interval = interval_at(-10 * 365 * 86_400, ms=400)
    times = {"from_ms": interval.from_ms, "to_ms": interval.to_ms}
    interval.episodes.add(cause="EPISODE_CAUSE_CONTENTION", description="a hot key", subject="stock", **times)
    cluster.nodes["n2"].history.intervals.append(interval)
    cluster.nodes["n3"].failing_rpcs.append("History")
    result = run("latency", "--since", "2017-01-01")
    assert "the history of n3 is missing" in result.err
    assert all(words in result.out for words in ("400 ms", "for 5.0 s, n2 had a hot key: key 'stock'"))
    assert [each["subject"] for each in run("events", "-o", "json").json["episodes"]] == ["stock"]
    assert "hot key" not in run("events", "--since", "1h").out
    assert "n2 had a hot key" in run("report", "--since", "2017-01-01", "-o", "-").out


@pytest.mark.parametrize("command", ["list", "explain", "critical-path"])
def test_filter_by_unknown_node_or_operation_is_rejected(
    run: Run, file: str, cluster: AdminCluster, command: str
) -> None:
    """An empty result would hide the typo. A known node or operation without spans is accepted."""
    result = run("trace", command, file, "--node", "n9")
    assert (result.code, result.err) == (2, "error: there is no node n9\nhint: the nodes are n1\n")
    result = run("trace", command, "--operation", "putt")
    assert (result.code, "batch, delete, deleteprefix" in result.err) == (2, True)
    assert run("trace", command, "--node", "n3", "--operation", "txn").code == 0


def test_list_warns_of_corrupt_lines(run: Run, tmp_path: Path, file: str) -> None:
    with Path(file).open("a") as end:
        end.write('{"resourceSpans":[{"reso')
    result = run("trace", "list", file, "-n", "1")
    assert result.code == 0
    assert "skipped 1 corrupt line" in result.err


def test_show_draws_and_explains_trace(run: Run, file: str) -> None:
    """A prefix of the id is enough. Output to a pipe has no colour codes."""
    out = run("trace", "show", "4bf9", file).out
    assert out.startswith(f"trace {TRACE}, started 2023-11-14T22:13:20.000Z\nspan ")
    assert "KV/Put" in out
    assert "42 of 52 ms waiting for fsync on n2 (usually 0.5" in out
    assert "\x1b" not in out


def test_show_json_includes_every_span(run: Run, file: str) -> None:
    answer = run("trace", "show", "4bf9", file, "-o", "json").json
    assert answer["spans"][0] == {
        "depth": 0,
        "name": "Put",
        "node": "",
        "start_ms": 0.0,
        "duration_ms": 52.22,
        "critical_ms": 0.0,
        "derived": False,
        "concurrent": False,
        "error": "",
    }
    assert sum(span["critical_ms"] for span in answer["spans"]) == pytest.approx(52.22)
    assert answer["explanation"].startswith("Put took 52 ms")


def test_show_of_unknown_trace_exits_with_1_and_prints_hint(run: Run, file: str) -> None:
    result = run("trace", "show", "5bf9", file)
    assert result.code == 1
    assert (
        result.err
        == "error: no trace id starts with '5bf9'\nhint: run kvctl trace list to see the available traces\n"
    )


def test_explain_by_id_and_by_slowest_agree(run: Run, file: str) -> None:
    sentence = run("trace", "explain", "4bf9", file).out
    assert "n3 was FAILED, so n2 was needed for the quorum." in sentence
    assert run("trace", "explain", file, "--slowest", "1").out == sentence
    assert len(run("trace", "explain", file).out.splitlines()) == 3
    (one,) = run("trace", "explain", "4bf9", file, "-o", "json").json["explanations"]
    assert one["parts"][0] == {
        "stage": "fsync",
        "node": "n2",
        "ms": 41.6,
        "typical_ms": pytest.approx(0.52, abs=0.01),
        "description": "waiting for fsync on n2",
    }
    assert one["causes"] == ["n3 was FAILED, so n2 was needed for the quorum"]
    assert run("trace", "explain", "4bf9", file, "--slowest", "2").code == 2


def test_critical_path_of_one_trace_sums_to_its_duration(run: Run, file: str) -> None:
    answer = run("trace", "critical-path", "4bf9", file, "-o", "json").json
    assert sum(step["self_ms"] for step in answer["steps"]) == pytest.approx(answer["duration_ms"])
    assert [step["stage"] for step in answer["steps"]][:3] == ["client.queue", "transit", "admission"]
    assert "waiting for fsync on n2" in run("trace", "critical-path", "4bf9", file).out


def test_critical_path_shares_of_all_traces_sum_to_one(run: Run, file: str) -> None:
    answer = run("trace", "critical-path", file, "-o", "json").json
    assert answer["requests"] == 31
    assert sum(part["share"] for part in answer["parts"]) == pytest.approx(1, abs=0.001)
    assert run("trace", "critical-path", file).out.startswith("Critical paths of 31 requests\n")


def test_diff_of_two_files_names_slower_stage(run: Run, tmp_path: Path, file: str) -> None:
    after = str(write(tmp_path / "after.jsonl", usual_puts(30, put=Put(fsync=5))))
    result = run("trace", "diff", file, after)
    assert result.out.startswith("Put (strong): slower, median 1.2 ms → 5.9 ms (+377%)")
    assert "fsync" in result.out.splitlines()[0]
    (one,) = run("trace", "diff", file, after, "-o", "json").json["differences"]
    assert (one["stages"][0]["stage"], one["stages"][0]["verdict"]) == ("", "slower")


def test_diff_of_two_conditions_compares_leaders(run: Run, tmp_path: Path) -> None:
    """`--a` and `--b` select two sets from the same files and must be given together."""
    followers = {"n1": Follower(), "n3": Follower(fsync=0.6, quorum=False)}
    other = Put(leader="n2", followers=followers)
    path = str(write(tmp_path / "traces.jsonl", [*usual_puts(20), *usual_puts(20, first=50, put=other)]))
    assert "within noise" in run("trace", "diff", path, "--a", "node=n1", "--b", "node=n2").out
    assert run("trace", "diff", path, "--a", "node=n1").code == 2
    assert run("trace", "diff", path).code == 2
    assert (
        "no kind of request in common" in run("trace", "diff", path, "--a", "node=n1", "--b", "node=n9").err
    )


def test_sql_runs_custom_query(run: Run, file: str) -> None:
    query = "select sampled_by, count(*) as requests from requests group by sampled_by order by sampled_by"
    assert run("trace", "sql", query, file, "-o", "json").json == [
        {"sampled_by": "sampled", "requests": 30},
        {"sampled_by": "slow", "requests": 1},
    ]
    assert run("trace", "sql", query, file).out.split() == [
        "SAMPLED_BY",
        "REQUESTS",
        "sampled",
        "30",
        "slow",
        "1",
    ]
    result = run("trace", "sql", "selekt 1", file)
    assert result.code == 2
    assert "syntax error" in result.err


def test_traces_of_live_nodes_are_merged(run: Run, cluster: AdminCluster) -> None:
    """Duplicate spans count once, and an unreachable node is named."""
    spans = slow_put().scene().spans
    cluster.nodes["n1"].trace_lines = [as_line(spans)]
    cluster.nodes["n2"].trace_lines = [as_line(spans[:3]), as_line(usual_puts(2))]
    answer = run("trace", "list", "-o", "json").json
    assert answer["requests"][0]["trace_id"] == TRACE
    assert answer["total"] == 3
    cluster.nodes["n2"].failing_rpcs.append("Traces")
    result = run("trace", "list", "-o", "json")
    assert result.json["total"] == 1
    assert "the spans of n2 are missing: " in result.err


def test_unreachable_cluster_error_suggests_trace_files(run: Run) -> None:
    result = run("trace", "list", "-e", "127.0.0.1:9")
    assert result.code == 4
    assert "or pass trace files" in result.err


def test_trace_commands_reject_invalid_arguments(run: Run, file: str) -> None:
    for arguments in (
        ("show", "nothing-such"),
        ("show", file),
        ("show", "4b", "5b", file),
        ("critical-path", "4b", "5b", file),
        ("list", file, "--since", "soon"),
        ("list", file, "--sampled-by", "often"),
        ("list", file, "--where", "shard ="),
    ):
        result = run("trace", *arguments)
        assert result.code == 2, arguments
        assert "\nhint: " in result.err
    assert run("trace", "list", f"{file}x").code == 2


def test_ids_of_synthetic_traces_are_hexadecimal() -> None:
    """The test helpers must produce ids in the same format as real nodes."""
    assert len(trace_id_of(7)) == len(TRACE) == 32
    assert int(trace_id_of(7), 16)


@pytest.mark.parametrize("command", ["trace explain", "report", "ui"])
def test_command_says_how_to_install_duckdb(
    run: Run, command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The Debian package omits DuckDB."""
    monkeypatch.setitem(sys.modules, "duckdb", None)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "traces.jsonl").touch()
    result = run(*command.split(), "traces.jsonl")
    assert (result.code, "needs DuckDB" in result.err) == (2, True)
    assert 'pip install "./client[cli]"' in result.err

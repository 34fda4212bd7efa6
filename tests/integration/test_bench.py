"""Tests `kvctl bench` as a subprocess against one real node."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

from hdrh.histogram import HdrHistogram
from hdrh.log import HistogramLogReader

from kvctl.playground.cluster import Playground
from tests.support import harness


def start(cluster: Playground, *arguments: str) -> subprocess.Popen[str]:
    """Start `kvctl bench` in a new session, so that a test can signal its process group."""
    command = [
        sys.executable,
        "-m",
        "kvctl",
        "bench",
        "-e",
        ",".join(cluster.endpoints),
        "--transport",
        harness.TRANSPORT,
    ]
    return subprocess.Popen(
        [*command, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def finish(program: subprocess.Popen[str], code: int = 0) -> str:
    """Wait for the program, assert that it exits with `code`, and return its output."""
    out, err = program.communicate(timeout=60)
    assert program.returncode == code, err
    return out


def has_processes(group: int) -> bool:
    """Return True if the process group still has a process."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    return True


def counts_in(path: Path) -> Counter[str]:
    """Return the number of latencies in an HdrHistogram log, by tag."""
    reader = HistogramLogReader(str(path), HdrHistogram(1, 3_600_000_000_000, 3))
    counts = Counter[str]()
    while (histogram := reader.get_next_interval_histogram()) is not None:
        counts[histogram.get_tag()] += histogram.get_total_count()
    reader.close()
    return counts


def test_two_process_bench_matches_its_histogram_log_and_cleans_up(node: Playground, tmp_path: Path) -> None:
    """The JSON result, the timeline and the HdrHistogram log agree on a run with every kind of operation."""
    log = tmp_path / "bench.hlog"
    spans = tmp_path / "spans.jsonl"
    mix = "read=50,write=20,delete=5,cas=10,txn=10,range=5"
    load = (
        "--rate",
        "200",
        "--duration",
        "2s",
        "--warmup",
        "200ms",
        "--processes",
        "2",
        "--concurrency",
        "64",
        "--mix",
        mix,
    )
    data = ("--keys", "300", "--distribution", "zipf", "--value-size", "10-1000", "--clean")
    results = ("--hdr", str(log), "--interval", "500ms", "--timeline", "-o", "json", "--traces", str(spans))
    out = finish(start(node, *load, *data, *results, "--sample-ratio", "0.5"))
    found: dict[str, Any] = json.loads(out)
    total = found["total"]
    kinds = found["operations"]
    assert list(kinds) == ["read", "write", "delete", "cas", "txn", "range"]
    # Concurrent writers of a hot key are expected to conflict.
    assert set(total["errors"]) <= {"COMPARE_FAILED", "CONFLICT"}
    assert total["outcome_unknown"] == 0
    # The Poisson arrivals have a mean of 400, and the bounds are 10 standard deviations away.
    assert 200 < total["count"] + total["not_started"] < 600
    assert total["count"] == sum(kind["count"] for kind in kinds.values())
    expected = {name: kind["count"] + kind["not_started"] for name, kind in kinds.items()}
    assert counts_in(log) == {name: count for name, count in expected.items() if count}
    assert [line["at_s"] for line in found["timeline"]] == [0.0, 0.5, 1.0, 1.5]
    assert found["measured_s"] == 2.0
    assert (len(found["generator"]["cpu_shares"]), found["interrupted"]) == (2, False)
    assert (
        0
        < kinds["read"]["latency_ms"]["min"]
        <= kinds["read"]["latency_ms"]["p50"]
        <= kinds["read"]["latency_ms"]["max"]
    )
    written = [json.loads(line) for line in spans.read_text().splitlines()]
    scopes = [
        scope for line in written for resource in line["resourceSpans"] for scope in resource["scopeSpans"]
    ]
    names = {span["name"] for scope in scopes for span in scope["spans"]}
    assert {"Get", "Put", "Txn"} <= names
    with harness.connect_sync(node) as client:
        assert client.count(prefix="bench/") == 0


def test_bench_runs_exactly_the_requested_number_of_operations(node: Playground) -> None:
    """The run is closed-loop, and without --clean its keys remain."""
    found = json.loads(
        finish(start(node, "--operations", "101", "--concurrency", "8", "--keys", "50", "-o", "json"))
    )
    assert found["total"]["count"] == 101
    assert found["total"]["not_found"] == 0
    assert (found["latency_from"], found["intended_per_second"]) == ("actual start", None)
    with harness.connect_sync(node) as client:
        assert [item.key for item in client.range(prefix="bench/")] == [
            b"bench/%08d" % number for number in range(50)
        ]


def test_bench_interrupted_by_ctrl_c_prints_partial_results(node: Playground, tmp_path: Path) -> None:
    """The command exits with 130 and leaves no worker process behind."""
    log = tmp_path / "bench.hlog"
    program = start(
        node, "--duration", "10min", "--warmup", "0", "--keys", "20", "--hdr", str(log), "--interval", "100ms"
    )
    harness.until(lambda: log.exists() and "Tag=" in log.read_text(), what="a measured interval")
    os.killpg(program.pid, signal.SIGINT)  # A terminal signals the whole process group.
    out = finish(program, 130)
    assert "Interrupted by Ctrl-C after" in out
    rows = {
        line.split()[0]: line.split()
        for line in out.splitlines()
        if line.startswith(("read", "write", "all"))
    }
    assert int(rows["all"][1].replace(",", "")) == sum(counts_in(log).values()) > 0
    harness.until(lambda: not has_processes(program.pid), what="all processes to exit")

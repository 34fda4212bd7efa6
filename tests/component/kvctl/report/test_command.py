"""Tests `kvctl report` with trace files and with a fake cluster over real gRPC."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2, observability_pb2
from kvctl.playground.cluster import free_base_port
from tests.component.kvctl.admin_cluster import AdminCluster, AdminNode, serving
from tests.support.kvctl_runner import Run
from tests.support.reports import AT_MS, ParsedPage, histogram
from tests.support.synthetic_traces import as_line, slow_put, trace_id_of, usual_puts, write


class ReportNode(AdminNode):
    """A fake node whose Availability RPC returns `record` and can be made to fail."""

    record = cluster_pb2.AvailabilityResponse()

    async def Availability(self, request: cluster_pb2.AvailabilityRequest, context: Any) -> Any:
        return await self._serve(
            "Availability", context, lambda: self.answer_or_fail("Availability", self.record)
        )


@pytest.fixture
def cluster(run: Run, monkeypatch: pytest.MonkeyPatch) -> Iterator[AdminCluster]:
    """Start three nodes that have served 1,000 puts each. n1 and n3 saw n2 fail for ten seconds."""
    fake = AdminCluster()
    fake.nodes = {name: ReportNode(fake, name) for name in fake.nodes}
    for name, node in fake.nodes.items():
        assert isinstance(node, ReportNode)
        node.latency = observability_pb2.LatencyResponse(
            node=name, incarnation=1, at_ms=AT_MS + 60_000, since_ms=AT_MS
        )
        node.latency.series.add(
            operation="put", consistency=kv_pb2.CONSISTENCY_STRONG, histogram=histogram([2000] * 1000).to_pb()
        )
        node.record = record(name)
        node.trace_lines = [as_line(slow_put().scene(trace_id_of(900 + int(name[1:]))).spans)]
    with serving(fake):
        monkeypatch.setenv("KVCTL_ENDPOINTS", fake.endpoints)
        yield fake


def record(name: str) -> cluster_pb2.AvailabilityResponse:
    """Return the availability record of the node `name`."""
    made = cluster_pb2.AvailabilityResponse(node=name, at_ms=AT_MS + 60_000, started_ms=AT_MS)
    active = message_pb2.NODE_STATE_ACTIVE
    failed = message_pb2.NODE_STATE_FAILED
    for other in ("n1", "n2", "n3"):
        made.events.add(node=other, to=active, at_ms=AT_MS + 100, incarnation=1, why="heard")
    if name != "n2":
        made.events.add(
            node="n2",
            **{"from": active},
            to=failed,
            at_ms=AT_MS + 20_000,
            incarnation=1,
            why="silent",
            silent_ms=0,
        )
        made.events.add(
            node="n2", **{"from": failed}, to=active, at_ms=AT_MS + 30_000, incarnation=1, why="heard"
        )
    made.outcomes.add(operation="put", consistency=kv_pb2.CONSISTENCY_STRONG, outcome="OK", count=999)
    made.outcomes.add(operation="put", consistency=kv_pb2.CONSISTENCY_STRONG, outcome="NO_LEADER", count=1)
    return made


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Write a trace file with 30 typical puts and one slow put."""
    return write(tmp_path / "traces.jsonl", [*usual_puts(30), *slow_put().scene().spans], lines=4)


def test_report_of_trace_file_writes_one_page(run: Run, file: Path, tmp_path: Path) -> None:
    """The command prints the page's path and size, and leaves no other file behind."""
    target = tmp_path / "out" / "page.html"
    target.parent.mkdir()
    result = run("report", str(file), "-o", str(target))
    assert (result.code, result.err) == (0, "")
    assert result.out.startswith(f"{target}: ")
    assert result.out.endswith(" KiB\n")
    assert [one.name for one in target.parent.iterdir()] == ["page.html"]
    text = ParsedPage(target.read_text()).all("main")[0].text
    assert (
        "42 of 52 ms waiting for fsync on n2 (usually 0.52 ms); "
        "n3 was FAILED, so n2 was needed for the quorum." in text
    )
    assert "Trace files do not record" in text


def test_report_json_names_the_page(run: Run, file: Path, tmp_path: Path) -> None:
    """After `report`, `-o` names the page, so the output format goes before the command."""
    target = tmp_path / "page.html"
    answer = run("-o", "json", "report", str(file), "-o", str(target)).json
    assert answer == {"file": str(target), "size_bytes": target.stat().st_size, "requests": 31}


@pytest.mark.slow
def test_report_writes_to_stdout_with_dash(file: Path) -> None:
    made = subprocess.run(
        [sys.executable, "-m", "kvctl", "report", str(file), "-o", "-"],
        capture_output=True,
        check=True,
        timeout=60,
    )
    assert made.stdout.startswith(b"<!doctype html>")
    assert made.stdout.endswith(b"</html>\n")


def test_failed_report_keeps_previous_page(run: Run, file: Path, tmp_path: Path) -> None:
    target = tmp_path / "page.html"
    target.write_text("before")
    assert run("report", str(tmp_path / "missing.jsonl"), "-o", str(target)).code == 2
    assert target.read_text() == "before"
    assert run("report", str(file), "-o", str(target)).code == 0
    assert target.read_text().startswith("<!doctype html>")


@pytest.mark.parametrize("target", [".", "missing/page.html"])
def test_report_to_unwritable_path_is_usage_error(run: Run, file: Path, tmp_path: Path, target: str) -> None:
    """The target is a directory, or its parent does not exist."""
    result = run("report", str(file), "-o", str(tmp_path / target))
    assert result.code == 2
    assert str(tmp_path) in result.err
    assert "Traceback" not in result.err


def test_report_of_unreachable_cluster_fails_without_writing_a_page(run: Run, tmp_path: Path) -> None:
    target = tmp_path / "page.html"
    result = run("report", "-e", f"127.0.0.1:{free_base_port(1)}", "-o", str(target))
    assert result.code == 4
    assert not target.exists()


def test_report_of_cluster_merges_data_of_all_nodes(run: Run, cluster: AdminCluster, tmp_path: Path) -> None:
    """The page combines the nodes' counts, availability records and traces."""
    target = tmp_path / "page.html"
    result = run("report", "-o", str(target))
    assert (result.code, result.err) == (0, "")
    parsed = ParsedPage(target.read_text())
    rows = [row.words for row in parsed.all("tr")]
    assert "put strong 3,000" + 6 * " 2.0 ms" in rows
    assert "put strong 99.9 % 2,997 3 OK 2,997 NO_LEADER 3" in rows
    assert "n2 failed at 22:13:40 UTC on 14 Nov and was down for 10.0 s" in parsed.all(id="findings")[0].text
    assert "22:13:40 UTC on 14 Nov n2 10.0 s failure silent" in rows
    assert len(parsed.all("details", "slow")) == 3


def test_report_names_unresponsive_node(run: Run, cluster: AdminCluster, tmp_path: Path) -> None:
    """The node is named on stderr and in the page, and the other nodes' data is still shown."""
    target = tmp_path / "page.html"
    silent = cluster.nodes["n3"]
    assert isinstance(silent, ReportNode)
    silent.failing_rpcs = {"Latency"}
    result = run("report", "-o", str(target))
    assert result.code == 0
    assert result.err.startswith("no data for n3: ")
    parsed = ParsedPage(target.read_text())
    assert "n3 did not respond" in parsed.all(id="findings")[0].text
    assert any(row.words.startswith("put strong 2,000") for row in parsed.all("tr"))


@pytest.mark.slow
def test_report_of_files_queries_cluster_only_if_endpoints_are_passed(
    run: Run, cluster: AdminCluster, file: Path, tmp_path: Path
) -> None:
    """The cluster in KVCTL_ENDPOINTS may not be the one that wrote the files."""
    target = tmp_path / "page.html"
    run("report", str(file), "-o", str(target))
    assert "Trace files do not record" in target.read_text()
    run("report", str(file), "-e", cluster.endpoints, "-o", str(target))
    text = ParsedPage(target.read_text()).all("main")[0].text
    assert "Trace files do not record" not in text
    assert "of 34 requests" in text


def test_report_of_files_succeeds_if_cluster_is_unreachable(run: Run, file: Path, tmp_path: Path) -> None:
    target = tmp_path / "page.html"
    result = run("report", str(file), "-e", f"127.0.0.1:{free_base_port(1)}", "-o", str(target))
    assert result.code == 0
    assert "the cluster" in result.err
    assert "the cluster did not respond" in ParsedPage(target.read_text()).all(id="findings")[0].text


@pytest.mark.slow
def test_report_draws_requested_number_of_slow_requests(run: Run, file: Path, tmp_path: Path) -> None:
    """At least three requests of each kind are always drawn."""
    target = tmp_path / "page.html"
    for wanted, drawn in ((1, 3), (10, 10), (100, 31)):
        run("report", str(file), "-n", str(wanted), "-o", str(target))
        assert len(ParsedPage(target.read_text()).all("details", "slow")) == drawn
    assert run("report", str(file), "-n", "0", "-o", str(target)).code == 2

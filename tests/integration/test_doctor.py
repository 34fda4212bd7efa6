"""Tests `kvnode doctor` against real nodes that are healthy, stopped or misconfigured."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from typing import Any

from kvctl.playground.cluster import Playground
from kvnode import __version__
from tests.support import harness
from tests.support.cluster import start_cluster

HOST_CHECKS = {"sync latency", "disk space", "clock", "memory", "open files", "file system", "software"}
"""The checks whose result depends on the host rather than on the test."""


def command(cluster: Playground, name: str, *more: str) -> list[str]:
    """Return the command line that runs the doctor for one node."""
    return [
        sys.executable,
        "-m",
        "kvnode",
        "doctor",
        "--config",
        str(cluster.node(name).config_path),
        "-o",
        "json",
        *more,
    ]


def run_doctor(cluster: Playground, name: str, *more: str) -> dict[str, dict[str, Any]]:
    """Run the doctor, check its exit code and that standard error is empty, and return findings by name."""
    directory = cluster.node(name).config_path.parent
    done = subprocess.run(
        command(cluster, name, *more), capture_output=True, text=True, timeout=60, check=False, cwd=directory
    )
    assert done.stderr == ""
    result = json.loads(done.stdout)
    assert done.returncode == (1 if result["problems"] else 0)
    assert result["problems"] == sum(finding["severity"] == "problem" for finding in result["findings"])
    return {finding["name"]: finding for finding in result["findings"]}


def outcome(found: dict[str, dict[str, Any]]) -> dict[str, str]:
    """Return the severity of each check that does not depend on the host."""
    return {name: finding["severity"] for name, finding in found.items() if name not in HOST_CHECKS}


def test_doctor_finds_no_problem_in_healthy_cluster(cluster: Playground) -> None:
    """The doctor recognizes the node's own process and port, reaches its peers, and disturbs no node."""
    pids = {node.name: node.pid for node in cluster.nodes}
    for name in ("n1", "n2"):
        found = run_doctor(cluster, name)
        others = {f"peer {other}" for other in cluster.names if other != name}
        good = {"data directory", "data format", "port", "metrics port", "clocks of peers", *others}
        assert outcome(found) == {
            **dict.fromkeys(good, "ok"),
            "configuration": "warning",
            "log": "skipped",
        }, found
        assert found["configuration"]["found"].startswith("log.level is debug")
        assert f"in use by process {pids[name]}" in found["data directory"]["found"]
        assert (
            f"{cluster.node(name).address} is in use by this node: kvnode {__version__}"
            in found["port"]["found"]
        )
        assert f"(of process {pids[name]})" in found["open files"]["found"]
        assert "writes of 4 KiB: p50 " in found["sync latency"]["found"]
        assert sorted(path.name for path in cluster.node(name).data_path.glob("*doctor*")) == []
    assert {node.name: node.pid for node in cluster.nodes} == pids
    harness.await_agreement(cluster)


def test_doctor_reports_stopped_node(cluster: Playground) -> None:
    """A peer's doctor warns about the stopped node. The node's own doctor checks its files, read-only."""
    cluster.stop("n3")
    from_peer = run_doctor(cluster, "n1")
    assert outcome(from_peer)["peer n3"] == "warning"
    assert "connection refused" in from_peer["peer n3"]["found"]
    assert "Start n3" in from_peer["peer n3"]["advice"]
    assert outcome(from_peer)["peer n2"] == "ok"
    before = {path: path.stat().st_mtime_ns for path in cluster.node("n3").data_path.rglob("*")}
    itself = run_doctor(cluster, "n3")
    wanted = ("data directory", "data format", "identity", "log", "store", "port", "peer n1", "peer n2")
    assert {name: outcome(itself)[name] for name in wanted} == dict.fromkeys(wanted, "ok"), itself
    assert "not in use" in itself["data directory"]["found"]
    assert itself["identity"]["found"].startswith("node n3 of cluster ")
    assert {
        path: path.stat().st_mtime_ns for path in cluster.node("n3").data_path.rglob("*") if path.is_file()
    } == {path: time for path, time in before.items() if path.is_file()}


def test_doctor_reports_foreign_node_at_peer_address(cluster: Playground) -> None:
    """The foreign node's clock is left out of the clock check."""
    with start_cluster(1) as foreign:
        address = foreign.node("n1").address
        found = run_doctor(cluster, "n1", "--cluster.members.n2", address)
    assert found["peer n2"]["severity"] == "problem"
    assert found["peer n2"]["found"].startswith(f"{address}: node n1 of cluster ")
    assert "nodes of different clusters reject each other" in found["peer n2"]["advice"]
    assert "n2" not in found["clocks of peers"]["found"]
    assert (
        found["addresses"]["found"]
        == f"the cluster map has n2 at {cluster.node('n2').address}, but cluster.members.n2 is {address}"
    )


def test_doctor_names_process_that_uses_the_port(cluster: Playground) -> None:
    cluster.stop("n3")
    host, _, port = cluster.node("n3").address.rpartition(":")
    with socket.create_server((host, int(port))):
        found = run_doctor(cluster, "n3")
    assert found["port"]["severity"] == "problem"
    assert f"is in use by process {os.getpid()} (" in found["port"]["found"]
    assert "change its port" in found["port"]["advice"]


def test_doctor_names_release_that_reads_newer_data_format(cluster: Playground) -> None:
    """The doctor skips the other checks of the directory's contents."""
    cluster.stop("n3")
    format_file = cluster.node("n3").data_path / "FORMAT"
    original = format_file.read_text()
    format_file.write_text("kvnode data format 9\nwritten by kvnode 9.1.0\n")
    try:
        found = run_doctor(cluster, "n3")
    finally:
        format_file.write_text(original)
    assert found["data format"]["severity"] == "problem"
    assert "has data format 9" in found["data format"]["found"]
    assert "Install kvnode 9.1.0" in found["data format"]["advice"]
    assert not {"identity", "log", "store"} & set(found)


def test_doctor_does_not_prevent_concurrent_node_start(cluster: Playground) -> None:
    """The doctor never takes the data directory's lock or the node's port."""
    cluster.stop("n2")
    doctors = [subprocess.Popen(command(cluster, "n2"), stdout=subprocess.PIPE) for _ in range(2)]
    try:
        cluster.start("n2")
    finally:
        results = [json.loads(doctor.communicate(timeout=60)[0]) for doctor in doctors]
    harness.wait_caught_up(cluster, "n2")
    assert [result["node"] for result in results] == ["n2", "n2"]

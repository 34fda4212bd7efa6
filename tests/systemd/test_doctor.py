"""Tests for `kvnode doctor` run by root, for services that run as their own user."""

from __future__ import annotations

import json
from typing import Any

from tests.systemd.deployment import Deployment

DOCTOR = ("kvnode", "doctor", "-o", "json", "--config")


def _run_doctor(host: Deployment, name: str) -> dict[str, dict[str, Any]]:
    done = host.machine.run(*DOCTOR, f"/etc/kvnode/{name}.toml", check=False)
    report = json.loads(done.stdout)
    assert report["user"] == "kvnode"
    assert done.returncode == (1 if report["problems"] else 0)
    return {finding["name"]: finding for finding in reversed(report["findings"])}


def test_doctor_checks_a_running_service_as_its_user(host: Deployment) -> None:
    """The doctor finds the service's user and process, and checks that process's limits, port and peers."""
    host.start_all()
    pid = host.pid("n1")
    found = _run_doctor(host, "n1")
    good = (
        "configuration",
        "data directory",
        "data format",
        "port",
        "peer n2",
        "peer n3",
        "clocks of peers",
        "open files",
    )
    for name in good:
        assert found[name]["severity"] == "ok", found[name]
    assert found["data directory"]["found"] == (
        f"/var/lib/kvnode/n1 for user kvnode, checked by root, in use by process {pid}"
    )
    assert f"(of process {pid})" in found["open files"]["found"]
    assert host.pid("n1") == pid


def test_doctor_finds_permissions_that_would_keep_a_service_from_starting(host: Deployment) -> None:
    """Root owns the configuration and a data file. The advised command repairs the data directory."""
    machine = host.machine
    host.start_all()
    host.stop("n3")
    found = _run_doctor(host, "n3")
    assert [found[name]["severity"] for name in ("identity", "log", "store", "port")] == ["ok"] * 4
    machine.run("chown", "root:root", "/var/lib/kvnode/n3/ballast", "/etc/kvnode/n3.toml")
    try:
        failed = machine.run(*DOCTOR, "/etc/kvnode/n3.toml", check=False)
        report = [
            finding for finding in json.loads(failed.stdout)["findings"] if finding["severity"] == "problem"
        ]
    finally:
        machine.run("chgrp", "kvnode", "/etc/kvnode/n3.toml")
    assert [finding["name"] for finding in report][:2] == ["configuration", "data directory"]
    assert "/etc/kvnode/n3.toml cannot be read by kvnode" in report[0]["found"]
    assert "/var/lib/kvnode/n3/ballast belongs to root and is not writable by kvnode" in report[1]["found"]
    machine.run("sh", "-c", report[1]["advice"].removeprefix("As root: "))
    host.start("n3")


def test_doctor_assumes_the_units_user_before_the_first_start(host: Deployment) -> None:
    """The data directory does not exist yet, and systemd will create it for that user."""
    host.write_configuration("fresh", alone_at="127.0.0.1:7409")
    found = _run_doctor(host, "fresh")
    assert "a systemd unit with StateDirectory= creates it" in found["data directory"]["found"]
    assert found["port"]["severity"] == "ok"

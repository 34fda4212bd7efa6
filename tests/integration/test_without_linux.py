"""Tests the demo, the playground and the fixtures in processes that lack Linux's own calls and /proc."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from kvctl.playground.cluster import free_base_port
from tests.support.other_systems import environment_like

pytestmark = pytest.mark.any_transport

PROJECT = """
def test_expiry_after_a_crash(kv, kvnode_server, advance_time):
    kv.put("session", "ada", ttl=3600, timeout=60)
    kvnode_server.kill_leader()
    kvnode_server.restart()
    assert kv.get("session", timeout=60).text == "ada"
    advance_time(3600)
    assert kv.get("session", timeout=60) is None
"""


def run(directory: Path, module: str, *arguments: str, codes: tuple[int, ...] = (0,)) -> str:
    """Run a module as if on macOS, check its exit code, and return its output."""
    environment = environment_like("macos") | {"XDG_STATE_HOME": str(directory)}
    command = [sys.executable, "-m", module, *arguments]
    done = subprocess.run(command, env=environment, cwd=directory, capture_output=True, text=True)
    assert done.returncode in codes, done.stdout + done.stderr
    return done.stdout


def test_demo_verifies_its_claims(tmp_path: Path) -> None:
    run(tmp_path, "kvctl", "demo")


def test_fixtures_run_a_node(tmp_path: Path) -> None:
    (tmp_path / "test_project.py").write_text(PROJECT)
    assert "1 passed" in run(tmp_path, "pytest", "-q", f"--basetemp={tmp_path / 'temporary'}")


def test_playground_controls_nodes_that_an_earlier_command_started(tmp_path: Path) -> None:
    def kvctl(*words: str, codes: tuple[int, ...] = (0,)) -> Any:
        return json.loads(run(tmp_path, "kvctl", "-o", "json", *words, codes=codes))

    try:
        (node,) = kvctl("cluster", "up", "--nodes", "1", "--base-port", str(free_base_port(1)))["nodes"]
        kvctl("cluster", "pause", "n1")
        assert kvctl("cluster", "status", "-t", "0.1", codes=(0, 4))["nodes"][0]["state"] == "paused"
        kvctl("cluster", "resume", "n1")
        assert kvctl("status", "-t", "60")["nodes"][0]["memory_bytes"] > 1 << 20
        report = run(tmp_path, "kvnode", "doctor", "--config", node["config"], codes=(0, 1))
        assert not re.search("the check failed|not in use|in use by another process", report), report
    finally:
        run(tmp_path, "kvctl", "cluster", "down", codes=(0, 8))
    assert kvctl("cluster", "status", codes=(0, 4))["nodes"][0]["state"] == "stopped"

"""Tests the fixtures of kvtesting by running pytest on small projects."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.doc_examples import examples

pytestmark = pytest.mark.any_transport

ASYNC_TEST = """
import asyncio, pytest

{marker}
@pytest.mark.parametrize("round", range(2))
async def test_client(async_kv, kv, round):
    assert (await async_kv.increment("n")).value == 1
    assert kv.get("n").text == "1"
    assert await async_kv.lock("lock", ttl=3600).acquire()
"""


def run_pytest(directory: Path, code: str, *options: str) -> str:
    """Run pytest on one module in a new process, where only the entry point can provide the fixtures."""
    (directory / "pytest.ini").write_text("[pytest]\nasyncio_default_fixture_loop_scope = function\n")
    (directory / "test_project.py").write_text(code)
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={directory / 'temporary'}", *options]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    ended = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    return ended.stdout + ended.stderr


def assert_all_pass(output: str, count: int) -> None:
    assert f"\n{count} passed in " in output, output


def test_examples_of_the_documentation_pass(tmp_path: Path) -> None:
    code = "\n".join(example.code for example in examples("testing.md"))
    assert_all_pass(run_pytest(tmp_path, code), code.count("def test_"))


@pytest.mark.parametrize(
    ("marker", "options"),
    [
        ("@pytest.mark.asyncio", "--asyncio-mode=strict"),
        ("", "--asyncio-mode=auto -p no:anyio"),
        ("@pytest.mark.asyncio(loop_scope='module')", ""),
        ("", "--asyncio-mode=auto -o asyncio_default_test_loop_scope=session"),
        ("@pytest.mark.anyio", "-k asyncio"),
        ("@pytest.mark.anyio", "-k asyncio -p no:asyncio -W ignore::pytest.PytestConfigWarning"),
    ],
    ids=["strict", "auto", "module loop", "session loop", "anyio beside pytest-asyncio", "anyio alone"],
)
def test_async_client_runs_on_the_loop_of_its_test(tmp_path: Path, marker: str, options: str) -> None:
    output = run_pytest(tmp_path, ASYNC_TEST.format(marker=marker), *options.split())
    assert_all_pass(output, 2)


def test_each_xdist_worker_has_one_node_and_each_test_one_namespace(tmp_path: Path) -> None:
    """The workers have the same random seed, as they do under pytest-randomly."""
    code = """
import os, pathlib, random, pytest

random.seed(0)

@pytest.mark.parametrize("round", range(2))
def test_url(kvnode_url, worker_id, round):
    assert os.environ["KVCLIENT_URL"] == kvnode_url
    pathlib.Path(f"{worker_id}-{round}.url").write_text(kvnode_url)
"""
    assert_all_pass(run_pytest(tmp_path, code, "-n2", "--dist=each"), 4)
    urls = {file.read_text() for file in tmp_path.glob("*.url")}
    assert (len(urls), len({url.rpartition("/")[0] for url in urls})) == (4, 2)


def test_killed_nodes_are_restarted_for_the_next_test(tmp_path: Path) -> None:
    """Without the restart, the second round would kill the majority."""
    code = """
import kvclient, pytest

@pytest.mark.parametrize("round", range(2))
def test_kill(kvnode_cluster, round):
    kvnode_cluster.kill_leader()
    with kvclient.connect_sync(kvnode_cluster.url + "?timeout=60") as kv:
        assert kv.increment("n").value == round + 1
"""
    assert_all_pass(run_pytest(tmp_path, code), 2)


@pytest.mark.parametrize("scope", [None, "module", "function"])
def test_killed_single_node_is_restarted_for_the_next_test(tmp_path: Path, scope: str | None) -> None:
    override = f"""
@pytest.fixture(scope={scope!r})
def kvnode_server():
    with kvtesting.run_node() as node:
        yield node
"""
    code = f"""
import kvtesting, psutil, pytest
{override if scope else ""}
def test_kill(kvnode_server):
    kvnode_server.kill_leader()

def test_next(kv):
    kv.put("key", "value", timeout=60)
    assert len(psutil.Process().children()) == 1
"""
    assert_all_pass(run_pytest(tmp_path, code), 2)


def test_unused_plugin_imports_nothing_else_of_the_project(tmp_path: Path) -> None:
    code = """
import sys

def test_modules():
    assert "kvtesting.plugin" in sys.modules
    assert not {"grpc", "kvapi", "kvclient", "kvcommon", "kvctl", "kvnode", "psutil"} & sys.modules.keys()
"""
    assert_all_pass(run_pytest(tmp_path, code, "-p", "no:xdist"), 1)


def test_async_client_in_a_blocking_test_names_the_right_fixture(tmp_path: Path) -> None:
    assert "In a blocking test, use the fixture kv" in run_pytest(tmp_path, "def test_it(async_kv): pass")


def test_missing_server_is_reported_with_the_command_that_installs_it(tmp_path: Path) -> None:
    """psutil is hidden too, because the SDK does not depend on it."""
    code = "import sys\nsys.modules.update(kvnode=None, psutil=None)\ndef test_it(kv): pass"
    assert "ClusterError: cannot start a node: only the SDK" in run_pytest(tmp_path, code, "--tb=line")


def test_fixtures_leave_an_existing_cluster_as_they_found_it(
    tmp_path: Path, node: Playground, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The project has no server, deletes all keys that it can reach, and tries to control the nodes."""
    code = """
import os, sys
sys.modules.update(kvnode=None, psutil=None)
import kvclient, pytest

@pytest.mark.parametrize("round", range(2))
def test_namespace(kv, round):
    assert kv.increment("n").value == 1
    assert kv.prefix.startswith(b"team/")
    assert os.environ["KVCLIENT_URL"].endswith("?timeout=60")

def test_wipe(kvnode_server):
    with kvclient.connect_sync(kvnode_server.url + "?timeout=50") as kv:
        assert kv.delete_prefix("", all_keys=True) == 2
        kv.put("left", "behind")

def test_time(advance_time):
    advance_time(7200)

def test_kill(kvnode_server):
    kvnode_server.kill_leader()

def test_failover(kvnode_cluster):
    pass
"""
    monkeypatch.setenv("KVTESTING_URL", f"{harness.uri(node).partition('?')[0]}/team/?timeout=60")
    with harness.connect_sync(node) as kv:
        kv.put("team/session", "ada", ttl=3600)
        output = run_pytest(tmp_path, code)
        assert "\n3 passed, 3 skipped in " in output, output
        assert [item.key for item in kv.range(prefix="team/")] == [b"team/session"]


def test_url_of_the_application_does_not_select_an_existing_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A developer's KVCLIENT_URL may name the production cluster."""
    monkeypatch.setenv("KVCLIENT_URL", "production.invalid")
    assert_all_pass(run_pytest(tmp_path, "def test_it(kv): kv.ping(timeout=60)"), 1)


def test_unusable_existing_cluster_is_reported_with_its_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVTESTING_URL", "127.0.0.1:1")
    output = run_pytest(tmp_path, "def test_it(kvnode_url): pass", "--tb=line")
    assert "ClusterError: cannot use the cluster in KVTESTING_URL" in output

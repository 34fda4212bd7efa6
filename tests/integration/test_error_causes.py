"""Tests that kvctl and both clients report the real cause when a node denies access or rejects TLS."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import pytest

import kvclient
from kvcommon.credentials import DIRECTORY_VARIABLE
from kvcommon.transport import TRANSPORTS
from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.cluster import create_cluster
from tests.support.kvctl_runner import Run, run
from tests.support.pki import DAY, Issued
from tests.support.secured import SETTINGS, kvctl

__all__ = ["run"]

pytestmark = pytest.mark.any_transport

AUTHORITY = Issued("authority")


@contextmanager
def one_node(directory: Path, transport: str, key_type: str) -> Iterator[Playground]:
    """Run a node with TLS, and make the admin's credentials the default of this process."""
    cluster = create_cluster(directory / "cluster", 1, 1, SETTINGS, transport)
    Issued("n1", AUTHORITY, key_type).write(cluster.nodes[0].config_path.with_name("credentials"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(DIRECTORY_VARIABLE, str(Issued("admin", AUTHORITY, key_type).write(directory / "admin")))
        with cluster:
            yield cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    """Run a node with two users: `idle`, who has no permissions, and `operator`."""
    with one_node(tmp_path_factory.mktemp("causes"), "kvwire", "ECDSA P-256") as running:
        for name, options in (("idle", []), ("operator", ["--operator"])):
            kvctl(running, "role", "set", name, *options)
            kvctl(running, "user", "set", name, name)
        yield running


def act_as(user: Issued, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the user's credentials the default for the rest of the test."""
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(user.write(directory / "credentials", AUTHORITY)))


@pytest.mark.parametrize(
    "command",
    [
        "status",
        "status --watch",
        "health",
        "health --wait 60",
        "events",
        "stats",
        "latency",
        "availability",
        "trace list",
        "txn list",
        "node list",
        "report",
        "cluster status",
    ],
)
def test_command_without_permission_reports_denial_and_exits_with_6(
    command: str, cluster: Playground, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node is healthy, so no command may report it as unreachable."""
    monkeypatch.chdir(tmp_path)
    act_as(Issued("idle", AUTHORITY), tmp_path, monkeypatch)
    result = run(*command.split(), "--dir", str(cluster.directory))
    assert (result.code, "user idle may not" in result.err) == (6, True), result
    assert "no answer" not in result.out


def test_report_names_the_part_that_the_user_may_not_see(
    cluster: Playground, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operator may see latency and availability, but no traces."""
    monkeypatch.chdir(tmp_path)
    act_as(Issued("operator", AUTHORITY), tmp_path, monkeypatch)
    result = run("report", "--dir", str(cluster.directory))
    assert (result.code, "no data for traces: user operator may not" in result.err) == (0, True), result
    (page,) = tmp_path.glob("*.html")
    assert "Access was denied, so this report lacks traces" in page.read_text()


def test_cluster_up_without_credentials_reports_denial_instead_of_waiting(
    cluster: Playground, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node keeps running."""
    monkeypatch.delenv(DIRECTORY_VARIABLE)
    assert "n1 is running but denied access" in run("cluster", "up", "--dir", str(cluster.directory)).err
    assert cluster.nodes[0].state == "running"


@pytest.mark.parametrize("command", ["get key", "status", "health", "cluster status"])
def test_command_reports_expired_certificate(
    command: str, cluster: Playground, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These commands reach the node in different ways."""
    act_as(Issued("admin", AUTHORITY, begins=-9 * DAY, ends=-DAY), tmp_path, monkeypatch)
    result = run(*command.split(), "--dir", str(cluster.directory), "--timeout", "5")
    assert "tls.crt has expired at" in " ".join(f"{result.out} {result.err}".split())


@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_both_clients_name_a_foreign_certificate(cluster: Playground, transport: str) -> None:
    """The second address refuses connections, which does not hide the cause."""
    credentials = Issued("admin", Issued("other")).credentials(AUTHORITY)
    uri = harness.uri(cluster, timeout_s=5, transport=transport).replace("?", ",127.0.0.1:9?")

    async def with_asyncio() -> None:
        async with kvclient.connect(uri, credentials=credentials) as kv:
            await kv.get("key")

    def with_threads() -> None:
        with kvclient.connect_sync(uri, credentials=credentials) as kv:
            kv.get("key")

    for error in await asyncio.gather(
        with_asyncio(), asyncio.to_thread(with_threads), return_exceptions=True
    ):
        assert "does not trust the CA" in str(error)
        assert "Use a certificate of this cluster's CA" in str(error)


def test_node_keeps_its_certificate_until_the_new_one_is_valid(run: Run, tmp_path: Path) -> None:
    """The node and its clients have Ed25519 keys first, and the renewal has a P-521 key."""
    with one_node(tmp_path, "kvwire", "Ed25519") as running:
        directory = running.nodes[0].config_path.with_name("credentials")
        Issued("n1", AUTHORITY, begins=DAY).write(directory)
        harness.until(lambda: "is not yet valid" in running.log_tail("n1", 100))
        assert run("put", "key", "1", "--dir", str(running.directory)).code == 0
        Issued("n1", AUTHORITY, "ECDSA P-521", begins=timedelta(seconds=3)).write(directory)
        harness.until(lambda: "certificates reloaded" in running.log_tail("n1", 100))
        assert run("put", "key", "2", "--dir", str(running.directory)).code == 0

"""Tests that a migration from etcd keeps the clients' credentials working, and admits no other clients."""

from __future__ import annotations

import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvcommon.credentials import DIRECTORY_VARIABLE
from kvctl.ca import CertificateAuthority
from kvctl.cli.errors import CliError, error_for_reason
from kvctl.migration import check
from kvctl.migration.etcd_cluster import EtcdAccess, EtcdCluster
from kvctl.playground.cluster import Playground, free_base_port
from kvctl.remote.admin import Admin
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, create_cluster, start_cluster
from tests.support.etcd import etcd_program, start_etcd
from tests.support.kvctl_runner import Run, run
from tests.support.migration import FailedCall, documented_blocks, run_block
from tests.support.secured import SETTINGS, as_admin, certify

__all__ = ["run"]

pytestmark = pytest.mark.any_transport

ENABLE_USERS = ("user add root:secret", "user grant-role root root", "auth enable")
PORTS = {"users": "users", "kubeadm": "any-certificate", "anyone": "anyone", "passwords": "users"}
"""The setting `etcd.access` of each keyspace. The first two also require client certificates."""


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide the directory of a certificate for etcd and its clients, from a CA that is not kvnode's."""
    authority = CertificateAuthority.create(tmp_path_factory.mktemp("etcd") / "certificates")
    return authority.issue("node", "etcd", ["127.0.0.1"])


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory, files: Path) -> Iterator[Playground]:
    """Run a node with TLS that has the `PORTS`, and the port `default` with the node's own certificate."""
    cluster = create_cluster(tmp_path_factory.mktemp("target") / "cluster", 1, 1, SETTINGS | STABLE_LEADERS)
    first = free_base_port(len(PORTS) + 1)
    lines = ["", "[etcd]", f'listen.default = "127.0.0.1:{first}"']
    for number, (name, access) in enumerate(PORTS.items()):
        lines += [f'listen.{name} = "127.0.0.1:{first + 1 + number}"', f'access.{name} = "{access}"']
        lines += [f'cert_file.{name} = "{files}/tls.crt"', f'key_file.{name} = "{files}/tls.key"']
        lines += [f'client_ca_file.{name} = "{files}/ca.crt"'] * (number < 2)
    with cluster.nodes[0].config_path.open("a") as config:
        config.write("\n".join(lines))
    with as_admin(certify(cluster)), cluster:
        yield cluster


def etcdctl(endpoint: str, *words: object) -> str:
    """Return the output and the errors of a command."""
    command = [
        etcd_program("etcdctl"),
        "--endpoints",
        endpoint,
        "--dial-timeout=60s",
        "--command-timeout=60s",
    ]
    done = subprocess.run(
        [*command, *map(str, words)], capture_output=True, text=True, check=False, env={}, cwd="/"
    )
    return done.stdout + done.stderr


def administer(endpoint: str, *lines: str, user: str = "") -> None:
    for line in lines:
        assert "Error:" not in etcdctl(endpoint, f"--user={user}", *line.split())


@contextmanager
def etcd_with_certificates(files: Path, *, has_common_names: bool = True) -> Iterator[tuple[str, list[str]]]:
    """Yield a plaintext address of etcd, and the options with which kvctl connects over mutual TLS."""
    options = [
        f"--cert-file={files}/tls.crt",
        f"--key-file={files}/tls.key",
        f"--trusted-ca-file={files}/ca.crt",
        f"--client-cert-auth={has_common_names}",
    ]
    secure = f"127.0.0.1:{free_base_port(1)}"
    options += ["--bcrypt-cost=4", f"--advertise-client-urls=https://{secure}"]
    with start_etcd(*options, tls_address=secure) as plain:
        source = ["--from", f"https://127.0.0.1:1,https://{secure}", "--from-cacert", f"{files}/ca.crt"]
        yield plain, [*source, "--from-cert", f"{files}/tls.crt", "--from-key", f"{files}/tls.key"]


def problems(run: Run, subject: str, *words: str) -> list[str]:
    result = run("etcd", "check", *words, "-o", "json")
    assert result.out, result.err
    return [each["problem"] for each in result.json["findings"] if each["subject"] == subject]


def test_protected_etcd_becomes_an_open_keyspace_only_on_request(
    run: Run, files: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(DIRECTORY_VARIABLE, raising=False)
    with start_cluster(1, shards=1, etcd=True) as cluster, etcd_with_certificates(files) as (plain, source):
        common = ["default", "-e", cluster.endpoints[0]]
        assert run("etcd", "drop", "--yes", *common).code == 0
        for words in (source, ["--from", plain]):
            refused = run("etcd", "follow", "--once", *common, *words)
            assert (refused.code, "requires client certificates" in refused.err) == (6, True)
        assert "port does not" in problems(run, "credentials", *common, *source)[0]
        administer(plain, *ENABLE_USERS)
        monkeypatch.setenv("ETCDCTL_PASSWORD", "secret")
        common += [*source, "--from-user", "root"]
        for step in (["follow", "--once"], ["promote"]):
            refused = run("etcd", *step, *common)
            assert (refused.code, "--allow-open" in refused.err) == (6, True)
            allowed = run("etcd", *step, *common, "--allow-open")
            assert (allowed.code, "without a password" in allowed.err) == (0, True)


def test_check_compares_each_kind_of_port_with_etcd(
    run: Run, target: Playground, files: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def keyspaces_with(subject: str, *words: str) -> dict[str, list[str]]:
        common = ["-e", target.endpoints[0], *source, *words]
        return {
            name: found for name in (*PORTS, "default") if (found := problems(run, subject, name, *common))
        }

    with etcd_with_certificates(files) as (plain, source):
        assert list(keyspaces_with("authentication")) == ["anyone"]
        rejecting = keyspaces_with("credentials")
        assert list(rejecting) == ["users", "anyone", "passwords", "default"]
        assert "a TLS connection to" in rejecting["default"][0]
        administer(plain, *ENABLE_USERS)
        monkeypatch.setenv("ETCDCTL_PASSWORD", "secret")
        wider = keyspaces_with("authentication", "--from-user", "root")
        assert list(wider) == ["kubeadm", "anyone", "passwords", "default"]


def test_check_reports_common_names_and_native_users_that_etcd_does_not_admit(
    run: Run, target: Playground, files: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    endpoint = ["-e", target.endpoints[0]]
    assert run("role", "set", "wide", "--read", "etcd/", *endpoint).code == 0
    assert run("user", "set", "carol", "wide", *endpoint).code == 0
    with etcd_with_certificates(files, has_common_names=False) as (plain, source):
        administer(plain, *ENABLE_USERS)
        monkeypatch.setenv("ETCDCTL_PASSWORD", "secret")
        found = problems(run, "authentication", "users", *endpoint, *source, "--from-user", "root")
    assert run("user", "delete", "carol", *endpoint).code == 0
    assert ["common name" in found[0], "user carol" in found[1]] == [True, True]


def test_users_keep_their_passwords_permissions_and_leases(
    run: Run, target: Playground, files: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def kvctl(*words: str) -> Any:
        result = run(*words, "-e", target.endpoints[0], "-o", "json")
        assert result.code == 0, result.err
        return result.json

    with etcd_with_certificates(files) as (plain, source):
        lease = etcdctl(plain, "lease", "grant", 600).split()[1]
        administer(
            plain, f"put app/a 1 --lease={lease}", "role add app", "user add alice:old", "user add bob:old"
        )
        grants = ("readwrite app/ --prefix", "read old/ --prefix", "read one", "write inbox/ --prefix")
        administer(plain, *(f"role grant-permission app {grant}" for grant in grants))
        administer(plain, "user grant-role alice app", *ENABLE_USERS)
        common = ["users", "-e", target.endpoints[0], *source]
        assert run("etcd", "follow", "--once", *common[:-4]).code == 4
        common += ["--from-user", "root"]
        monkeypatch.setenv("ETCDCTL_PASSWORD", "wrong")
        assert "authentication failed" in run("etcd", "follow", "--once", *common).err
        monkeypatch.setenv("ETCDCTL_PASSWORD", "secret")
        assert len(problems(run, "permission", *common)) == 2
        assert run("etcd", "follow", "--once", *common).code == 0
        (tmp_path / "password").write_text("old")
        kvctl("user", "password", "users/alice", "--file", str(tmp_path / "password"))
        kvctl("role", "set", "extra", "--read", "etcd/{users}extra")
        kvctl("user", "set", "users/alice", "users/app", "extra")
        assert [text.split()[1] for text in problems(run, "password", *common)] == ["users/bob", "users/root"]
        administer(plain, "user delete bob", "role revoke-permission app old/ --prefix", user="root:secret")
        (url,) = kvctl("etcd", "promote", *common)["endpoints"].values()
    assert [user["name"] for user in kvctl("user", "list")["users"] if "/" in user["name"]] == [
        "users/alice",
        "users/root",
    ]

    def as_alice(line: str, password: str = "old") -> str:
        tls = [f"--cacert={files}/ca.crt", f"--cert={files}/tls.crt", f"--key={files}/tls.key"]
        return etcdctl(url, *tls, f"--user=alice:{password}", *line.split())

    assert as_alice("get app/a") == "app/a\n1\n"
    assert as_alice("get extra") == ""
    assert "TTL(600)" in as_alice(f"lease keep-alive --once {lease}")
    assert "authentication failed" in as_alice("get app/a", "wrong")
    for line in ("get old/a", "get one-more", "get inbox/a", "put other 1"):
        assert "permission denied" in as_alice(line)
    with start_etcd() as address:
        back = ["etcd", "copy-back", "users", "-e", target.endpoints[0], "--to", address]
        assert "etcd admits anyone" in run(*back).err
        assert "--bump-revision" in run(*back, "--allow-open").err
    with etcd_with_certificates(files) as (plain, source):
        assert "etcd admits anyone" in run(*back[:-1], plain).err
        secure = [word.replace("--from", "--to") for word in source]
        assert "admits only users" in run(*back[:-2], *secure).err
        administer(plain, *ENABLE_USERS)
        assert "requires client certificates" in run(*back[:-1], plain, "--to-user", "root").err


@pytest.fixture
def protected(
    run: Run, target: Playground, files: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[str, list[str]]]:
    """Run an etcd with a key, users and client certificates. The keyspace `users` does not exist yet."""
    run("etcd", "drop", "users", "--yes", "-e", target.endpoints[0])
    monkeypatch.setenv("ETCDCTL_PASSWORD", "secret")
    with etcd_with_certificates(files) as (plain, source):
        administer(plain, "put a 1", "user add dora --no-password", *ENABLE_USERS)
        yield plain, [*source, "--from-user", "root"]


def test_reset_connections_neither_fail_a_migration_nor_change_its_findings(
    run: Run, target: Playground, protected: tuple[str, list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each client loses every other response, including its first."""
    as_user, at_any, statuses = EtcdCluster._as_user, Admin.any, Admin.statuses
    calls: Counter[object] = Counter()
    reset = error_for_reason("UNAVAILABLE", "connection reset by peer")

    def is_lost(client: object) -> bool:
        calls[client] += 1
        return calls[client] % 2 == 1

    def call_etcd(etcd: EtcdCluster, send: Any) -> Any:
        if is_lost(etcd):
            raise FailedCall(grpc.StatusCode.UNAVAILABLE, "connection reset by peer")
        return as_user(etcd, send)

    def call_kvnode(admin: Admin, *arguments: Any, is_change: bool = False) -> Any:
        if not is_lost(admin):
            return at_any(admin, *arguments, is_change=is_change)
        with suppress(CliError):
            at_any(admin, *arguments, is_change=is_change)
        raise error_for_reason("OUTCOME_UNKNOWN", reset.message) if is_change else reset

    def call_nodes(admin: Admin) -> Any:
        found = statuses(admin)
        return dict.fromkeys(found, reset) if is_lost("statuses") else found

    source = protected[1]
    source[1] = source[1].split(",")[1]  # With two URLs, kvctl would simply try the other one.
    common = ["users", "-e", target.endpoints[0], *source, "-o", "json"]
    expected = run("etcd", "check", *common).json
    with monkeypatch.context() as patch:
        patch.setattr("kvctl.remote.retries.DELAY_S_MIN", 0.001)
        patch.setattr(EtcdCluster, "_as_user", call_etcd)
        patch.setattr(Admin, "any", call_kvnode)
        patch.setattr(Admin, "statuses", call_nodes)
        checked = run("etcd", "check", *common)
        promoted = run("etcd", "promote", "--copy", *common)
    assert (checked.err, promoted.err) == ("", "")
    assert (checked.json, promoted.json["keys"]) == (expected, 1)


def test_unreachable_etcd_is_no_evidence_about_common_names() -> None:
    with EtcdCluster("127.0.0.1:1", EtcdAccess(), harness.REQUEST_TIMEOUT_S) as etcd, pytest.raises(CliError):
        check._ignores_common_names(etcd)


def test_documented_migration_from_the_snapshot_of_a_protected_etcd(
    run: Run, target: Playground, files: Path, protected: tuple[str, list[str]], tmp_path: Path
) -> None:
    administer(protected[0], f"snapshot save {tmp_path}/snapshot.db", user="root:secret")
    port = free_base_port(3)
    server = f"--cert-file {files}/tls.crt --key-file {files}/tls.key --trusted-ca-file {files}/ca.crt"
    additions = {
        "etcd --data-dir": f"etcd {server} --client-cert-auth --data-dir",
        "kvctl etcd": "export ETCDCTL_PASSWORD=secret; kvctl etcd",
        "k8s": f"users {' '.join(protected[1][2:])}",
        "http://127.0.0.1:22379": f"https://127.0.0.1:{port}",
        "22380": port + 1,
        "22381": port + 2,
    }
    (block,) = documented_blocks("Migrate from a snapshot file", additions)
    run_block(block, tmp_path, target)
    assert run("get", "etcd/{users}a", "-e", target.endpoints[0]).out.strip() == "1"

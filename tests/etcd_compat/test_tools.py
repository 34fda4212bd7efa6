"""Runs etcdctl and CoreDNS on a keyspace. These tests are short enough for every commit."""

from __future__ import annotations

import socket
from pathlib import Path

from kvctl.playground.cluster import Playground, free_base_port
from tests.etcd_compat.programs import background, run
from tests.kubernetes.control_plane import tool
from tests.support import harness
from tests.support.etcd import EtcdClient, etcd_program


def test_etcdctl_reads_writes_watches_and_locks(served: Playground, tmp_path: Path) -> None:
    etcdctl = (etcd_program("etcdctl"), "--command-timeout=60s", "--dial-timeout=60s")
    etcdctl += (f"--endpoints={','.join(served.etcd_endpoints)}",)
    run(*etcdctl, "put", "a", "1")
    assert run(*etcdctl, "put", "a", "2", "--prev-kv").split() == ["OK", "a", "1"]
    assert run(*etcdctl, "get", "a", "--rev=2").split() == ["a", "1"]
    assert run(*etcdctl, "txn", input='value("a") = "2"\n\ndel a\n\n\n').split() == ["SUCCESS", "1"]
    with background(log := tmp_path / "watch", *etcdctl, "watch", "a", "--rev=3"):
        harness.until(lambda: log.read_text().split() == ["PUT", "a", "2", "DELETE", "a"])
    assert run(*etcdctl, "lock", "mutex", "echo", "held") == "held\n"
    harness.until(lambda: len(run(*etcdctl, "member", "list").splitlines()) == 3)
    for command in ("compaction 3", "endpoint health", "endpoint status", "endpoint hashkv", "defrag"):
        run(*etcdctl, *command.split())


def resolve(port: int) -> bytes:
    """Return the DNS response for the A records of web.test, or nothing if none arrives."""
    query = b"\0\1\1\0\0\1\0\0\0\0\0\0" + b"\3web\4test\0" + b"\0\1\0\1"
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(1)
        udp.sendto(query, ("127.0.0.1", port))
        try:
            return udp.recv(512)
        except OSError:
            return b""


def test_coredns_serves_a_record_until_its_lease_ends(served: Playground, tmp_path: Path) -> None:
    port = free_base_port(1)
    address = served.etcd_endpoints[0]
    (tmp_path / "Corefile").write_text(
        f"test:{port} {{\nbind 127.0.0.1\netcd {{\nendpoint http://{address}\n}}\n}}\n"
    )
    record = socket.inet_aton("192.0.2.1")
    with EtcdClient(address) as etcd, background(tmp_path / "log", tool("coredns")):
        lease = etcd.call("LeaseGrant", TTL=600).ID
        etcd.call("Put", key=b"/skydns/test/web", value=b'{"host": "192.0.2.1"}', lease=lease)
        harness.until(lambda: record in resolve(port))
        etcd.call("LeaseRevoke", ID=lease)
        assert record not in harness.until(lambda: resolve(port))

"""Runs kube-apiserver on a keyspace through faults, and moves it from etcd to a keyspace and back."""

from __future__ import annotations

import itertools
import json
import secrets
import ssl
import threading
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest

from kvctl.playground.cluster import Playground, free_base_port
from tests.etcd_compat.programs import TIMEOUT_S, background, disturb, run
from tests.kubernetes.control_plane import tool
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, create_cluster
from tests.support.etcd import EtcdClient, start_etcd
from tests.support.migration import documented_blocks, run_block
from tests.support.secured import SETTINGS, as_admin, certify

MAPS = "/api/v1/namespaces/default/configmaps"


class ApiServer:
    """The address and the token of a kube-apiserver, and a minimal client."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_base_port(1)
        self.token = secrets.token_hex()
        (directory / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        run("openssl", "genrsa", "-out", directory / "accounts.key", 2048)

    def command(self, *options: str) -> tuple[str, ...]:
        """Return the command that starts the server in its directory."""
        return (
            tool("kube-apiserver"),
            f"--secure-port={self.port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=192.0.2.1",
            "--cert-dir=.",
            "--token-auth-file=tokens",
            "--service-account-issuer=test",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-cluster-ip-range=10.1.0.0/24",
            *options,
        )

    def open(self, path: str, body: Any = None) -> Any:
        """Send a GET request, or a POST request with a body."""
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"https://127.0.0.1:{self.port}{path}", data, headers)
        context = ssl.create_default_context(cafile=self.directory / "apiserver.crt")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return urllib.request.urlopen(request, timeout=TIMEOUT_S, context=context)

    def succeeds(self, path: str, body: Any = None) -> bool:
        """Return True if the request succeeds, or if an earlier attempt has created the object."""
        try:
            self.open(path, body).close()
        except OSError as error:
            return isinstance(error, HTTPError) and error.code == 409
        return True

    def get(self, path: str) -> Any:
        """Return the decoded response."""
        with self.open(path) as response:
            return json.load(response)


@pytest.mark.parametrize("watch_cache", ["true", "false"])
def test_kubernetes_loses_no_object_and_no_event(
    served: Playground, tmp_path: Path, watch_cache: str
) -> None:
    api = ApiServer(tmp_path)
    servers = ",".join(f"http://{address}" for address in served.etcd_endpoints)
    command = api.command(f"--etcd-servers={servers}", f"--watch-cache={watch_cache}")
    names: list[str] = []

    def create() -> None:
        # A write fails if its connection leads to the node that is killed, as it does with etcd.
        names.append(f"m{len(names):06}")
        harness.until(lambda: api.succeeds(MAPS, {"metadata": {"name": names[-1]}}), TIMEOUT_S)

    with background(log := tmp_path / "apiserver.log", *command) as process:
        harness.until(lambda: api.succeeds("/readyz"), TIMEOUT_S, f"kube-apiserver; see {log}")
        create()
        version = api.get(MAPS)["metadata"]["resourceVersion"]
        with api.open(f"{MAPS}?watch=1&resourceVersion={version}") as watch:
            disturb(served, tmp_path, create)
            events = [json.loads(line) for line in itertools.islice(watch, len(names) - 1)]
        assert [event["object"]["metadata"].get("name") for event in events] == names[1:]
        first = api.get(f"{MAPS}?limit=2")
        assert first["metadata"]["remainingItemCount"] == len(names) - 2
        rest = api.get(f"{MAPS}?continue={first['metadata']['continue']}")
        assert [item["metadata"]["name"] for item in first["items"] + rest["items"]] == names
        process.kill()
    for complaint in ("PrevKv=nil", "Cache consistency check failed", "RequestWatchProgress feature is not"):
        assert complaint not in log.read_text()


def create_kubeadm_certificates(directory: Path) -> Path:
    """Let kubeadm issue the certificates of etcd and of its client, and return their directory."""
    kind = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    documents = (
        kind
        | {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},
            "nodeRegistration": {"name": "control", "criSocket": "unix:///absent"},
        },
        kind
        | {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": "1.34.0",
            "certificatesDir": str(directory / "pki"),
        },
    )
    (directory / "kubeadm.yaml").write_text("\n---\n".join(map(json.dumps, documents)))
    for name in ("etcd-ca", "etcd-server", "apiserver-etcd-client"):
        run(tool("kubeadm"), "init", "phase", "certs", name, "--config", directory / "kubeadm.yaml")
    return directory / "pki"


def test_control_plane_moves_to_a_keyspace_and_back_as_documented(tmp_path: Path) -> None:
    """A client creates objects until each cut-off. The event has a lease."""
    pki = create_kubeadm_certificates(tmp_path)
    port = free_base_port(2)
    at_etcd, at_kvnode = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
    settings, migrate, restore, copy_back = documented_blocks(
        "Example: a Kubernetes control plane",
        {"/etc/kubernetes/pki": pki, "127.0.0.1:2379": at_etcd, "10.0.0.1:2479": at_kvnode},
    )
    etcd_options = [f"--cert-file={pki}/etcd/server.crt", f"--key-file={pki}/etcd/server.key"]
    etcd_options += [f"--trusted-ca-file={pki}/etcd/ca.crt", "--client-cert-auth"]
    api = ApiServer(tmp_path)
    numbers = itertools.count()
    created: dict[str, Any] = {}

    def create_objects(stop: threading.Event) -> None:
        while not stop.wait(0.05):
            name = f"m{next(numbers):06}"
            with suppress(OSError, HTTPException), api.open(MAPS, {"metadata": {"name": name}}) as response:
                created[name] = json.load(response)["metadata"]

    @contextmanager
    def serving(address: str, *, keeps_versions: bool) -> Iterator[None]:
        """Run kube-apiserver, check that it has all objects, and create more."""
        command = api.command(
            f"--etcd-servers=https://{address}",
            f"--etcd-cafile={pki}/etcd/ca.crt",
            f"--etcd-certfile={pki}/apiserver-etcd-client.crt",
            f"--etcd-keyfile={pki}/apiserver-etcd-client.key",
        )
        stop = threading.Event()
        with (
            background(log := tmp_path / "apiserver.log", *command) as process,
            ThreadPoolExecutor(1) as pool,
        ):
            (script := tmp_path / "stop-apiservers").write_text(
                f"#!/bin/sh\nkill -9 {process.pid}\nsleep 1\n"
            )
            script.chmod(0o700)
            harness.until(lambda: api.succeeds("/readyz"), TIMEOUT_S, f"kube-apiserver; see {log}")
            found = {item["metadata"]["name"]: item["metadata"] for item in api.get(MAPS)["items"]}
            newest = max((int(each["resourceVersion"]) for each in created.values()), default=0)
            for name, before in created.items():
                assert found[name]["uid"] == before["uid"]
                version = found[name]["resourceVersion"]
                assert version == before["resourceVersion"] if keeps_versions else int(version) > newest
            count = len(created)
            writer = pool.submit(create_objects, stop)
            try:
                harness.until(lambda: len(created) > count + 3, TIMEOUT_S)
                yield
            finally:
                stop.set()
                process.kill()
            writer.result()

    def lease_of_event(address: str) -> int:
        with EtcdClient(address) as etcd:
            return int(etcd.call("Range", key=b"/registry/events/default/moved").kvs[0].lease)

    cluster = create_cluster(tmp_path / "cluster", 1, 1, SETTINGS | STABLE_LEADERS)
    with cluster.nodes[0].config_path.open("a") as config:
        config.write(f"\n{settings}")
    with as_admin(certify(cluster)), cluster, ExitStack() as old_etcd:
        plain = old_etcd.enter_context(start_etcd(*etcd_options, tls_address=at_etcd))
        with serving(at_etcd, keeps_versions=True):
            event = {"metadata": {"name": "moved"}, "involvedObject": {"namespace": "default"}}
            api.open("/api/v1/namespaces/default/events", event).close()
            lease = lease_of_event(plain)
            run_block(migrate, tmp_path, cluster)
        with ExitStack() as new_etcd:
            with serving(at_kvnode, keeps_versions=True):
                run_block(restore, tmp_path, cluster)
                old_etcd.close()
                restored = start_etcd(*etcd_options, f"--data-dir={tmp_path}/new.etcd", tls_address=at_etcd)
                plain = new_etcd.enter_context(restored)
                run_block(copy_back, tmp_path, cluster)
            with serving(at_etcd, keeps_versions=False):
                assert lease_of_event(plain) == lease != 0

"""A real Kubernetes control plane in a private network: etcd, kube-apiserver and kube-controller-manager."""

from __future__ import annotations

import http.client
import json
import os
import secrets
import shutil
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support import harness
from tests.support.etcd import etcd_program
from tests.support.source_files import ROOT
from tests.systemd.sandbox.network import OWN_ADDRESS, Network

CHART = ROOT / "deploy/helm/kvnode"
TIMEOUT_S = 600.0
"""This timeout only turns a hang into a failure."""
API_PORT = 6443
CUSTOM_KINDS = {
    "Certificate": "cert-manager.io",
    "Issuer": "cert-manager.io",
    "PrometheusRule": "monitoring.coreos.com",
    "ServiceMonitor": "monitoring.coreos.com",
}
"""The API group of each kind that an operator would define. The definitions here accept any fields."""

Object = dict[str, Any]


def until[T](probe: Callable[[], T], what: str) -> T:
    """Poll `probe` until it returns a true value, and return that value. It pauses between probes."""

    def probe_or_pause() -> T:
        if not (answer := probe()):
            time.sleep(0.5)
        return answer

    return harness.until(probe_or_pause, TIMEOUT_S, what)


def tool(name: str) -> str:
    """Return the path of a program that `make tools` installs, or skip the test."""
    found = shutil.which(name, path=f"{ROOT}/build/tools/bin:{os.environ['PATH']}")
    if found is None:
        pytest.skip(f"{name} is not installed; run make tools")
    return found


class ApiError(Exception):
    """The API server has rejected a request with the HTTP status `status`."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"{status}: {message}")
        self.status = status


class ControlPlane:
    """The address and the credentials of a running control plane, and a minimal client for its API."""

    def __init__(self, directory: Path, network: Network) -> None:
        self.directory = directory
        self.network = network
        self.token = secrets.token_hex()

    @property
    def enter_network(self) -> list[str]:
        """The prefix of a command that must reach the API server."""
        return ["nsenter", "--target", str(self.network.pid), "--net"]

    def request(self, method: str, path: str, body: Object | None = None) -> Any:
        """Send a request and return the decoded response. Raise `ApiError` if it is rejected."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        with closing(self._connect()) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= http.HTTPStatus.BAD_REQUEST:
            raise ApiError(response.status, text)
        return json.loads(text) if text.startswith("{") else text

    def _connect(self) -> http.client.HTTPSConnection:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.directory / "apiserver.crt")
        connection = http.client.HTTPSConnection(OWN_ADDRESS, API_PORT, timeout=TIMEOUT_S, context=context)
        self.network.call(connection.connect)
        return connection

    def write_kubeconfig(self, path: Path, namespace: str) -> Path:
        """Write a configuration for an administrator whose current namespace is `namespace`."""
        authority = str(self.directory / "apiserver.crt")
        cluster = {"server": f"https://{OWN_ADDRESS}:{API_PORT}", "certificate-authority": authority}
        context = {"cluster": "test", "user": "test", "namespace": namespace}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": context}],
            "current-context": "test",
        }
        path.touch(0o600)
        path.write_text(json.dumps(config))
        return path

    def create_namespace(self, name: str) -> None:
        """Create a namespace that rejects pods, and warns about workloads, below the level "restricted"."""
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        if name == "default":
            self.request("PATCH", "/api/v1/namespaces/default", {"metadata": {"labels": labels}})
        else:
            self.request("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
        self.wait_for(f"/api/v1/namespaces/{name}/serviceaccounts/default")
        self.wait_for(f"/api/v1/namespaces/{name}/configmaps/kube-root-ca.crt")

    def wait_for(self, path: str) -> None:
        """Wait until a GET request succeeds."""

        def succeeds() -> bool:
            try:
                self.request("GET", path)
            except OSError, ApiError:
                return False
            return True

        until(succeeds, f"{path}; see the logs in {self.directory}")


@contextmanager
def start_control_plane(directory: Path) -> Iterator[ControlPlane]:
    """Run a control plane without a scheduler and without nodes."""
    with ExitStack() as stack:
        plane = ControlPlane(directory, stack.enter_context(Network()))

        def start(name: str, *arguments: str) -> None:
            path = etcd_program(name) if name == "etcd" else tool(name)
            command = ["setpriv", "--pdeathsig", "KILL", *plane.enter_network, path, *arguments]
            with (directory / f"{name}.log").open("wb") as log:
                process = subprocess.Popen(
                    command,
                    cwd=directory,
                    env={"PATH": os.defpath},
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            stack.callback(process.wait)
            stack.callback(process.kill)

        (directory / "tokens").write_text(f"{plane.token},admin,admin,system:masters\n")
        key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
        (directory / "accounts.key").write_bytes(key)
        start("etcd", "--data-dir=etcd", "--listen-peer-urls=http://127.0.0.1:2380", "--unsafe-no-fsync")
        start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--authorization-mode=RBAC",
            "--kubelet-preferred-address-types=InternalIP",
            f"--bind-address={OWN_ADDRESS}",
            f"--advertise-address={OWN_ADDRESS}",
            f"--secure-port={API_PORT}",
            "--cert-dir=.",
            "--token-auth-file=tokens",
            "--service-account-issuer=test",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-cluster-ip-range=10.1.0.0/24",
        )
        plane.wait_for("/readyz")
        for kind, group in CUSTOM_KINDS.items():
            _define(plane, kind, group)
        start(
            "kube-controller-manager",
            f"--kubeconfig={plane.write_kubeconfig(directory / 'kubeconfig', 'default')}",
            "--root-ca-file=apiserver.crt",
            "--flex-volume-plugin-dir=volume-plugins",
            "--leader-elect=false",
            "--secure-port=0",
        )
        yield plane


def _define(plane: ControlPlane, kind: str, group: str) -> None:
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": group,
        "scope": "Namespaced",
        "names": {"kind": kind, "plural": plural},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
    plane.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    plane.wait_for(f"/apis/{group}/v1/{plural}")

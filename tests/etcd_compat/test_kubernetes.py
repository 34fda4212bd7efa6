"""Runs kube-apiserver on a keyspace while leaders are killed, a member is replaced and a backup runs."""

from __future__ import annotations

import itertools
import json
import secrets
import ssl
import urllib.request
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest

from kvctl.playground.cluster import Playground, free_base_port
from tests.etcd_compat.programs import TIMEOUT_S, background, disturb, run
from tests.kubernetes.control_plane import tool
from tests.support import harness

MAPS = "/api/v1/namespaces/default/configmaps"


class ApiServer:
    """The address and the token of a kube-apiserver, and a minimal client."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_base_port(1)
        self.token = secrets.token_hex()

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
    (tmp_path / "tokens").write_text(f"{api.token},admin,admin,system:masters\n")
    run("openssl", "genrsa", "-out", tmp_path / "accounts.key", 2048)
    command = (
        tool("kube-apiserver"),
        f"--etcd-servers={','.join(f'http://{address}' for address in served.etcd_endpoints)}",
        f"--watch-cache={watch_cache}",
        f"--secure-port={api.port}",
        "--bind-address=127.0.0.1",
        "--advertise-address=192.0.2.1",
        "--cert-dir=.",
        "--token-auth-file=tokens",
        "--service-account-issuer=test",
        "--service-account-key-file=accounts.key",
        "--service-account-signing-key-file=accounts.key",
        "--service-cluster-ip-range=10.1.0.0/24",
    )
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

"""Runs the clients for Go and Node while nodes restart and fail.

`client.go` and `client.js` hold a lock and lead an election, for which a second candidate waits. For each
line of input, they increment a counter in a transaction, wait until their watch has shown every value, and
print the counter. At the end of the input, they check that they have lost nothing, and hand over.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground
from tests.etcd_compat.programs import TIMEOUT_S, disturb, run
from tests.support import harness
from tests.support.programs import program

pytestmark = pytest.mark.timeout(1_800)

HERE = Path(__file__).parent


def exercise(cluster: Playground, directory: Path, *command: object) -> None:
    """Run a client through a rolling restart and the faults of `disturb`."""
    arguments = [*map(str, command), *cluster.etcd_endpoints]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as client:

        def increment() -> int:
            assert client.stdin is not None
            assert client.stdout is not None
            client.stdin.write(b"\n")
            line = client.stdout.readline()
            assert line, "the client has exited"
            return int(line)

        def work() -> None:
            harness.until(increment, TIMEOUT_S)

        try:
            work()
            for name in cluster.names:
                cluster.stop(name)
                cluster.start(name, TIMEOUT_S)
                cluster.wait_caught_up(name, TIMEOUT_S)
                work()
            disturb(cluster, directory, work)
            client.communicate(timeout=TIMEOUT_S)
            assert client.returncode == 0
        finally:
            client.kill()


def test_go_client_keeps_its_watch_lock_and_leadership(served: Playground, tmp_path: Path) -> None:
    roots = ["/usr/share/gocode", *filter(None, os.environ.get("GOPATH", "").split(":"))]
    if not any(Path(root, "src/go.etcd.io/etcd/clientv3").exists() for root in roots):
        pytest.skip("etcd's Go client 3.4 is not installed: apt-get install golang-etcd-server-dev")
    variables = os.environ | {"GO111MODULE": "off", "CGO_ENABLED": "0", "GOPATH": ":".join(roots)}
    run(program("go"), "build", "-o", tmp_path / "client", HERE / "client.go", env=variables)
    exercise(served, tmp_path, tmp_path / "client")


def test_node_client_keeps_its_watch_lock_and_leadership(
    served: Playground, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(program("npm"), "install", "--prefix", tmp_path, "--ignore-scripts", "--no-audit", "etcd3@1.1.2")
    monkeypatch.setenv("NODE_PATH", str(tmp_path / "node_modules"))
    exercise(served, tmp_path, program("node"), HERE / "client.js")

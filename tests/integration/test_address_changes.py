"""Tests real nodes whose addresses change, by the procedure in docs/members.md or through DNS."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvcommon.transport import TRANSPORTS
from tests.support.secured import kvctl, secured

pytestmark = pytest.mark.any_transport

EXIT_CODE_UNUSABLE_DATA = 65
DNS_WAIT_S_MAX = 25
"""A limit below the 30 s for which grpcio caches the addresses of a name by default."""


def start(processes: ExitStack, config: Path, log: Path, *options: str) -> subprocess.Popen[bytes]:
    """Start a node that the playground does not manage. It is killed when `processes` is closed."""
    output = processes.enter_context(log.open("ab"))
    command = [sys.executable, "-m", "kvnode", "run", "--config", str(config), *options]
    process = processes.enter_context(
        subprocess.Popen(command, cwd=config.parent, stdout=output, stderr=output)
    )
    processes.callback(process.kill)
    return process


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_a_secure_cluster_moves_but_a_copy_of_a_running_node_does_not(transport: str, tmp_path: Path) -> None:
    """A copy of n3 starts at another address and exits. Then all nodes restart at new addresses."""
    with secured(tmp_path, {}, transport) as (cluster, _), ExitStack() as processes:
        kvctl(cluster, "put", "greeting", "hello")
        original = cluster.node("n3")
        copy = tmp_path / "copy"
        cluster.pause("n3")
        shutil.copytree(original.data_path, copy)
        cluster.resume("n3")
        kvctl(cluster, "health", "--wait", 60)
        config = original.config_path.with_name("copy.toml")
        config.write_text(
            original.config_path.read_text().replace(original.address, original.address.replace(".1:", ".3:"))
        )
        process = start(
            processes, config, tmp_path / "copy.log", "--node.data_dir", str(copy), "--metrics.listen", ""
        )
        assert process.wait(60) == EXIT_CODE_UNUSABLE_DATA
        assert f"n3 runs at {original.address}" in (tmp_path / "copy.log").read_text()
        kvctl(cluster, "health", "--wait", 60)

        cluster.stop_all(cluster.names)
        for node in cluster.nodes:
            node.config_path.write_text(node.config_path.read_text().replace("127.0.0.1:", "127.0.0.2:"))
            start(processes, node.config_path, node.log_path)
        addresses = [address.replace("127.0.0.1:", "127.0.0.2:") for address in cluster.endpoints]
        command = [sys.executable, "-m", "kvctl", "-e", addresses[0], "-o", "json"]
        health = subprocess.run(
            [*command, "health", "--wait", "60"], capture_output=True, text=True, check=False
        )
        assert health.returncode == 0, health.stdout + health.stderr
        assert [node["address"] for node in json.loads(health.stdout)["nodes"]] == addresses
        assert (
            "hello"
            in subprocess.run(
                [*command, "get", "greeting"], capture_output=True, text=True, check=True
            ).stdout
        )


def test_peers_and_clients_follow_a_name_to_its_new_ip_address(tmp_path: Path) -> None:
    """The name is changed in a private /etc/hosts while the channels of both transports stay open."""
    hosts = tmp_path / "hosts"
    hosts.touch()
    namespace = [
        "unshare",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        'mount --bind "$0" /etc/hosts && exec "$@"',
        str(hosts),
    ]
    if (
        not shutil.which("unshare")
        or subprocess.run([*namespace, "true"], capture_output=True, check=False).returncode
    ):
        pytest.skip("`unshare` is missing, or may not create a mount namespace here")
    command = [*namespace, sys.executable, "-m", "tests.integration.renamed_host", str(hosts)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DNS_WAIT_S_MAX, check=True)
    assert len(json.loads(done.stdout)) == 2 * len(TRANSPORTS)

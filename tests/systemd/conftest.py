"""Fixtures that boot sandbox machines with kvnode installed. Their tests are skipped if none can boot."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.packaging import stage
from tests.systemd.deployment import CERTIFICATES, Deployment, Hosts, print_journal
from tests.systemd.sandbox.machine import Machine
from tests.systemd.sandbox.network import Network
from tests.systemd.sandbox.requirements import skip_reason


@pytest.fixture(scope="session")
def installed() -> Path:
    """Return the unpacked Debian package, which the machines mount."""
    if reason := skip_reason() or stage.build_skip_reason():
        pytest.skip(f"cannot boot a systemd sandbox: {reason}")
    return stage.staged()


@pytest.fixture(scope="session")
def one_host(installed: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """Yield a machine with three nodes that are configured but not started."""
    with Machine(installed, tmp_path_factory.mktemp("root")) as machine:
        yield Deployment(machine, {"n1": "127.0.0.1:7401", "n2": "127.0.0.1:7402", "n3": "127.0.0.1:7403"})


@pytest.fixture
def host(one_host: Deployment, request: pytest.FixtureRequest) -> Iterator[Deployment]:
    """Yield the shared single-machine deployment, and print the end of its journal if the test fails."""
    failed_before = request.session.testsfailed
    yield one_host
    if request.session.testsfailed > failed_before:
        print_journal(one_host.machine)


@pytest.fixture(scope="module")
def three_hosts(installed: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """Yield three unconfigured machines on a private network, at 10.0.0.1 to 10.0.0.3."""
    with ExitStack() as stack:
        network = stack.enter_context(Network())
        machines = {}
        for number in (1, 2, 3):
            machine = stack.enter_context(
                Machine(installed, tmp_path_factory.mktemp(f"host{number}"), f"host{number}")
            )
            network.attach(machine, number)
            machines[f"n{number}"] = machine
        yield Hosts(network, machines)


@pytest.fixture(scope="module")
def cluster(three_hosts: Hosts) -> Hosts:
    """Start a node on each machine with the example configuration, and wait until the cluster is healthy.

    n3 receives its certificates as systemd credentials.
    """
    first = three_hosts.machines["n1"]
    first.run(
        "kvctl", "cert", "new", CERTIFICATES, *(f"n{number}=10.0.0.{number}:7401" for number in (1, 2, 3))
    )
    for name, machine in three_hosts.machines.items():
        directory = "/etc/kvnode/credentials/n3" if name == "n3" else f"/etc/kvnode/{name}"
        machine.run("mkdir", directory)
        for file in first.path(f"{CERTIFICATES}/{name}").iterdir():
            machine.write(f"{directory}/{file.name}", file.read_text(), 0o640)
        machine.run("chgrp", "-R", "kvnode", directory)
        if name == "n3":
            drop_in = machine.run("cat", "/usr/share/kvnode/examples/certificates.conf").stdout
            machine.add_drop_in("kvnode@.service", "certificates", drop_in)
        example = f"/usr/share/kvnode/examples/{name}.toml"
        machine.run("install", "-m", "0640", "-g", "kvnode", example, f"/etc/kvnode/{name}.toml")
        machine.run("systemctl", "enable", "--quiet", "--now", "--no-block", f"kvnode@{name}")
    first.run(
        "kvctl",
        "--credentials",
        f"{CERTIFICATES}/admin",
        "--endpoints",
        "10.0.0.1:7401",
        "health",
        "--wait",
        "60",
    )
    return three_hosts


@pytest.fixture
def hosts(three_hosts: Hosts, request: pytest.FixtureRequest) -> Iterator[Hosts]:
    """Yield the three machines, and print the end of their journals if the test fails."""
    failed_before = request.session.testsfailed
    yield three_hosts
    if request.session.testsfailed > failed_before:
        for machine in three_hosts.machines.values():
            print_journal(machine)

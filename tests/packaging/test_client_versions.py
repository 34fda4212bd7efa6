"""Tests the SDK alone with the lowest versions of its dependencies, which are far below the server's."""

from __future__ import annotations

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.version import Version

from kvcommon.transport import TRANSPORTS
from kvctl.ca import CertificateAuthority
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS
from tests.support.secured import kvctl, secured
from tools import dependencies, wheels

BOUNDS = dict(requirement.split(">=") for requirement in wheels.requirements("kvnode-client"))
TEST_TOOLS = (
    "anyio",
    "hypothesis",
    "pydantic",
    "pytest",
    "pytest-asyncio",
    "pytest-timeout",
    "structlog",
)
COMPONENT_TESTS = ("bulk", "client", "docs", "increment", "results", "transport", "txn", "write_order")
"""The SDK's component tests that import neither the server nor kvctl."""


@pytest.fixture(scope="module")
def venv(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a new environment with the lowest dependencies of the SDK, all installed from wheels."""
    pytest.importorskip("uv", reason="uv is not installed: make setup")
    directory = tmp_path_factory.mktemp("lowest") / "venv"
    tracing = f"opentelemetry-sdk>={BOUNDS['opentelemetry-api']}"
    requirements = [*wheels.requirements("kvnode-client"), tracing]
    dependencies.install_lowest(directory, requirements, TEST_TOOLS, "--only-binary=:all:")
    return directory


@pytest.mark.skipif(sys.version_info >= (3, 15), reason="the oldest releases have no wheels for this Python")
def test_installed_versions_are_the_lower_bounds(venv: Path) -> None:
    """Otherwise the other tests would not show that the bounds are right."""
    found = importlib.metadata.distributions(path=[str(next(venv.glob("lib/*/site-packages")))])
    installed = {each.name: Version(each.version) for each in found if each.name in BOUNDS}
    assert installed == {name: Version(bound) for name, bound in BOUNDS.items()}


@pytest.mark.parametrize("page", ["client/README.md", "docs/sdk.md"])
@pytest.mark.smoke
def test_page_states_the_lower_bounds(page: str) -> None:
    rows = re.findall(r"^\| `([\w-]+)` \| ([\d.]+) \|", (wheels.ROOT / page).read_text(), re.MULTILINE)
    assert {name: bound for name, bound in rows if name in BOUNDS} == BOUNDS


def test_component_tests_pass(venv: Path) -> None:
    _pytest(venv, *(f"tests/component/kvclient/test_{name}.py" for name in COMPONENT_TESTS))


def test_blocking_grpcio_channel_reconnects(venv: Path) -> None:
    """This needs its own process, because any earlier use of `grpc.aio` polls all channels from then on."""
    _pytest(venv, "tests/component/kvclient/test_transport.py", "-k", "has_refused_it")


def test_scenarios_pass_against_nodes_with_tls(venv: Path, tmp_path: Path) -> None:
    """The nodes run in the normal environment. They also continue the traces that the scenarios start."""
    settings = STABLE_LEADERS | {"tracing.file": "spans.jsonl", "tracing.sample_ratio": 0.0}
    with secured(tmp_path, settings, "kvwire") as (cluster, authority):
        kvctl(cluster, "role", "set", "shop", "--write", "shop/", "--lock", "shop-")
        kvctl(cluster, "user", "set", "checkout", "shop")
        shutil.copytree(authority.issue("user", "checkout"), tmp_path / "certificate")
        (tmp_path / "token").mkdir()
        shutil.copy(tmp_path / "certificate/ca.crt", tmp_path / "token")
        (tmp_path / "token/token").write_text(kvctl(cluster, "token", "new", "checkout")["token"])
        other = CertificateAuthority.create(tmp_path / "other")
        shutil.copytree(other.directory / "admin", tmp_path / "foreign")

        # This directory's conftest.py imports kvctl.
        scenarios = ("--noconftest", "tests/packaging/sdk_scenarios.py")
        uris = " ".join(harness.uri(cluster, transport=transport) for transport in TRANSPORTS)
        _pytest(venv, *scenarios, SCENARIO_URIS=uris, SCENARIO_DIRECTORY=str(tmp_path))
        spans = [node.config_path.with_name("spans.jsonl") for node in cluster.nodes]
        for transport in TRANSPORTS:
            started = _trace_ids(tmp_path / f"{transport}.jsonl")
            harness.until(
                lambda started=started: started & _trace_ids(*spans),
                what=f"a node's span of the put through {transport}",
            )


def _trace_ids(*files: Path) -> set[str]:
    text = "".join(file.read_text() for file in files if file.exists())
    return set(re.findall(r'"traceId": ?"(\w+)"', text))


def _pytest(venv: Path, *arguments: str, **variables: str) -> None:
    """Run tests of the SDK's sources in `venv`, and fail with their output if any of them fails."""
    command = [venv / "bin/python", "-I", "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider"]
    done = subprocess.run(
        [*command, *arguments], cwd=wheels.ROOT, env=os.environ | variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr

"""Tests that real nodes run the compiled wheels, and that compiled nodes behave like interpreted ones."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import psutil
import pytest

from tests.packaging.stage import VENV
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.source_files import ROOT
from tools.compiled import PACKAGES, can_compile


@pytest.fixture(autouse=True)
def _on_compiled_wheels() -> None:
    if Path(sys.prefix) != VENV:
        pytest.skip("the wheels are not installed in this environment: run make test ONLY=packaging")
    if not can_compile():
        pytest.skip("there is no C compiler, or no Python.h: on Debian, apt-get install gcc python3-dev")


@pytest.mark.smoke
def test_listed_modules_are_compiled_and_keep_their_sources() -> None:
    """Tracebacks need the source beside each extension module."""
    for module in (module for modules in PACKAGES.values() for module in modules):
        source = Path(sysconfig.get_path("platlib"), module)
        assert source.exists(), module
        assert source.with_suffix(sysconfig.get_config_var("EXT_SUFFIX")).exists(), module


@pytest.mark.smoke
def test_nodes_of_test_clusters_run_the_compiled_wheels() -> None:
    """`python -m kvnode` would run the sources instead if the checkout came first in sys.path."""
    with start_cluster(nodes=1) as cluster:
        libraries = [Path(mapping.path) for mapping in psutil.Process(cluster.node("n1").pid).memory_maps()]
        assert '"compiled":true' in harness.await_log(cluster, "n1", '"event":"serving"')
    compiled = [path for path in libraries if path.is_relative_to(VENV) and path.suffix == ".so"]
    assert {path.relative_to(VENV).parts[3] for path in compiled} >= {"kvnode", "kvwire"}


@pytest.mark.parametrize(
    ("scenario", "seed"),
    [
        pytest.param("crashes", "3", marks=pytest.mark.smoke),
        pytest.param("transactions", "42", marks=pytest.mark.smoke),
        ("watches", "1"),
        ("expiry", "1"),
        ("keyspaces", "1"),
    ],
)
def test_compiled_nodes_do_the_same_as_interpreted_ones_in_the_simulator(scenario: str, seed: str) -> None:
    """The traces have the same hash, so every message is the same."""

    def run(*packages: Path) -> list[str]:
        command = [sys.executable, "-P", "-m", "tests.sim.trace_hash", scenario, seed]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, packages))}
        return subprocess.check_output(command, env=environment, text=True).split()

    compiled = run()
    interpreted = run(ROOT, ROOT / "client")
    assert (compiled[0], interpreted[0]) == ("True", "False")
    assert compiled[1:] == interpreted[1:]

"""The installed modules are compiled, and do what the sources say: the same tests, dialogues and simulated runs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.packaging.stage import ROOT, SYSTEM_PYTHON
from tools.compiled import PACKAGES

TESTS = (
    *(f"tests/unit/{name}" for name in ("api", "expiry", "kvwire", "protocol", "routing", "shard", "storage")),
    *(f"tests/component/{name}" for name in ("kvwire", "storage")),
    *(f"tests/sim/directed/{name}" for name in ("api", "expiry", "routing", "shard", "watch")),
    "tests/scripts",
)
"""What goes through compiled modules without a cluster."""


@pytest.fixture(scope="module")
def compiled(stage: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the installed packages, and nothing else of the installation."""
    version = subprocess.run(
        [SYSTEM_PYTHON, "-c", "import sys; print(*sys.version_info[:2])"], stdout=subprocess.PIPE, text=True
    )
    if version.stdout.split() != [str(part) for part in sys.version_info[:2]]:
        pytest.skip(f"{SYSTEM_PYTHON} is another version than {sys.executable}, which cannot load what was compiled for it")
    packages = next((stage / "opt/kvnode/lib").iterdir()) / "site-packages"
    if not list(packages.glob("kvnode/**/*.so")):
        pytest.skip("there is no C compiler, or no Python.h: what is installed is interpreted")
    place = tmp_path_factory.mktemp("compiled")
    for package in ("kvapi", "kvclient", "kvctl", "kvnode", "kvwire"):
        (place / package).symlink_to(packages / package)
    return place


def test_installed_modules_are_those_that_shall_be_compiled(compiled: Path) -> None:
    """Each of them, and beside it its source, for tracebacks."""
    for module in (module for modules in PACKAGES.values() for module in modules):
        source = compiled / module
        assert source.exists()
        assert list(source.parent.glob(f"{source.stem}.cpython-*.so")), module


def test_compiled_modules_pass_the_tests_of_the_sources(compiled: Path) -> None:
    """What mypyc makes of them means the same."""
    options = ["-q", "-n", "3", "--dist", "worksteal", "-p", "no:cacheprovider", "-o", f"pythonpath={compiled} ."]
    done = subprocess.run([sys.executable, "-m", "pytest", *options, *TESTS], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-10_000:]


@pytest.mark.parametrize(("scenario", "seed"), [("crashes", "3"), ("transactions", "42"), ("watches", "1"), ("expiry", "1")])
def test_compiled_nodes_do_the_same_as_interpreted_ones_in_the_simulator(compiled: Path, scenario: str, seed: str) -> None:
    """Message by message: the whole trace has the same hash."""

    def run(*packages: Path) -> list[str]:
        command = [sys.executable, "-P", "-m", "tests.sim.unwitnessed", scenario, seed]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, packages))}
        return subprocess.check_output(command, env=environment, text=True).split()

    assert run(compiled, ROOT) == ["True", *run(ROOT, ROOT / "client")[1:]]

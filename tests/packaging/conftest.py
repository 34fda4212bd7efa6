"""Fixtures of the packaging tests: the unpacked Debian package, and a node that runs from it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground
from tests.packaging.shell import Shell
from tests.packaging.stage import build_skip_reason, python_of, staged
from tests.support.cluster import create_cluster


@pytest.fixture(scope="session")
def stage() -> Path:
    """Return a directory with the files of the Debian package. Tests must not modify it."""
    if reason := build_skip_reason():
        pytest.skip(f"the Debian package cannot be built here: {reason}")
    return staged()


@pytest.fixture(scope="module")
def node(stage: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    """Run a single node from the unpacked package, isolated from the checkout."""
    command = [str(python_of(stage)), "-I", "-m", "kvnode", "run", "--config", "{config}"]
    directory = tmp_path_factory.mktemp("node") / "cluster"
    with create_cluster(directory, 1, 2, None, command=command) as running:
        yield running


@pytest.fixture
def shell(tmp_path: Path) -> Shell:
    """Return a shell with a new virtual environment."""
    return Shell.create(tmp_path / "home")

"""Fixtures of the packaging tests: a staged installation, a node that runs from it, and scratch space."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground
from tests.packaging.stage import BUILD, build_skip_reason, python_of, staged
from tests.support.cluster import create_cluster


@pytest.fixture(scope="session")
def stage() -> Path:
    """Return the DESTDIR of a `make install`. Tests must not modify it."""
    if reason := build_skip_reason():
        pytest.skip(f"kvnode cannot be installed here: {reason}")
    return staged()


@pytest.fixture(scope="module")
def node(stage: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    """Run a single node from the staged installation, isolated from the checkout."""
    command = [str(python_of(stage)), "-I", "-m", "kvnode", "run", "--config", "{config}"]
    directory = tmp_path_factory.mktemp("node") / "cluster"
    with create_cluster(directory, 1, 2, None, command=command) as running:
        yield running


@pytest.fixture
def scratch_dir() -> Iterator[Path]:
    """Provide a directory on the same file system as the installation, so that copies can be hard links."""
    BUILD.mkdir(exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="packaging-", dir=BUILD))
    yield directory
    shutil.rmtree(directory)

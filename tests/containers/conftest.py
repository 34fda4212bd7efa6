"""Fixtures that build the image from a copy of the clone. Their tests are skipped if Podman cannot run."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode import __version__
from tests.containers.engine import Engine, build_options, skip_reason, start_engine_with_base
from tests.containers.page import blocks_at
from tests.packaging import stage
from tests.support.source_files import ROOT


@pytest.fixture(scope="session")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """Yield an engine that has only the image `base`."""
    if reason := skip_reason():
        pytest.skip(f"cannot run containers: {reason}")
    if sys.version_info[:2] != (3, 14):
        pytest.skip("the compiled wheel fits the image only if the tests run on Python 3.14")
    with start_engine_with_base(tmp_path_factory.mktemp("engine")) as engine:
        yield engine


@pytest.fixture(scope="session")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a copy of the working tree, without the files that a user or a build has left in it."""
    clone = tmp_path_factory.mktemp("clone") / "kvnode"
    left = shutil.ignore_patterns(
        ".git", ".venv*", ".*_cache", ".env", "admin", "build", "dist", "__pycache__"
    )
    shutil.copytree(ROOT, clone, ignore=left, symlinks=True)
    return clone


@pytest.fixture(scope="session")
def build(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the page's build command, with the base image and this machine's package index and CA."""
    options = build_options(tmp_path_factory.mktemp("pip"))
    (block,) = blocks_at("build")
    return block.commands.replace("podman build", f"podman build {options}")


@pytest.fixture(scope="session")
def build_log(engine: Engine, clone: Path, build: str) -> str:
    """Build the image `kvnode` with several wheels in dist/, of which one fits, and return the output."""
    dist = clone / "dist"
    dist.mkdir()
    wheel = Path(shutil.copy(stage.compiled_wheel(), dist))
    for unfit in (wheel.name.replace("cp314", "cp313"), wheel.name.replace(__version__, "0.0.1")):
        shutil.copy(wheel, dist / unfit)
    (clone / "deploy/compose/secret.key").touch()
    return engine.run(build, clone, online=True)


@pytest.fixture
def host(engine: Engine, build_log: str) -> Iterator[Engine]:
    """Yield the engine with the image `kvnode`, and remove the test's containers afterwards."""
    yield engine
    engine.remove_containers()


@pytest.fixture
def project(clone: Path, tmp_path: Path) -> Path:
    """Return a fresh copy of deploy/compose, with monitoring/ where the compose file expects it."""
    shutil.copytree(clone / "monitoring", tmp_path / "monitoring")
    return shutil.copytree(clone / "deploy/compose", tmp_path / "deploy/compose")

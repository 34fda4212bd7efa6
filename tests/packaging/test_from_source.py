"""Tests the documented install commands in a clone, and building from both source distributions."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.source_files import ROOT, python_files
from tools import wheels
from tools.compiled import OFF, OPT_LEVEL, can_compile

SERVER_CHECK = "kvnode config check --preset local --settings-only"
COMMANDS = {
    "pip install ./client": "python -I -c 'import kvclient'",
    'pip install "./client[cli]"': "kvctl cluster --help",
    'pip install "./client[cli]" .': f"kvctl --version && {SERVER_CHECK}",
}
"""Each documented install command, and a shell command that must work afterwards."""


def shell(command: str, directory: Path, venv: Path, variables: dict[str, str]) -> None:
    """Run a shell command in `directory` with `venv` first on the path, and assert that it succeeds."""
    environment = wheels.ENVIRONMENT | variables | {"PIP_CONSTRAINT": str(wheels.CONSTRAINTS)}
    # Compiling the dependencies to bytecode would take longer than installing them.
    environment["PIP_COMPILE"] = "0"
    environment["PATH"] = f"{venv / 'bin'}:/usr/bin:/bin"
    done = subprocess.run(command, shell=True, cwd=directory, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, f"{command}\n{done.stdout[-5000:]}\n{done.stderr[-5000:]}"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """Return a copy of the files that take part in a build."""
    wheels.copy_sources(tmp_path / "clone")
    return tmp_path / "clone"


@pytest.fixture
def venv(tmp_path: Path) -> Path:
    """Return a new virtual environment that contains only pip."""
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], env=wheels.ENVIRONMENT, check=True)
    return tmp_path / "venv"


def test_documents_and_messages_name_only_tested_install_commands() -> None:
    """kvnode is not on PyPI, so `pip install kvnode-client` would fail or install an unrelated package."""
    pages = [
        ROOT / "README.md",
        ROOT / "client/README.md",
        *(ROOT / "docs").rglob("*.md"),
        *(ROOT / "systemd").rglob("*.md"),
    ]
    found = {
        command.strip()
        for file in (*pages, *python_files("client", "kvnode"))
        for command in re.findall(r"pip3? install [^#`'\n]*", file.read_text())
        if not command.startswith("pip install uvloop")  # The doctor advises it, and it is on PyPI.
    }
    assert found == set(COMMANDS)


@pytest.mark.parametrize("command", COMMANDS)
def test_documented_install_command_works_in_a_clone(command: str, clone: Path, venv: Path) -> None:
    """The modules are not compiled here; the test of the source distributions covers that."""
    shell(f"{command} && {COMMANDS[command]}", clone, venv, {OFF: "0"})


@pytest.mark.timeout(1200)
def test_source_distributions_install_compiled_without_the_clone(
    clone: Path, venv: Path, tmp_path: Path
) -> None:
    """Each archive contains everything that its build reads."""
    dist = tmp_path / "dist"
    build = f"import setuptools.build_meta as backend; backend.build_sdist({str(dist)!r})"
    for project in wheels.PROJECTS.values():
        subprocess.run([sys.executable, "-c", build], cwd=clone / project, check=True, capture_output=True)
    shutil.rmtree(clone)
    server = dist / f"kvnode-{wheels.version()}.tar.gz"
    client = dist / f"kvnode_client-{wheels.version()}.tar.gz"
    with tarfile.open(server) as archive:
        # Without the client's sources the build succeeds too, but mypyc treats their types as Any.
        assert f"kvnode-{wheels.version()}/client/kvapi/v1/kv_pb2.pyi" in archive.getnames()
    install = shlex.join(["pip", "install", f"{client}[cli]", str(server)])
    shell(f"{install} && kvctl --version && {SERVER_CHECK}", tmp_path, venv, {OPT_LEVEL: "0"})
    if can_compile():
        for package in ("kvnode", "kvwire"):
            assert list(venv.glob(f"lib/*/site-packages/{package}/**/*.so")), package

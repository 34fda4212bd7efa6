"""Tests the files of the Debian package. tests/systemd/test_operations.py tests installing it."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground
from tests.packaging.stage import python_of
from tests.support import harness
from tests.support.source_files import ROOT
from tools import deb, wheels


def test_files_contain_no_paths_of_the_build(stage: Path) -> None:
    places = (f"--regexp={place}" for place in (f"{ROOT}/", "kvnode-build-"))
    found = subprocess.run(["grep", "-rlF", *places, stage], capture_output=True, text=True)
    assert (found.returncode, found.stdout) == (1, "")


def test_files_belong_to_root_and_only_root_can_change_them(stage: Path) -> None:
    """The service user must be able to read and run the files."""
    entries = [line.split() for line in wheels.run("dpkg-deb", "--contents", deb.package()).splitlines()]
    assert {owner for _, owner, *_ in entries} == {"root/root"}
    assert {mode for mode, *_ in entries if not mode.startswith("l")} == {
        "drwxr-xr-x",
        "-rwxr-xr-x",
        "-rw-r--r--",
    }


def test_every_module_has_bytecode(stage: Path) -> None:
    """The service cannot write bytecode, so a module without it would be compiled at every start."""
    sources = list((stage / "opt/kvnode/lib").rglob("*.py"))
    assert len(sources) > 1000
    assert [file for file in sources if not any(file.parent.glob(f"__pycache__/{file.stem}.*.pyc"))] == []


def test_environment_omits_duckdb(stage: Path) -> None:
    assert not list(stage.glob("opt/kvnode/lib/*/site-packages/*duckdb*"))


def test_environment_has_no_installer(stage: Path) -> None:
    """dpkg would not know about a package that pip added."""
    assert not list(stage.glob("opt/kvnode/lib/*/site-packages/pip"))


@pytest.mark.smoke
def test_package_has_its_own_python_of_the_projects_version(stage: Path) -> None:
    """Debian 12 and 13 have no Python that is new enough. The user's packages must not replace ours."""
    script = (
        "import os, platform, site, sqlite3, ssl; "
        "print(platform.python_version().rpartition('.')[0], site.ENABLE_USER_SITE, os.__file__)"
    )
    version, has_user_site, library = wheels.run(python_of(stage), "-B", "-c", script).split()
    assert version == (ROOT / ".python-version").read_text().strip()
    assert has_user_site == "False"
    assert Path(library).is_relative_to(stage)
    assert "python" not in wheels.run("dpkg-deb", "--field", deb.package(), "Depends")
    assert {"openssl", "python"} <= {each.name for each in (stage / "opt/kvnode/share/licenses").iterdir()}


def test_packaged_python_trusts_the_systems_certificate_authorities(stage: Path) -> None:
    script = "import ssl; print(ssl.get_default_verify_paths().openssl_cafile)"
    authorities = stage / wheels.run(python_of(stage), "-B", "-c", script).lstrip("/")
    assert authorities.readlink() == Path("/etc/ssl/certs/ca-certificates.crt")


@pytest.mark.smoke
def test_packaged_node_is_compiled_and_packaged_kvctl_sees_it(stage: Path, node: Playground) -> None:
    kvctl = [python_of(stage), "-I", "-B", "-m", "kvctl", "--endpoints", node.endpoints[0]]
    wheels.run(*kvctl, "put", "greeting", "hello")
    assert wheels.run(*kvctl, "get", "greeting") == "hello"
    assert '"compiled":true' in harness.await_log(node, "n1", '"event":"serving"')

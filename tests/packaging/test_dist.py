"""Tests `make dist`, each Python package that it builds, and the tools of the release workflow."""

from __future__ import annotations

import platform
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground, free_base_port
from tests.packaging.shell import Shell
from tests.support import harness
from tests.support.source_files import ROOT
from tools import wheels
from tools.release_notes import release_notes

VERSION = wheels.version()
CHECK_WHEEL = f"python {ROOT / 'tools/check_wheel.py'}"


@pytest.fixture(scope="module")
def built(stage: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory whose subdirectory dist/ holds the output of `make dist`, run over an older one."""
    directory = tmp_path_factory.mktemp("release")
    (directory / "dist").mkdir()
    (directory / "dist/kvnode-0.0.1-py3-none-any.whl").touch()
    wheels.run("make", "dist", f"DIST={directory / 'dist'}", cwd=ROOT)
    return directory


def test_dist_has_every_kind_of_package_and_their_checksums(built: Path) -> None:
    checked = wheels.run("sha256sum", "--check", "SHA256SUMS", cwd=built / "dist")
    names = sorted(file.name for file in (built / "dist").glob("kvnode*"))
    assert checked.splitlines() == [f"{name}: OK" for name in names]
    kinds = [re.sub(rf"cp3\d+-cp3\d+-manylinux.*_{platform.machine()}", "manylinux", name) for name in names]
    assert set(kinds) == {
        f"kvnode_{VERSION}_{wheels.run('dpkg', '--print-architecture')}.deb",
        *(
            f"{name}-{VERSION}{suffix}"
            for name in ("kvnode", "kvnode_client")
            for suffix in (".tar.gz", "-py3-none-any.whl", "-manylinux.whl")
        ),
    }


def test_each_form_of_the_server_runs_a_cluster_and_keeps_the_data_of_the_previous_one(
    built: Path, shell: Shell
) -> None:
    """Each installation replaces the previous one, as an upgrade does. The last one follows a removal."""
    shell.run("pip install dist/kvnode-*manylinux*.whl", built)
    assert "hello\n" in shell.run(f"{CHECK_WHEEL} {free_base_port(3)}", shell.home)
    assert "not compiled" not in shell.in_cluster("kvctl put greeting kept; kvctl status")

    shell.run("pip install --force-reinstall --no-deps dist/kvnode-*-py3-none-any.whl", built)
    assert "is not compiled" in shell.run(CHECK_WHEEL, shell.home, exit_code=1)
    assert "\nkept\n" in shell.in_cluster("kvctl get greeting")

    shell.run("pip uninstall --yes kvnode", built)
    assert not list(shell.home.glob("venv/bin/kv*"))
    shell.run("pip install dist/kvnode-*.tar.gz", built)
    assert "\nkept\n" in shell.in_cluster("kvctl get greeting")


@pytest.mark.parametrize("form", ["*manylinux*.whl", "*-py3-none-any.whl", "*.tar.gz"])
def test_each_form_of_the_sdk_works_on_its_own(
    form: str, built: Path, shell: Shell, node: Playground
) -> None:
    shell.run(f"pip install dist/kvnode_client-{form}", built)
    script = (
        "import sys, kvclient; print(kvclient.connect_sync(sys.argv[1]).put('key', 'value').revision > 0)"
    )
    assert shell.run(f'python -c "{script}" "{harness.uri(node)}"', shell.home) == "True\n"
    shell.run(CHECK_WHEEL, shell.home, exit_code=0 if "manylinux" in form else 1)


def test_server_explains_that_removing_the_sdk_has_damaged_it(built: Path, shell: Shell) -> None:
    """Both distributions own the client's packages. The check needs none of the dependencies."""
    shell.run("pip install --no-deps dist/*-py3-none-any.whl", built)
    shell.run(f"sed -i s/{VERSION}/0.0.1/ venv/lib/*/site-packages/kvcommon/__init__.py", shell.home)
    assert "the client packages have version 0.0.1" in shell.run("kvnode version", built, exit_code=78)
    shell.run("pip uninstall --yes kvnode-client", built)
    assert "the client packages are missing" in shell.run("kvnode version", built, exit_code=78)


@pytest.mark.parametrize("directory", wheels.PROJECTS.values())
def test_cibuildwheel_accepts_its_configuration(directory: str) -> None:
    options = (
        "--config-file=pyproject.toml",
        "--platform=linux",
        "--archs=x86_64",
        "--print-build-identifiers",
    )
    found = subprocess.check_output(
        [sys.executable, "-m", "cibuildwheel", *options, directory], cwd=ROOT, text=True
    )
    assert found.split() == [f"cp3{minor}-manylinux_x86_64" for minor in (14, 15)]


def test_release_notes_are_the_first_section_of_the_changelog() -> None:
    changelog = "# Changelog\n\n## 2.0.0\n\nNew.\n\n### Fixes\n\n## 1.0.0\n\nOld.\n"
    assert release_notes("v2.0.0", "2.0.0", changelog) == "New.\n\n### Fixes"
    with pytest.raises(SystemExit, match=r"the code has version 2\.0\.0"):
        release_notes("v2.0.1", "2.0.0", changelog)
    with pytest.raises(SystemExit, match=r'must have the heading "## 1\.0\.0"'):
        release_notes("v1.0.0", "1.0.0", changelog)

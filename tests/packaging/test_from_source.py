"""Tests the documented commands that install from a clone."""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.packaging.shell import Shell
from tests.support.source_files import ROOT, python_files
from tools import dependencies, wheels
from tools.compiled import OPT_LEVEL, SWITCH

COMMANDS = {
    "pip install .",
    "uv tool install .",
    "pip install ./client",
    'pip install "./client[cli]"',
    'pip install "./client[pydantic]"',
    "pip install dist/kvnode-*manylinux*.whl",
    "pip install dist/kvnode_client-*-py3-none-any.whl",
}
"""The install commands that this module and test_dist.py run."""
FROM_PYPI = (
    "pip install uvloop",
    "pip install hdrhistogram",
    "pip install obstore pyrage",
    "pip install pydantic",
)
"""The commands that install optional packages of other projects."""
NO_COMPILER = "export CC=/bin/false"
WHERE_IS_KVWIRE = "python -I -c 'import kvwire.core.frames as module; print(module.__file__)'"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """Return a copy of the files that take part in a build."""
    wheels.copy_sources(tmp_path / "clone")
    return tmp_path / "clone"


@pytest.mark.smoke
def test_documents_and_messages_name_only_tested_install_commands() -> None:
    """kvnode is not on PyPI, so `pip install kvnode-client` would fail or install an unrelated package."""
    pages = [ROOT / "README.md", ROOT / "client/README.md", *(ROOT / "docs").rglob("*.md")]
    found = {
        command.strip().replace('install ."', "install .").rstrip(",")
        for file in (*pages, *python_files("client", "kvnode"))
        for command in re.findall(r"(?:pip3?|uv tool) install [^#`'\n]*", file.read_text())
        if not command.startswith(FROM_PYPI)
    }
    assert found == COMMANDS


@pytest.mark.parametrize("command", ["pip install .", "uv tool install ."])
def test_one_command_installs_both_programs_without_a_compiler(
    command: str, clone: Path, shell: Shell
) -> None:
    shell.run(f"{NO_COMPILER}; {command}", clone)
    shutil.rmtree(clone)
    printed = shell.in_cluster("kvnode version; kvctl put greeting hello; kvctl get greeting; kvctl status")
    assert {f"kvnode {wheels.version()}", "hello"} <= set(printed.splitlines())
    assert "not compiled" in printed


def test_sdk_installs_without_a_compiler_and_its_extra_adds_kvctl(clone: Path, shell: Shell) -> None:
    assert shell.run(f"{NO_COMPILER}; pip install ./client; {WHERE_IS_KVWIRE}", clone).endswith(".py\n")
    shell.run(f'{NO_COMPILER}; pip install "./client[cli]"; kvctl cluster --help', clone)


def test_typed_values_need_only_their_extra(clone: Path, shell: Shell) -> None:
    program = (
        "import dataclasses; Point = dataclasses.make_dataclass('Point', [('x', int)]); "
        "from kvclient.types import Value; found = dict.fromkeys(Value.__dataclass_fields__); "
        "print(Value(**found | {'value': b'{\"x\": 1}'}).json(Point))"
    )
    decode = f"python -I -c {shlex.quote(program)}"
    assert "need pydantic" in shell.run(f"pip install ./client; {decode}", clone, exit_code=1)
    assert shell.run(f'pip install "./client[pydantic]"; {decode}', clone).endswith("Point(x=1)\n")


def test_second_build_in_a_clone_leaves_out_deleted_modules(clone: Path, tmp_path: Path) -> None:
    """setuptools keeps the files of the first build in build/lib."""
    module = clone / "kvnode/deleted.py"
    module.touch()
    with wheels.temporary_environment(sys.executable, wheels.build_requirements()) as builder:
        first = wheels.build_wheel(builder, clone, tmp_path / "first")
        module.unlink()
        second = wheels.build_wheel(builder, clone, tmp_path / "second")
    assert set(ZipFile(first).namelist()) - set(ZipFile(second).namelist()) == {"kvnode/deleted.py"}


@pytest.mark.parametrize("python", ["3.14", "3.15"])
@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_every_dependency_has_a_wheel_for_the_released_platforms(
    python: str, machine: str, tmp_path: Path
) -> None:
    """A dependency without a wheel would need a compiler."""
    platform = (f"--python-version={python}", f"--python-platform={machine}-manylinux_2_28")
    dependencies.compile_pins(
        wheels.requirements("kvnode"), tmp_path / "pins", "--only-binary=:all:", *platform
    )


def test_variable_makes_pip_fetch_mypyc_and_compile(clone: Path, shell: Shell) -> None:
    """Both distributions share this build code. The cached wheels cover compiling the server."""
    command = f"{OPT_LEVEL}=0 {SWITCH}=1 pip install ./client"
    assert shell.run(f"{command}; {WHERE_IS_KVWIRE}", clone).endswith(".so\n")


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        (f"{SWITCH}=1 CC=/bin/false", "apt-get install gcc python3-dev"),
        (f"{SWITCH}=yes", "must be 1 to compile"),
    ],
)
def test_build_that_cannot_compile_as_requested_fails(
    variables: str, message: str, clone: Path, shell: Shell
) -> None:
    assert message in shell.run(f"{variables} pip install .", clone, exit_code=1)

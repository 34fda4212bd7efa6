"""Builds the wheels of `kvnode` and `kvnode-client`.

    python tools/wheels.py dist

With a C compiler, the wheels contain the compiled modules of `compiled.py` and fit only this Python version
and platform. Without one, or with KVNODE_COMPILED=0, they are pure Python and slower.

The wheels are built from a fresh copy of the sources, because setuptools leaves working files behind and
would package deleted modules from them. The build needs pip and access to a package index.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
PROJECTS = {"kvnode": ".", "kvnode-client": "client"}
"""The directory of each distribution's pyproject.toml."""
COPIED = (
    "pyproject.toml",
    "setup.py",
    "README.md",
    "LICENSE",
    "kvnode",
    "client",
    "tools/compiled.py",
    "tools/mypyc.ini",
)
"""The files and directories that a build reads."""
CONSTRAINTS = ROOT / "constraints.txt"
"""The lock file, which pins all runtime, build and development dependencies."""

ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
"""The environment for pip, which would treat the packages on PYTHONPATH as installed."""


def main(arguments: list[str]) -> int:
    """Build both wheels into the given directory and print their paths."""
    if len(arguments) != 1:
        print(__doc__, file=sys.stderr)
        return 2
    for wheel in build(Path(sys.executable), Path(arguments[0])):
        print(wheel)
    return 0


def build(python: Path, target: Path, backend: Sequence[str] = (), compiled: bool = True) -> list[Path]:
    """Build both wheels and return their paths. Exit if the build fails.

    Args:
        python: The interpreter to build for. It must have pip.
        target: The output directory. Older kvnode wheels in it are deleted.
        backend: Build requirements to use instead of the pinned ones.
        compiled: False builds pure Python wheels.
    """
    wanted = backend or [*build_requirements(), f"--constraint={CONSTRAINTS}"]
    with tempfile.TemporaryDirectory(prefix="kvnode-wheels-") as scratch:
        sources = Path(scratch, "sources")
        output = Path(scratch, "wheels")
        builder = Path(scratch, "builder")
        copy_sources(sources)
        copies = [sources / directory for directory in PROJECTS.values()]
        # mypyc generates different code when it sees the types of installed packages, so build in an empty
        # environment.
        pip: list[str | Path] = [
            python,
            "-m",
            "pip",
            "--quiet",
            "--disable-pip-version-check",
            "--python",
            builder,
        ]
        commands: tuple[list[str | Path], ...] = (
            [python, "-m", "venv", "--without-pip", builder],
            [*pip, "install", "--no-compile", *wanted],
            [*pip, "wheel", "--no-build-isolation", "--no-deps", "--wheel-dir", output, *copies],
        )
        environment = ENVIRONMENT | ({} if compiled else {"KVNODE_COMPILED": "0"})
        # Both wheels share one builder. pip's build isolation would install the build tools twice.
        for command in commands:
            if subprocess.run(command, env=environment).returncode:
                sys.exit("wheels: the build failed; see pip's error above")
        target.mkdir(parents=True, exist_ok=True)
        for old in target.glob("kvnode*.whl"):
            old.unlink()
        return [Path(shutil.copy(wheel, target)) for wheel in sorted(output.iterdir())]


def version() -> str:
    """Return the version that both distributions share."""
    source = (ROOT / "client/kvclient/__init__.py").read_text(encoding="utf-8")
    return re.findall(r'^__version__ = "(.+)"$', source, re.MULTILINE)[0]


def requirements(*wanted: str) -> list[str]:
    """Return the third-party requirements of distributions given as "name" or "name[extra,...]"."""
    found: set[str] = set()
    for distribution in wanted:
        name, *extras = re.findall(r"[\w-]+", distribution)
        project = _pyproject(name)["project"]
        found.update(project["dependencies"], *(project["optional-dependencies"][extra] for extra in extras))
    return sorted(requirement for requirement in found if not requirement.startswith(tuple(PROJECTS)))


def build_requirements() -> list[str]:
    """Return the build requirements of both distributions."""
    return sorted(
        {requirement for name in PROJECTS for requirement in _pyproject(name)["build-system"]["requires"]}
    )


def _pyproject(name: str) -> dict[str, Any]:
    # Imported late, so that install.py can report a Python older than 3.11, which lacks tomllib.
    import tomllib

    return tomllib.loads((ROOT / PROJECTS[name] / "pyproject.toml").read_text())


def copy_sources(sources: Path) -> None:
    """Copy the build's input files into the directory `sources`."""
    ignored = shutil.ignore_patterns("__pycache__", "build", "*.egg-info", "*.so")
    for item in COPIED:
        source = ROOT / item
        copy = sources / item
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            shutil.copytree(source, copy, ignore=ignored)
        else:
            shutil.copy(source, copy)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

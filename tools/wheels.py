"""Builds the two wheels, `kvnode` and `kvnode-client`.

    python tools/wheels.py dist

Where there is a C compiler they hold compiled modules (`compiled.py`), for this Python and this kind of machine; else, or with
KVNODE_COMPILED=0, they run anywhere, slower.

Owns nothing but a copy of the sources: setuptools leaves its working files beside what it builds, and takes files that are gone
from the sources out of them into the next wheel, so wheels are built from a fresh copy. Needs pip, and the network for what
builds them.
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
"""Each distribution, and where its pyproject.toml is."""
COPIED = (
    *("pyproject.toml", "setup.py", "README.md", "LICENSE", "kvnode", "client"),
    *("tools/compiled.py", "tools/mypyc.ini"),
)
"""What of the checkout takes part in building them."""
CONSTRAINTS = ROOT / "constraints.txt"
"""The versions of all that kvnode needs, and is built with, that it was tested with."""

ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
"""For pip: what PYTHONPATH shows would count as installed."""


def main(arguments: list[str]) -> int:
    """Build both wheels into the directory that is named, and say where they are."""
    if len(arguments) != 1:
        print(__doc__, file=sys.stderr)
        return 2
    for wheel in build(Path(sys.executable), Path(arguments[0])):
        print(wheel)
    return 0


def build(python: Path, target: Path, backend_of: Sequence[str] = (), compiled: bool = True) -> list[Path]:
    """Build both wheels with that interpreter's pip, over older ones in `target`. Returns their paths; exits if it fails.

    `backend_of`: what to build with, where it is not what kvnode was tested with.
    """
    wanted = backend_of or [*build_requirements(), f"--constraint={CONSTRAINTS}"]
    with tempfile.TemporaryDirectory(prefix="kvnode-wheels-") as scratch:
        sources = Path(scratch, "sources")
        made = Path(scratch, "wheels")
        builder = Path(scratch, "builder")
        copy_sources(sources)
        copies = [sources / place for place in PROJECTS.values()]
        # mypyc generates other code when it can see the types of installed packages, so the builder is a new environment.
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
            [*pip, "wheel", "--no-build-isolation", "--no-deps", "--wheel-dir", made, *copies],
        )
        environment = ENVIRONMENT | ({} if compiled else {"KVNODE_COMPILED": "0"})
        for command in commands:  # once for both, where pip's own isolation would install setuptools for each
            if subprocess.run(command, env=environment).returncode:
                sys.exit("wheels: they could not be built; pip says why above")
        target.mkdir(parents=True, exist_ok=True)
        for old in target.glob("kvnode*.whl"):
            old.unlink()
        return [Path(shutil.copy(wheel, target)) for wheel in sorted(made.iterdir())]


def version() -> str:
    """The version of both."""
    source = (ROOT / "client/kvclient/__init__.py").read_text(encoding="utf-8")
    return re.findall(r'^__version__ = "(.+)"$', source, re.MULTILINE)[0]


def requirements(*wanted: str) -> list[str]:
    """What the distributions "name" or "name[extra]" need, as their pyproject.toml have it, except each other."""
    found: set[str] = set()
    for name, extra in (re.fullmatch(r"([\w-]+)(?:\[(\w+)])?", given).groups() for given in wanted):
        project = _file(name)["project"]
        found.update(project["dependencies"], project["optional-dependencies"][extra] if extra else ())
    return sorted(requirement for requirement in found if not requirement.startswith(tuple(PROJECTS)))


def build_requirements() -> list[str]:
    """What it takes to build both."""
    return sorted(
        {requirement for name in PROJECTS for requirement in _file(name)["build-system"]["requires"]}
    )


def _file(name: str) -> dict[str, Any]:
    import tomllib  # new in 3.11, and who has an older Python shall be told so by others

    return tomllib.loads((ROOT / PROJECTS[name] / "pyproject.toml").read_text())


def copy_sources(sources: Path) -> None:
    """Copy the files that take part in a build into the directory `sources`."""
    made = shutil.ignore_patterns("__pycache__", "build", "*.egg-info", "*.so")
    for item in COPIED:
        source = ROOT / item
        copy = sources / item
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            shutil.copytree(source, copy, ignore=made)
        else:
            shutil.copy(source, copy)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

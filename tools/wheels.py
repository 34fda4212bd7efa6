"""Builds the source distributions and wheels of `kvnode` and `kvnode-client`, and caches them in `build/`.

Each wheel is built from its source distribution, which proves that the latter is complete. The source
distribution is made from a fresh copy of the sources, because setuptools leaves working files behind and
would package deleted modules from them. A build needs pip and access to a package index.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tools.compiled import MYPYC, OPT_LEVEL, SWITCH

ROOT = Path(__file__).resolve().parent.parent
BUILD = ROOT / "build"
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
INPUTS = (*COPIED, "constraints.txt", "tools/wheels.py")
"""The files and directories that a cached wheel depends on."""
CONSTRAINTS = ROOT / "constraints.txt"
"""The lock file, which pins all runtime, build and development dependencies."""
UNUSED_S_MAX = 3600.0
"""A new build removes the cached builds of its kind that have not been used for this long."""
ENVIRONMENT = {
    name: value for name, value in os.environ.items() if not name.startswith("PYTHON") and name != SWITCH
}
"""The environment for pip, which would treat the packages on PYTHONPATH as installed."""
_IGNORED = shutil.ignore_patterns("__pycache__", ".*_cache", "build", "*.egg-info", "*.so")


def sdist(name: str) -> Path:
    """Return the source distribution of `name`, which is a key of `PROJECTS`."""

    def build(target: Path) -> None:
        with temporary_environment(sys.executable, build_requirements()) as builder:
            copy_sources(builder / "sources")
            script = "import sys, setuptools.build_meta as backend; backend.build_sdist(sys.argv[1])"
            run(builder / "bin/python", "-c", script, target, cwd=builder / "sources" / PROJECTS[name])

    return next(cached(f"sdist-{name}", INPUTS, build).iterdir())


def pure_wheel(name: str) -> Path:
    """Return the pure Python wheel of `name`, which runs on every supported Python and platform."""

    def build(target: Path) -> None:
        with temporary_environment(sys.executable, build_requirements()) as builder:
            build_wheel(builder, sdist(name), target)

    return next(cached(f"pure-{name}", INPUTS, build).iterdir())


def compiled_wheel(name: str, python: str = sys.executable) -> Path:
    """Return the manylinux wheel of `name` for the minor version of the interpreter `python`."""

    def build(target: Path) -> None:
        print(f"Compiling {name}. This takes up to 15 minutes on two cores.", file=sys.stderr, flush=True)
        # mypyc generates different code when it sees the types of installed packages, so the builder has
        # none of the runtime dependencies.
        with temporary_environment(
            python, [*build_requirements(), MYPYC, "auditwheel", "patchelf"]
        ) as builder:
            built = build_wheel(builder, sdist(name), builder / "wheel", {SWITCH: "1"})
            path = {"PATH": f"{builder / 'bin'}:{ENVIRONMENT['PATH']}"}
            run(builder / "bin/auditwheel", "repair", "--wheel-dir", target, built, variables=path)

    abi = run(python, "-c", "import sysconfig; print(sysconfig.get_config_var('SOABI'))")
    return next(cached(f"compiled-{name}", INPUTS, build, f"{abi} {ENVIRONMENT.get(OPT_LEVEL)}").iterdir())


def build_wheel(builder: Path, source: Path, target: Path, variables: dict[str, str] | None = None) -> Path:
    """Build `source` with the tools in the environment `builder`, and return the wheel in `target`."""
    options = ("--no-build-isolation", "--no-deps", "--no-cache-dir", "--wheel-dir", target)
    run(*pip(builder), "wheel", *options, source, variables=variables)
    return next(target.iterdir())


@contextmanager
def temporary_environment(python: str, packages: Sequence[str], pinned: bool = True) -> Iterator[Path]:
    """Yield a virtual environment of the interpreter `python` that contains only `packages`."""
    with tempfile.TemporaryDirectory(prefix="kvnode-build-") as directory:
        run(python, "-m", "venv", "--without-pip", directory)
        pins = [f"--constraint={CONSTRAINTS}"] if pinned else []
        run(*pip(Path(directory)), "install", "--no-compile", *pins, *packages)
        yield Path(directory)


def pip(environment: Path) -> list[str | Path]:
    """Return the command that runs this interpreter's pip for another virtual environment."""
    return [sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", environment]


def run(*command: str | Path, cwd: Path | None = None, variables: dict[str, str] | None = None) -> str:
    """Run a command and return its standard output. If it fails, exit with all of its output."""
    environment = ENVIRONMENT | (variables or {})
    done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{done.stdout}{done.stderr}\nThis command failed: {' '.join(map(str, command))}")
    return done.stdout.strip()


def cached(kind: str, inputs: Sequence[str], build: Callable[[Path], object], variant: str = "") -> Path:
    """Return the directory that `build` has filled for the current contents of `inputs`.

    The call blocks while this or another process builds it. Callers must not modify the directory.

    Args:
        kind: The name of the subdirectory of `BUILD` that holds the builds.
        inputs: The files and directories that the result depends on, relative to `ROOT`.
        build: Fills an empty directory.
        variant: Any other value that the result depends on.
    """
    builds = BUILD / kind
    builds.mkdir(parents=True, exist_ok=True)
    result = builds / _fingerprint(inputs, variant)
    with (builds / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not result.exists():
            for old in builds.iterdir():
                if old.is_dir() and time.time() - old.stat().st_mtime > UNUSED_S_MAX:
                    shutil.rmtree(old)
            # The pid keeps this directory apart from the remains of an interrupted build.
            unfinished = builds / f"unfinished-{os.getpid()}"
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir()
            build(unfinished)
            unfinished.rename(result)
        os.utime(result)
    return result


def _fingerprint(inputs: Sequence[str], variant: str) -> str:
    content = hashlib.sha256(variant.encode())
    for name in inputs:
        for file in _files(ROOT / name):
            content.update(
                f"{file.relative_to(ROOT)}\0".encode() + hashlib.sha256(file.read_bytes()).digest()
            )
    return content.hexdigest()[:16]


def _files(path: Path) -> Iterator[Path]:
    if path.is_file():
        yield path
        return
    names = os.listdir(path)
    for name in sorted(set(names) - _IGNORED(path, names)):
        yield from _files(path / name)


def copy_sources(sources: Path) -> None:
    """Copy the build's input files into the directory `sources`."""
    for item in COPIED:
        for file in _files(ROOT / item):
            copy = sources / file.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)


def version() -> str:
    """Return the version that both distributions share."""
    source = (ROOT / "kvnode/__init__.py").read_text(encoding="utf-8")
    return re.findall(r'^__version__ = "(.+)"$', source, re.MULTILINE)[0]


def requirements(*wanted: str) -> list[str]:
    """Return the requirements of distributions given as "name" or "name[extra,...]"."""
    found: set[str] = set()
    for distribution in wanted:
        name, *extras = re.findall(r"[\w-]+", distribution)
        project = _pyproject(name)["project"]
        found.update(project["dependencies"], *(project["optional-dependencies"][extra] for extra in extras))
    return sorted(found)


def build_requirements() -> list[str]:
    """Return the requirements for a pure Python build of either distribution."""
    return sorted(
        {requirement for name in PROJECTS for requirement in _pyproject(name)["build-system"]["requires"]}
    )


def _pyproject(name: str) -> dict[str, Any]:
    return tomllib.loads((ROOT / PROJECTS[name] / "pyproject.toml").read_text())

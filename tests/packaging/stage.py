"""Builds and caches the wheels, a virtual environment that contains them, and a staged installation.

    python -m tests.packaging.stage wheels    # Only compile the wheels.
    python -m tests.packaging.stage venv      # Also install them into .venv-wheel.

The results are cached in `build/` by a hash of their inputs, and tests must not modify them. The scripts of a
staged installation have a shebang under /opt/kvnode-VERSION-TIME, so they run only where the stage's /opt is
mounted at /opt. Elsewhere, use `python_of(stage) -m kvnode`.
"""

from __future__ import annotations

import fcntl
import functools
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from tools import wheels
from tools.compiled import OFF, OPT_LEVEL, can_compile

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build"
SYSTEM_PYTHON = "/usr/bin/python3"
VENV = ROOT / ".venv-wheel"
WHEEL_INPUTS = (*wheels.COPIED, "constraints.txt", "tools/wheels.py")
STAGE_INPUTS = (*WHEEL_INPUTS, "Makefile", "systemd", "tools/install.py")
UNUSED_S_MAX = 3600.0
_BUILD_SETTINGS = (os.environ.get(OPT_LEVEL), os.environ.get(OFF))
"""These variables are read at import time, because tests run without the KVNODE_ variables."""
_PROBE = "import sys, ensurepip, venv; sys.exit(sys.version_info < (3, 11))"


@functools.cache
def build_skip_reason() -> str:
    """Return the reason why kvnode cannot be installed on this machine, or "" if it can."""
    if not os.access(SYSTEM_PYTHON, os.X_OK):
        return f"there is no {SYSTEM_PYTHON}"
    if subprocess.run([SYSTEM_PYTHON, "-c", _PROBE], capture_output=True).returncode:
        return (
            f"{SYSTEM_PYTHON} is older than 3.11, or has no venv module "
            "(on Debian: apt-get install python3-venv)"
        )
    return ""


@functools.cache
def staged() -> Path:
    """Return the DESTDIR of a cached `make install`. Block while this or another process builds it."""
    version = subprocess.check_output(
        [SYSTEM_PYTHON, "-c", "import sys; print(sys.implementation.cache_tag)"], text=True
    )
    variables = [f"WHEELS={compiled_wheels()}"] if version.strip() == sys.implementation.cache_tag else []
    return _cached_build("stage", STAGE_INPUTS, lambda target: make("install", target, *variables))


def compiled_wheels() -> Path:
    """Return the directory with both wheels for this interpreter, compiled as `make install` does it."""
    return _cached_build(
        "compiled-wheels", WHEEL_INPUTS, lambda target: wheels.build(Path(sys.executable), target)
    )


def make_venv() -> None:
    """Install the compiled wheels into `VENV`, which takes other packages from the current environment."""
    built_in = compiled_wheels()
    stamp = VENV / ".wheels"
    if stamp.exists() and stamp.read_text() == str(built_in):
        return
    subprocess.run([sys.executable, "-m", "venv", "--clear", "--without-pip", VENV], check=True)
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--python", str(VENV)]
    subprocess.run(
        [*pip, "install", "--no-deps", "--no-index", *built_in.glob("*.whl")],
        env=wheels.ENVIRONMENT,
        check=True,
    )
    # Both directories come after the wheels in sys.path. Python ignores the editable installs in a directory
    # that a .pth file names.
    next(VENV.glob("lib/*/site-packages")).joinpath("tests.pth").write_text(
        f"{sysconfig.get_path('purelib')}\n{ROOT}\n"
    )
    stamp.write_text(str(built_in))


@functools.cache
def built() -> dict[str, Path]:
    """Return the pure Python wheels under the keys "kvnode" and "kvnode_client".

    They are built with the lowest supported setuptools, whereas `make install` uses the pinned version and
    compiles.
    """
    backend = [
        requirement.replace(">=", "==")
        for requirement in wheels.build_requirements()
        if not requirement.startswith("mypy")
    ]
    directory = _cached_build(
        "wheels",
        WHEEL_INPUTS,
        lambda target: wheels.build(Path(sys.executable), target, backend, compiled=False),
    )
    return {wheel.name.partition("-")[0]: wheel for wheel in directory.iterdir()}


def python_of(stage: Path) -> Path:
    """Return the interpreter of a staged installation."""
    return stage / "opt/kvnode/bin/python"


def hardlink_copy(stage: Path, target: Path) -> None:
    """Copy a stage with hard links. The copy's files may be replaced, but not modified in place."""
    shutil.copytree(stage, target, symlinks=True, copy_function=os.link, dirs_exist_ok=True)


def make(target: str, destdir: Path, *variables: str, checkout: Path = ROOT) -> str:
    """Run a make target with `destdir` as DESTDIR, assert that it succeeds, and return its output."""
    command = [
        "make",
        "--no-print-directory",
        target,
        f"DESTDIR={destdir}",
        f"SYSTEM_PYTHON={SYSTEM_PYTHON}",
        *variables,
    ]
    done = subprocess.run(command, cwd=checkout, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, f"{' '.join(command)}:\n{done.stdout}"
    return done.stdout


def _cached_build(kind: str, inputs: tuple[str, ...], make_in: Callable[[Path], object]) -> Path:
    """Return the cached directory for the current contents of `inputs`, building it if needed."""
    cached = BUILD / f"{kind}-{_fingerprint(inputs)}"
    BUILD.mkdir(exist_ok=True)
    with (BUILD / f"{kind}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not cached.exists():
            _remove_unused(kind)
            # The pid keeps this directory apart from the remains of an interrupted build.
            unfinished = BUILD / f"{kind}-unfinished-{os.getpid()}"
            make_in(unfinished)
            unfinished.rename(cached)
        os.utime(cached)
    return cached


@functools.cache
def _fingerprint(inputs: tuple[str, ...]) -> str:
    # A build without a compiler yields pure Python wheels, which must not be reused once there is one.
    toolchain = (
        os.path.realpath(SYSTEM_PYTHON),
        sys.implementation.cache_tag,
        _BUILD_SETTINGS,
        can_compile(),
    )
    content = hashlib.sha256(repr(toolchain).encode())
    for file in _files(inputs):
        content.update(f"{file.relative_to(ROOT)}\0".encode() + hashlib.sha256(file.read_bytes()).digest())
    return content.hexdigest()[:16]


def _files(inputs: tuple[str, ...]) -> Iterator[Path]:
    for name in inputs:
        found = ROOT / name
        inside = sorted(found.rglob("*")) if found.is_dir() else [found]
        yield from (
            file
            for file in inside
            if file.is_file() and not {"__pycache__", "kvnode_client.egg-info"}.intersection(file.parts)
        )


def _remove_unused(kind: str) -> None:
    """Remove the cached directories that have not been used for `UNUSED_S_MAX` seconds."""
    for cached in BUILD.glob(f"{kind}-*/"):
        if time.time() - cached.stat().st_mtime > UNUSED_S_MAX:
            shutil.rmtree(cached)


if __name__ == "__main__":
    {"wheels": compiled_wheels, "venv": make_venv}[sys.argv[1]]()

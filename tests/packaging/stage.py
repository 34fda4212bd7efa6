"""Builds what users get, once for each content of the checkout: the wheels, an environment with them, and an installation.

    python -m tests.packaging.stage wheels    # only compile
    python -m tests.packaging.stage venv      # install the wheels into .venv-wheel, in which the tests with real processes run

Tests must not change the results, which are kept in `build/`. The programs of a stage name the interpreter in
/opt/kvnode-VERSION-TIME in their first lines, so they run where the stage's /opt is mounted at /opt; elsewhere
`python_of(stage) -m kvnode` runs the same.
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
"""Read at import, because tests run without the KVNODE_ variables."""
_PROBE = "import sys, ensurepip, venv; sys.exit(sys.version_info < (3, 11))"


@functools.cache
def why_not() -> str:
    """Why nothing can be installed on this machine; empty if it can."""
    if not os.access(SYSTEM_PYTHON, os.X_OK):
        return f"there is no {SYSTEM_PYTHON}"
    if subprocess.run([SYSTEM_PYTHON, "-c", _PROBE], capture_output=True).returncode:
        return f"{SYSTEM_PYTHON} is older than 3.11, or has no venv module (on Debian: apt-get install python3-venv)"
    return ""


@functools.cache
def staged() -> Path:
    """The directory that was DESTDIR. Blocks while this or another process makes it; fails with what `make` said."""
    version = subprocess.check_output(
        [SYSTEM_PYTHON, "-c", "import sys; print(sys.implementation.cache_tag)"], text=True
    )
    variables = [f"WHEELS={compiled_wheels()}"] if version.strip() == sys.implementation.cache_tag else []
    return _made_once("stage", STAGE_INPUTS, lambda target: make("install", target, *variables))


def compiled_wheels() -> Path:
    """Return the directory with both wheels for this interpreter, compiled as `make install` compiles them."""
    return _made_once(
        "compiled-wheels", WHEEL_INPUTS, lambda target: wheels.build(Path(sys.executable), target)
    )


def make_venv() -> None:
    """Install the compiled wheels into `VENV`, which takes all other packages from the environment that runs this function."""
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
    # Both directories come after the wheels in sys.path. Python ignores the editable installs in a directory that a .pth names.
    next(VENV.glob("lib/*/site-packages")).joinpath("tests.pth").write_text(
        f"{sysconfig.get_path('purelib')}\n{ROOT}\n"
    )
    stamp.write_text(str(built_in))


@functools.cache
def built() -> dict[str, Path]:
    """Both wheels, as "kvnode" and "kvnode_client", as a machine without a compiler makes them, and with the lowest setuptools;
    `make install` takes a tested one, and compiles."""
    backend = [
        requirement.replace(">=", "==")
        for requirement in wheels.build_requirements()
        if not requirement.startswith("mypy")
    ]
    directory = _made_once(
        "wheels",
        WHEEL_INPUTS,
        lambda target: wheels.build(Path(sys.executable), target, backend, compiled=False),
    )
    return {wheel.name.partition("-")[0]: wheel for wheel in directory.iterdir()}


def python_of(stage: Path) -> Path:
    """The installed environment's interpreter."""
    return stage / "opt/kvnode/bin/python"


def copy_of(stage: Path, target: Path) -> None:
    """Another stage, whose files are the same ones: they may be removed and replaced there, and not written to."""
    shutil.copytree(stage, target, symlinks=True, copy_function=os.link, dirs_exist_ok=True)


def make(target: str, destdir: Path, *variables: str, checkout: Path = ROOT) -> str:
    """Run `make install` or `make uninstall` there, and return what it said; fails if make does."""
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


def _made_once(kind: str, inputs: tuple[str, ...], make_in: Callable[[Path], object]) -> Path:
    """A directory that is made when the checkout's content is new, by one process, and kept."""
    made = BUILD / f"{kind}-{_fingerprint(inputs)}"
    BUILD.mkdir(exist_ok=True)
    with (BUILD / f"{kind}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not made.exists():
            _remove_unused(kind)
            unfinished = (
                BUILD / f"{kind}-unfinished-{os.getpid()}"
            )  # of no other's, not even of one that was interrupted
            make_in(unfinished)
            unfinished.rename(made)
        os.utime(made)
    return made


@functools.cache
def _fingerprint(inputs: tuple[str, ...]) -> str:
    # A build without a compiler yields plain wheels, which must not be reused once a compiler is installed.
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
    """Those of earlier contents, unless a test may still use them."""
    for made in BUILD.glob(f"{kind}-*/"):
        if time.time() - made.stat().st_mtime > UNUSED_S_MAX:
            shutil.rmtree(made)


if __name__ == "__main__":
    {"wheels": compiled_wheels, "venv": make_venv}[sys.argv[1]]()

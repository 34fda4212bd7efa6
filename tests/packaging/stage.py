"""Provides the wheels, an environment with the compiled one, and the unpacked Debian package to tests.

    python -m tests.packaging.stage    # Compile the wheel, and install it into .venv-wheel.

The results are cached in `build/` by a hash of their inputs, and tests must not modify them. The programs of
the unpacked package run only where its /opt is mounted at /opt. Elsewhere, use `python_of(stage) -m kvnode`.
"""

from __future__ import annotations

import functools
import os
import sys
import sysconfig
from pathlib import Path

from tools import deb, wheels
from tools.compiled import NO_COMPILER, can_compile
from tools.wheels import pure_wheel

VENV = wheels.ROOT / ".venv-wheel"


@functools.cache
def build_skip_reason() -> str:
    """Return the reason why the Debian package cannot be built on this machine, or "" if it can."""
    return deb.missing_requirement() if can_compile() else NO_COMPILER


@functools.cache
def staged() -> Path:
    """Return a directory with the files of the Debian package."""
    package = deb.package()
    return wheels.cached(
        "stage", (), lambda target: wheels.run("dpkg-deb", "-x", package, target), str(package)
    )


@functools.cache
def compiled_wheel() -> Path:
    """Return the compiled wheel of `kvnode` for this interpreter, or the pure one if there is no compiler."""
    return wheels.compiled_wheel("kvnode") if can_compile() else pure_wheel("kvnode")


def make_venv() -> None:
    """Install the compiled wheel into `VENV`, which takes other packages from the current environment."""
    stamp = VENV / ".wheels"
    if stamp.exists() and stamp.read_text() == str(compiled_wheel()):
        return
    wheels.run(sys.executable, "-m", "venv", "--clear", "--without-pip", VENV)
    wheels.run(*wheels.pip(VENV), "install", "--no-deps", "--no-index", compiled_wheel())
    # Both directories come after the wheel in sys.path. Python ignores the editable installs in a directory
    # that a .pth file names.
    next(VENV.glob("lib/*/site-packages")).joinpath("tests.pth").write_text(
        f"{sysconfig.get_path('purelib')}\n{wheels.ROOT}\n"
    )
    stamp.write_text(str(compiled_wheel()))


def python_of(stage: Path) -> Path:
    """Return the interpreter of the unpacked Debian package."""
    return stage / "opt/kvnode/bin/python"


if __name__ == "__main__":
    if not can_compile():
        print(f"The wheel is not compiled: {NO_COMPILER}", file=sys.stderr)
        if os.environ.get("NO_SKIPS"):
            sys.exit(1)
    make_venv()

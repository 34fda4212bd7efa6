"""Installs conda-forge's build of Python, because Debian 12 and 13 have none that is new enough (ADR 27)."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from tools import wheels

VERSION = "3.14.8"
"""The release that the Debian package contains. Its minor version is that of .python-version."""
MINOR_VERSION = VERSION.rpartition(".")[0]
_OMITTED_PACKAGES = (
    *("ca-certificates", "libffi", "libgcc"),
    *("_openmp_mutex", "ld_impl", "libgomp", "libpython", "ncurses", "pip", "readline", "tk"),
)
"""The system provides the first three, and kvnode does not use the others.

With conda-forge's libffi, `import ctypes` raises MemoryError in the sandbox of the systemd unit.
"""
_OMITTED_DIRECTORIES = (
    *("conda-meta", "etc", "include", "x86_64-*", "aarch64-*", "lib/cmake", "lib/pkgconfig"),
    *("share/doc", "share/info", "share/man", "share/python_compiler_compat"),
    *(f"lib/python{MINOR_VERSION}/{name}" for name in ("config-*", "ensurepip", "idlelib", "tkinter")),
    "**/__pycache__",
)


def install(target: Path, prefix: str) -> None:
    """Install a complete Python into `target`, which must be absent or empty, for later use at `prefix`."""
    if target.exists():
        target.rmdir()
    source = ("--override-channels", "--channel=conda-forge", f"python={VERSION}")
    place = (f"--prefix={target}", f"--relocate-prefix={prefix}", "--always-copy")
    wheels.run("micromamba", "create", "--yes", "--quiet", *place, *source)


def reduce_to_runtime(target: Path) -> None:
    """Remove what a node does not need from an installation, and add the licences of what remains."""
    for record in (target / "conda-meta").glob("*.json"):
        package = json.loads(record.read_text())
        if package["name"].startswith(_OMITTED_PACKAGES):
            for name in package["files"]:
                (target / name).unlink(missing_ok=True)
        elif (licences := Path(package["extracted_package_dir"], "info/licenses")).exists():
            shutil.copytree(licences, target / "share/licenses" / package["name"])
    for pattern in _OMITTED_DIRECTORIES:
        for directory in list(target.glob(pattern)):
            shutil.rmtree(directory)
    wheels.run("find", target, "-type", "d", "-empty", "-delete")
    (target / "ssl/cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")

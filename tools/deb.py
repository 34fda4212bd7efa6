"""Builds the Debian package with nfpm, as deploy/debian/nfpm.yaml describes it.

The package contains a virtual environment of the system's Python in /opt/kvnode, with the compiled wheel and
the pinned dependencies. It therefore fits the distribution release and the architecture that it is built on.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys
from pathlib import Path

from tools import wheels

PYTHON = "/usr/bin/python3"
PREFIX = "/opt/kvnode"
INPUTS = (*wheels.INPUTS, "deploy/debian", "systemd", "CHANGELOG.md", "tools/deb.py")
_PYTHON_MINOR_MIN = 11


def missing_requirement() -> str:
    """Return the reason why this machine cannot build the package, or "" if it can."""
    if not shutil.which("dpkg"):
        return "there is no dpkg; build the package on the Debian or Ubuntu release that will install it"
    if not os.access(PYTHON, os.X_OK) or _python_minor() < _PYTHON_MINOR_MIN:
        return f"{PYTHON} is missing, or older than Python 3.{_PYTHON_MINOR_MIN}"
    return ""


def package(version: str | None = None) -> Path:
    """Return the cached package. `version` replaces the project's version in the package's metadata."""

    def build(target: Path) -> None:
        variables = {
            "VERSION": version or wheels.version(),
            "ARCHITECTURE": wheels.run("dpkg", "--print-architecture"),
            "PYTHON_MINOR": str(_python_minor()),
            "PYTHON_MINOR_NEXT": str(_python_minor() + 1),
            "GLIBC": platform.libc_ver()[1],
            "ENVIRONMENT": str(environment()),
        }
        with wheels.temporary_environment(sys.executable, ["nfpm"]) as builder:
            options = ("--config=deploy/debian/nfpm.yaml", "--packager=deb", f"--target={target}")
            wheels.run(builder / "bin/nfpm", "package", *options, cwd=wheels.ROOT, variables=variables)

    return next(wheels.cached("deb", INPUTS, build, f"{version} {_python_minor()}").iterdir())


def requirements() -> list[str]:
    """Return the dependencies of the package. DuckDB is the largest one, and only analyses traces."""
    return [each for each in wheels.requirements("kvnode[backup]") if not each.startswith("duckdb")]


def environment() -> Path:
    """Return the cached virtual environment that the package installs as `PREFIX`."""
    wheel = wheels.compiled_wheel("kvnode", PYTHON)

    def build(target: Path) -> None:
        # The environment works with only one minor version, so it must not follow the symlink python3.
        wheels.run(os.path.realpath(PYTHON), "-m", "venv", "--without-pip", target)
        # Naming the wheel's directory instead of its path keeps that path out of the metadata.
        options = ("--no-compile", f"--constraint={wheels.CONSTRAINTS}")
        wheels.run(*wheels.pip(target), "install", *options, *requirements())
        only_ours = ("--no-index", "--no-deps", f"--find-links={wheel.parent}")
        wheels.run(*wheels.pip(target), "install", *options, *only_ours, "kvnode")
        for script in (target / "bin").iterdir():
            if not script.name.startswith("python"):
                script.unlink()
        for program in ("kvnode", "kvctl"):
            script = f"#!{PREFIX}/bin/python\nfrom {program}.__main__ import main\nraise SystemExit(main())\n"
            (target / "bin" / program).write_text(script)
        configuration = target / "pyvenv.cfg"
        configuration.write_text(configuration.read_text().replace(str(target), PREFIX))
        # The service cannot write bytecode. Only dpkg changes the sources, so Python need not check them.
        bytecode = ("-q", "-f", "-j0", "--invalidation-mode=unchecked-hash", "-s", target, "-p", PREFIX)
        wheels.run(PYTHON, "-m", "compileall", *bytecode, target / "lib")
        wheels.run("chmod", "+x", target / "bin/kvnode", target / "bin/kvctl")
        wheels.run("chmod", "--recursive", "u=rwX,go=rX", target)

    return wheels.cached("deb-environment", (*wheels.INPUTS, "tools/deb.py"), build, str(wheel))


def _python_minor() -> int:
    return int(wheels.run(PYTHON, "-c", "import sys; print(sys.version_info.minor)"))

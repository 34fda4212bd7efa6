"""Builds the Debian package with nfpm, as deploy/debian/nfpm.yaml describes it.

The package contains its own Python in /opt/kvnode, with the compiled wheel and the pinned dependencies. It
fits the architecture that it is built on, and that machine's C library or a newer one.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys
from pathlib import Path

from tools import interpreter, wheels
from tools.compiled import OPT_LEVEL

PREFIX = "/opt/kvnode"
_ENVIRONMENT_INPUTS = (*wheels.INPUTS, "tools/deb.py", "tools/interpreter.py")
INPUTS = (*_ENVIRONMENT_INPUTS, "deploy/debian", "systemd", "CHANGELOG.md")


def missing_requirement() -> str:
    """Return the reason why this machine cannot build the package, or "" if it can."""
    if not shutil.which("dpkg"):
        return "there is no dpkg; build the package on the Debian or Ubuntu release that will install it"
    if not shutil.which("micromamba"):
        return "there is no micromamba, which downloads the package's Python from conda-forge"
    return ""


def package(version: str | None = None) -> Path:
    """Return the cached package. `version` replaces the project's version in the package's metadata."""

    def build(target: Path) -> None:
        variables = {
            "VERSION": version or wheels.version(),
            "ARCHITECTURE": wheels.run("dpkg", "--print-architecture"),
            "GLIBC": platform.libc_ver()[1],
            "ENVIRONMENT": str(environment()),
        }
        with wheels.temporary_environment(sys.executable, ["nfpm"]) as builder:
            options = ("--config=deploy/debian/nfpm.yaml", "--packager=deb", f"--target={target}")
            wheels.run(builder / "bin/nfpm", "package", *options, cwd=wheels.ROOT, variables=variables)

    return next(wheels.cached("deb", INPUTS, build, str(version)).iterdir())


def requirements() -> list[str]:
    """Return the dependencies of the package. DuckDB is the largest one, and only analyses traces."""
    return [each for each in wheels.requirements("kvnode[backup]") if not each.startswith("duckdb")]


def environment() -> Path:
    """Return the cached Python installation that the package installs as `PREFIX`."""

    def build(target: Path) -> None:
        python = target / "bin/python"
        interpreter.install(target, PREFIX)
        wheel = wheels.compiled_wheel("kvnode", str(python))
        interpreter.reduce_to_runtime(target)
        # With this file, Python ignores the packages in a user's home directory.
        (target / "pyvenv.cfg").write_text("include-system-site-packages = false\n")
        # Naming the wheel's directory instead of its path keeps that path out of the metadata.
        options = ("--no-compile", f"--constraint={wheels.CONSTRAINTS}")
        wheels.run(*wheels.pip(target), "install", *options, *requirements())
        only_ours = ("--no-index", "--no-deps", f"--find-links={wheel.parent}")
        wheels.run(*wheels.pip(target), "install", *options, *only_ours, "kvnode")
        for script in (target / "bin").iterdir():
            if script.name not in ("python", "python3", f"python{interpreter.MINOR_VERSION}"):
                script.unlink()
        for program in ("kvnode", "kvctl"):
            script = f"#!{PREFIX}/bin/python\nfrom {program}.__main__ import main\nraise SystemExit(main())\n"
            (target / "bin" / program).write_text(script)
        # The service cannot write bytecode. Only dpkg changes the sources, so Python need not check them.
        bytecode = ("-q", "-f", "-j0", "--invalidation-mode=unchecked-hash", "-s", target, "-p", PREFIX)
        wheels.run(python, "-B", "-m", "compileall", *bytecode, target / "lib")
        wheels.run("chmod", "+x", target / "bin/kvnode", target / "bin/kvctl")
        wheels.run("chmod", "--recursive", "u=rwX,go=rX,g-s", target)

    return wheels.cached("deb-environment", _ENVIRONMENT_INPUTS, build, os.environ.get(OPT_LEVEL, ""))

"""Runs commands as a user would, in a new virtual environment that cannot see the checkout."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from kvctl.playground.cluster import free_base_port
from tools import dependencies, wheels


@dataclass(frozen=True)
class Shell:
    """A shell in which the virtual environment `home/venv` is active. uv installs its tools below `home`."""

    home: Path

    @classmethod
    def create(cls, home: Path) -> Shell:
        """Create the virtual environment, which contains only pip."""
        wheels.run(sys.executable, "-m", "venv", home / "venv")
        (home / "bin").mkdir()
        (home / "bin/uv").symlink_to(wheels.ROOT / ".venv/bin/uv")
        return cls(home)

    def run(self, commands: str, directory: Path, exit_code: int = 0) -> str:
        """Run `commands` in `directory`, assert their exit code, and return all of their output."""
        environment = {
            **dependencies.pip_settings(),
            **wheels.ENVIRONMENT,
            "PATH": f"{self.home}/venv/bin:{self.home}/bin:/usr/bin:/bin",
            "PIP_CONSTRAINT": str(wheels.CONSTRAINTS),
            "PIP_COMPILE": "0",  # Compiling the dependencies to bytecode takes longer than installing them.
            "UV_CONSTRAINT": str(wheels.CONSTRAINTS),
            "UV_PYTHON": sys.executable,
            "UV_TOOL_DIR": f"{self.home}/tools",
            "UV_TOOL_BIN_DIR": f"{self.home}/bin",
            "XDG_STATE_HOME": f"{self.home}/state",
        }
        done = subprocess.run(
            ["bash", "-ec", commands],
            cwd=directory,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert done.returncode == exit_code, f"{commands}\n{done.stdout[-8000:]}"
        return done.stdout

    def in_cluster(self, commands: str) -> str:
        """Run `commands` while the installed programs run a playground, whose data stays in `home/play`."""
        start = "kvctl cluster up --dir play"
        if not (self.home / "play").exists():
            start += f" --shards 2 --base-port {free_base_port(3)}"
        return self.run(f"trap 'kvctl cluster down --dir play' EXIT\n{start}\n{commands}", self.home)

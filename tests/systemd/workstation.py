"""The hosts and the operator's workstation on which the commands of docs/operations/ run.

The hosts are sandbox machines. The workstation is a directory and a shell in their network. It uses the
programs of the real machine, except for these stubs:

- `ssh HOST COMMAND...` runs the command as root in that machine and passes standard input on. There is no
  sshd.
- `scp FILE HOST:PATH` copies a file in the same way.
- `make deb` copies the package that was built for all tests into dist/. A second call copies the same files
  with a higher version.
- `kvctl` runs from the unpacked package, except for `kvctl trace`, which needs DuckDB.
"""

from __future__ import annotations

import shlex
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.systemd.sandbox.machine import Machine
from tests.systemd.sandbox.namespaces import ENVIRONMENT
from tests.systemd.sandbox.network import Network
from tools import deb, wheels

TIMEOUT_S = 300.0
"""The longest block upgrades three hosts in turn. The timeout only detects hangs."""
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_LOGIN = f"env -i HOME=/root USER=root LC_ALL=C.UTF-8 SYSTEMD_PAGER= SYSTEMD_COLORS=0 PATH={_PATH}"
"""The environment of a root login without a terminal."""

_SSH = f"""#!/bin/bash
# ssh HOST COMMAND...
host=$1
shift
exec nsenter --target "$(cat @hosts@/"$host")" --all --no-fork --wdns=/root {_LOGIN} \\
  sh -c 'bash -c "$1"; exit' ssh "$*"
"""
"""The shell forks instead of nsenter, which can hang if the host powers off during the command."""
_SCP = """#!/bin/bash
# scp FILE HOST:PATH
[ $# = 2 ] && exec ssh "${2%%:*}" "cat > ${2#*:}" < "$1"
"""
_MAKE = """#!/bin/bash
# make deb
set -eu
[ "$*" = deb ]
if [ -e dist ]; then package=@upgrade@; else package=@package@; fi
mkdir -p dist
rm -f dist/kvnode*.deb
cp "$package" dist
ls dist/*.deb
"""
_KVCTL = """#!/bin/bash
[ "$1" != trace ] || exec @python@ -I -m kvctl "$@"
exec @stage@/opt/kvnode/bin/python -I @stage@/opt/kvnode/bin/kvctl "$@"
"""
_SESSION = """
trap 'code=$?; { declare -px; printf "cd %q\\n" "$PWD"; } > @state@; exit $code' EXIT
[ ! -e @state@ ] || . @state@
"""
"""Shell code that carries exported variables and the working directory over to the next block."""


class Host:
    """Runs shell commands as root on a sandbox machine."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine

    def run(self, commands: str) -> tuple[int, str]:
        """Run commands in a new shell that stops at the first failure. Return the exit code and output."""
        login = ("nsenter", "--target", str(self.machine.pid), "--all", "--wdns=/root", *shlex.split(_LOGIN))
        return _run(*login, "bash", "-ec", commands)


class Workstation:
    """Runs shell commands in the hosts' network, in a directory of its own."""

    def __init__(self, network: Network, stage: Path, directory: Path, hosts: Mapping[str, Machine]) -> None:
        self._network = network
        paths = {"hosts": directory / "hosts", "stage": stage, "state": directory / "state"}
        paths |= {"package": deb.package(), "upgrade": deb.package(f"{wheels.version()}+next")}
        paths["python"] = Path(sys.executable)
        self._home = directory / "kvnode"
        programs = directory / "programs"
        for path in (self._home, programs, paths["hosts"]):
            path.mkdir()
        for name, machine in hosts.items():
            (paths["hosts"] / name).write_text(f"{machine.pid}\n")
        for name, text in {"ssh": _SSH, "scp": _SCP, "make": _MAKE, "kvctl": _KVCTL}.items():
            (programs / name).write_text(_substitute(text, paths))
            (programs / name).chmod(0o755)
        self._path = f"{programs}:{ENVIRONMENT['PATH']}"
        self._session = _substitute(_SESSION, paths)

    def run(self, commands: str) -> tuple[int, str]:
        """Run commands like `Host.run`, but keep exported variables and the directory for later calls."""
        login = ("env", "-i", f"HOME={self._home}", "LC_ALL=C.UTF-8", f"PATH={self._path}")
        enter = ("nsenter", "--target", str(self._network.pid), "--net", f"--wd={self._home}")
        return _run(*enter, *login, "bash", "-ec", self._session + commands)


def _substitute(text: str, paths: Mapping[str, Path]) -> str:
    for name, path in paths.items():
        text = text.replace(f"@{name}@", shlex.quote(str(path)))
    return text


def _run(*command: str) -> tuple[int, str]:
    done = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
    )
    return done.returncode, done.stdout

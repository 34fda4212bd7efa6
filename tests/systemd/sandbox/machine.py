"""A disposable machine made of Linux namespaces, with a real systemd as PID 1. It boots in half a second.

The machine sees the host's /usr with a staged installation overlaid, read-only. It has its own processes,
mounts, network, host name, cgroups and users. Its files are in memory and disappear with it.

The machine stops when `kill` is called, when it halts, or when the process that created it exits for any
reason. At most an empty cgroup is left behind, and the next machine removes it.
"""

from __future__ import annotations

import itertools
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.systemd.sandbox import namespaces
from tests.systemd.sandbox.journal import Entry, parse

BOOT = Path(__file__).with_name("boot.sh")
BOOT_TIMEOUT_S = 30.0
TIMEOUT_S = 60.0
"""The default timeout for waits. It detects hangs and is not a performance requirement."""
POLL_INTERVAL_S = 0.05
_GROUP = "kvnode-lab"
_numbers = itertools.count(1)


class Machine:
    """A booted sandbox machine, which several tests may share. It is a context manager."""

    def __init__(self, stage: Path | None, directory: Path, name: str = "lab") -> None:
        """Boot the machine and wait until systemd has finished starting.

        Args:
            stage: The unpacked Debian package. With None, kvnode is not installed, and the machine has a
                writable /usr and /opt, and a private copy of the host's package database.
            directory: An empty directory to mount the root over. The console log is written next to it.
            name: The host name.
        """
        self.name = name
        self._group = f"{_GROUP}-{os.getpid()}-{next(_numbers)}"
        remove_leftovers()
        self._console = directory.with_name(f"{directory.name}.console")
        command = [str(BOOT), str(directory), name, self._group, str(stage or "")]
        with self._console.open("wb") as console:
            self._process = namespaces.spawn(namespaces.MACHINE_NAMESPACES, command, console)
        self.pid = 0
        """The PID of the machine's systemd, as seen from the host."""
        try:
            self._await_boot()
        except BaseException:
            self.kill()
            raise

    def __enter__(self) -> Machine:
        return self

    def __exit__(self, *_error: object) -> None:
        self.kill()

    def _await_boot(self) -> None:
        deadline = time.monotonic() + BOOT_TIMEOUT_S
        while True:
            if self._process.poll() is not None or time.monotonic() > deadline:
                console = self._console.read_text(errors="replace")[-2000:]
                raise RuntimeError(f"systemd did not boot (exit code {self._process.poll()}): {console}")
            self.pid = self.pid or self._find_systemd()
            if self.pid and self.run("systemctl", "is-system-running", check=False).stdout.strip() in (
                "running",
                "degraded",
            ):
                return
            time.sleep(POLL_INTERVAL_S)

    def _find_systemd(self) -> int:
        try:
            children = (
                Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().split()
            )
            return next(
                (int(pid) for pid in children if Path(f"/proc/{pid}/comm").read_text() == "systemd\n"), 0
            )
        except FileNotFoundError:  # The process exited between two reads.
            return 0

    # ---- commands, files and the journal ----

    def run(
        self, *command: str, check: bool = True, timeout_s: float = 60.0
    ) -> subprocess.CompletedProcess[str]:
        """Run a command as root in the machine. Raise AssertionError if it fails and `check` is True."""
        return namespaces.run(["nsenter", "--target", str(self.pid), "--all", *command], timeout_s, check)

    def call[T](self, work: Callable[[], T]) -> T:
        """Call `work` in the machine's network namespace, and return its result."""
        return namespaces.call_in_network(self.pid, work)

    def path(self, path: str) -> Path:
        """Return the path through which the host can access a file of the machine."""
        return Path(f"/proc/{self.pid}/root") / path.lstrip("/")

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Write a file in the machine, creating its parent directories."""
        file = self.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)

    def add_drop_in(self, unit: str, name: str, text: str) -> None:
        """Add a drop-in to a unit. It takes effect the next time the unit starts."""
        self.write(f"/run/systemd/system/{unit}.d/{name}.conf", text)
        self.run("systemctl", "daemon-reload")

    def remove_drop_in(self, unit: str, name: str) -> None:
        """Remove a drop-in that `add_drop_in` added."""
        self.path(f"/run/systemd/system/{unit}.d/{name}.conf").unlink()
        self.run("systemctl", "daemon-reload")

    def show(self, unit: str, *properties: str) -> dict[str, str]:
        """Return the named properties of a unit, as `systemctl show` prints them."""
        shown = self.run("systemctl", "show", unit, f"--property={','.join(properties)}").stdout
        return dict(line.split("=", 1) for line in shown.splitlines())

    def journal_cursor(self) -> str:
        """Return a cursor for the current end of the journal."""
        self.run("journalctl", "--sync")
        return (
            self.run("journalctl", "--lines=0", "--show-cursor").stdout.strip().rpartition("-- cursor: ")[2]
        )

    def journal(self, unit: str, *options: str, since: str = "") -> list[Entry]:
        """Return the journal entries from and about a unit, oldest first.

        `since` is a cursor, and only later entries are returned. `options` are passed to journalctl.
        """
        self.run("journalctl", "--sync")
        # Combined with --unit, --after-cursor skips one entry too many.
        begin = (f"--cursor={since}",) if since else ()
        return parse(
            self.run("journalctl", f"--unit={unit}", "--output=json", "--all", *begin, *options).stdout, since
        )

    def until[T](self, probe: Callable[[], T], what: str, timeout_s: float = TIMEOUT_S) -> T:
        """Poll `probe` until it returns a true value, and return that value."""
        deadline = time.monotonic() + timeout_s
        while not (answer := probe()):
            if time.monotonic() > deadline:
                raise AssertionError(f"timed out after {timeout_s:.0f} s waiting for {what}")
            time.sleep(POLL_INTERVAL_S)
        return answer

    # ---- shutdown ----

    def halt(self, timeout_s: float = TIMEOUT_S) -> None:
        """Shut the machine down cleanly, stopping every unit, and clean up."""
        os.kill(self.pid, signal.SIGRTMIN + 3)
        try:
            self._process.wait(timeout_s)
        finally:
            self.kill()

    def kill(self) -> None:
        """Kill the machine and clean up. This method is idempotent."""
        if self._process.poll() is None:
            # The kernel kills all other processes of the machine before PID 1 exits.
            os.kill(self.pid or self._process.pid, signal.SIGKILL)
            self._process.wait()
        remove_leftovers(self._group)


def remove_leftovers(own: str = "") -> None:
    """Remove the cgroup named `own` and those of all machines whose creator has exited."""
    with _mounted_groups() as groups:
        for group in groups:
            creator = re.fullmatch(rf"{_GROUP}-(\d+)-.+", group.name)
            if group.name == own or (creator and not Path(f"/proc/{creator[1]}").exists()):
                for below, _, _ in os.walk(group, topdown=False):
                    with suppress(FileNotFoundError):  # Another starting machine may remove it first.
                        os.rmdir(below)


def control_groups_of(creator: int) -> list[str]:
    """Return the names of the remaining cgroups of all machines that the process `creator` started."""
    with _mounted_groups() as groups:
        return [group.name for group in groups if group.name.startswith(f"{_GROUP}-{creator}-")]


@contextmanager
def _mounted_groups() -> Iterator[list[Path]]:
    """Yield the cgroups of all machines through a private mount, since the host may not have one."""
    shell = (
        'mount -t cgroup2 cgroup2 "$1"; echo "$1$(sed -n s/^0:://p /proc/self/cgroup)"; exec sleep infinity'
    )
    with tempfile.TemporaryDirectory(prefix="kvnode-lab-") as directory:
        command = ["sh", "-euc", shell, "sh", directory]
        holder = namespaces.spawn(("--mount", "--propagation", "private"), command, subprocess.PIPE)
        try:
            assert holder.stdout is not None
            own = Path(f"/proc/{holder.pid}/root") / holder.stdout.readline().decode().strip().lstrip("/")
            yield list(own.glob(f"{_GROUP}-*"))
        finally:
            holder.kill()
            holder.communicate()

"""Mounts a real file system on the disk of `device.py`.

The mounts exist only in a mount namespace, which a shell keeps until its standard input is closed. When that
shell and the node have ended, the kernel unmounts everything and frees the loop device, and the FUSE server
ends. This also happens if the test is killed. The server stays outside the namespace, because the unmount
needs it.
"""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.power import device
from tests.support.harness import CONVERGENCE_TIMEOUT_S

SIZE_BYTES = 320 << 20
"""XFS needs at least 300 MiB. The image is sparse."""
MKFS_OPTIONS = {"ext4": ["-b", "4096", "-m", "0"], "xfs": [], "btrfs": []}
MOUNT_OPTIONS = {"ext4": "noinit_itable,commit=300", "xfs": "defaults", "btrfs": "nodiscard,commit=300"}
"""Periodic commits are delayed, because they would hide a missing sync."""
FILE_SYSTEMS = tuple(MKFS_OPTIONS)

_MOUNT = """
mount --internal-only -t fuse -o "fd=$1,rootmode=100600,user_id=0,group_id=0" kvnode-power device
eval "exec $1>&-"
echo
mount -t "$2" -o "loop,$3" device "$4"
echo
read
"""


def require(file_system: str) -> None:
    """Skip the test unless this machine can mount the file system on such a disk."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("power cuts need Linux and root")
    for program in (f"mkfs.{file_system}", "unshare", "nsenter", "setpriv", "losetup"):
        if not shutil.which(program):
            pytest.skip(f"{program} is not installed: run make tools")
    probes = {
        "mount namespaces": "unshare --mount true",
        "/dev/fuse": "true </dev/fuse",
        "loop devices": 'test -b "$(losetup --find)"',
        f"a kernel with {file_system}": f"grep -qw {file_system} /proc/filesystems || modprobe {file_system}",
    }
    for need, probe in probes.items():
        if subprocess.run(["sh", "-c", probe], capture_output=True, check=False).returncode:
            pytest.skip(f"power cuts need {need}, but `{probe}` failed")


class Disk:
    """A file system whose image is in `directory`. The link `namespace` there leads to its mounts."""

    def __init__(self, directory: Path, file_system: str, mount_point: Path, off: Path) -> None:
        self._directory = directory
        self._file_system = file_system
        self._mount_point = mount_point
        self._off = off
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.image = directory / "image"
        (directory / "device").touch()
        self.image.touch()
        os.truncate(self.image, SIZE_BYTES)
        mkfs = [f"mkfs.{file_system}", "-q", *MKFS_OPTIONS[file_system], str(self.image)]
        subprocess.run(mkfs, check=True)

    @property
    def root(self) -> Path:
        """The path of the mounted file system for processes outside the namespace."""
        return Path(f"/proc/{self._processes['shell'].pid}/root{self._mount_point}")

    def mount(self, surviving_share: float) -> None:
        """Mount the file system. The next power cut keeps that share of the disk's cache."""
        with Path("/dev/fuse").open("r+b", buffering=0) as file:
            fuse = file.fileno()
            arguments = (fuse, self._file_system, MOUNT_OPTIONS[self._file_system], self._mount_point)
            shell = self._start("shell", fuse, "unshare", "--mount", "bash", "-ec", _MOUNT, "-", *arguments)
            assert shell.stdout
            assert shell.stdout.readline(), "cannot mount FUSE"
            server = (sys.executable, "-IS", device.__file__)
            self._start("server", fuse, *server, fuse, self.image, self._off, surviving_share)
        assert shell.stdout.readline(), f"cannot mount {self.image} as {self._file_system}; see dmesg"
        (self._directory / "namespace").symlink_to(f"/proc/{shell.pid}/ns/mnt")

    def unmount(self) -> None:
        """Wait until the kernel has released the disk. The node must have been sent SIGKILL."""
        (self._directory / "namespace").unlink(missing_ok=True)
        for process in self._processes.values():
            assert process.stdin
            assert process.stdout
            process.stdin.close()
            process.stdout.close()
        while self._processes:
            self._processes.popitem()[1].wait(CONVERGENCE_TIMEOUT_S)

    def fail_at_flush(self, number: int) -> None:
        """Cut the power of all disks during that flush of this disk's cache. The next flush has number 1."""
        commands = self._processes["server"].stdin
        assert commands
        commands.write(b"%d\n" % number)

    def fill(self) -> None:
        """Take all free space, as another program would."""
        with (self.root / "filler").open("ab") as filler:
            step_bytes = 64 << 20
            while step_bytes >= device.BLOCK_BYTES:
                try:
                    os.posix_fallocate(filler.fileno(), filler.seek(0, os.SEEK_END), step_bytes)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    step_bytes //= 2
            os.fsync(filler)

    def free(self) -> None:
        """Durably return the space that `fill` has taken."""
        (self.root / "filler").unlink()
        subprocess.run(["sync", "--file-system", self.root], check=True)

    def _start(self, name: str, fuse: int, *command: object) -> subprocess.Popen[bytes]:
        self._processes[name] = subprocess.Popen(
            list(map(str, command)),
            bufsize=0,
            cwd=self._directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=[fuse],
            start_new_session=True,  # The disk must outlive Ctrl-C for the unmount.
        )
        return self._processes[name]

"""Tests that the tests of power cuts leave nothing behind."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import psutil
import pytest

from tests.power.disk import require
from tests.support import harness
from tests.support.source_files import ROOT

_SCRIPT = """
import pathlib, signal, sys
sys.path.append(sys.argv[2])
from tests.power.rack import harness, powered_rack

signal.signal(signal.SIGTERM, signal.default_int_handler)
with powered_rack(pathlib.Path(sys.argv[1]), "ext4") as rack:
    rack.disks["n1"].fail_at_flush(3)
    rack.start()
    harness.until(rack.has_lost_power)
    print("ready", flush=True)
    harness.until(lambda: False)
"""


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL], ids=["exception", "kill"])
def test_aborted_test_leaves_no_process_mount_or_loop_device(tmp_path: Path, signum: int) -> None:
    """The test is aborted while its node waits for a disk without power."""
    require("ext4")

    def processes() -> list[psutil.Process]:
        return [found for found in psutil.process_iter(["cmdline"]) if str(tmp_path) in str(found.info)]

    with harness.running(sys.executable, "-c", _SCRIPT, tmp_path, ROOT) as test:
        assert test.stdout
        assert test.stdout.readline() == "ready\n"
        assert processes()
        assert str(tmp_path) not in Path("/proc/self/mounts").read_text()
        test.send_signal(signum)
        # The FUSE server ends only after the loop device has released its file.
        harness.until(lambda: not processes(), what="the exit of the node, the shell and the FUSE server")

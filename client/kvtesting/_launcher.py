"""Runs a node that ends with its parent process: `python -m kvtesting._launcher PARENT_PID DIRECTORY CONFIG`.

A parent that is killed cannot stop its nodes or delete their files, so each node watches its parent. Linux's
PR_SET_PDEATHSIG would instead end the node when the thread that started it ends, and would leave the files.
"""

from __future__ import annotations

import os
import runpy
import shutil
import sys
import threading
import time

POLL_INTERVAL_S = 0.2


def main() -> None:
    """Run the node in this process, with no settings other than those of its configuration file."""
    parent_pid, directory, config = sys.argv[1:]
    threading.Thread(target=_exit_with_parent, args=(int(parent_pid), directory), daemon=True).start()
    for name in [name for name in os.environ if name.startswith(("KVNODE_", "OTEL_"))]:
        del os.environ[name]
    sys.argv[1:] = ["run", "--config", config]
    runpy.run_module("kvnode", run_name="__main__")


def _exit_with_parent(parent_pid: int, directory: str) -> None:
    while os.getppid() == parent_pid:
        time.sleep(POLL_INTERVAL_S)
    shutil.rmtree(directory, ignore_errors=True)
    os._exit(0)


if __name__ == "__main__":
    main()

"""The entry point of the `kvnode` command. It installs signal handlers before importing anything else.

Imports and WAL replay take a second or more, and the kernel ignores unhandled signals for PID 1 of a
container. Without an early handler, stopping a container during start-up would hang until it is killed.
Exiting at once is safe, because a node that is still starting has no leadership to transfer and nothing to
flush.
"""

from __future__ import annotations

import os
import signal
import sys
from types import FrameType


def main() -> int:
    """Run the command and return its exit code."""
    if sys.argv[1:2] == ["run"]:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, _exit_immediately)
        # grpcio's core writes plain text to standard error, which would corrupt a log of JSON lines.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    from kvnode.process.command import main as command

    return command()


def _exit_immediately(number: int, frame: FrameType | None) -> None:
    # A normal exit would wait for threads. The files on disk are consistent at every moment.
    os._exit(0)


if __name__ == "__main__":
    sys.exit(main())

"""The `kvnode` command, which can be told to stop from its first moment on.

What it loads and replays takes a second or more, and for process 1 of a container the kernel ignores a signal that nobody
handles: whoever stops it then would wait until it is killed. Until a node takes part there is nothing to hand over or to flush.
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
            signal.signal(number, _end)
        # grpcio's core writes plain text to standard error, which would break a log of JSON lines.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    from kvnode.process.command import main as command

    return command()


def _end(number: int, frame: FrameType | None) -> None:
    # (Not by way of the interpreter's end: it waits for threads, and what is on disk is complete at any moment.)
    os._exit(0)


if __name__ == "__main__":
    sys.exit(main())

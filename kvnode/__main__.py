"""The entry point of the `kvnode` command. It installs signal handlers before importing anything else.

Imports and WAL replay take a second or more, and the kernel ignores unhandled signals for PID 1 of a
container. Without an early handler, stopping a container during start-up would hang until it is killed.
Exiting at once is safe, because a node that is still starting has no leadership to transfer and nothing to
flush.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from types import FrameType

from kvnode import __version__


def main() -> int:
    """Run the command and return its exit code."""
    if sys.argv[1:2] == ["run"]:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, _exit_immediately)
        # grpcio's core writes plain text to standard error, which would corrupt a log of JSON lines.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    if problem := _installation_problem():
        print(f"kvnode: {problem}", file=sys.stderr)
        return os.EX_CONFIG
    gc.disable()  # Imports create almost no garbage, so collecting would only delay the start.
    from kvnode.process.command import main as command

    gc.freeze()
    gc.enable()
    return command()


def _installation_problem() -> str:
    """Return a message if the distribution kvnode-client has replaced or removed files of this one."""
    try:
        from kvcommon import __version__ as client_version
    except ImportError:
        found = "are missing"
    else:
        if client_version == __version__:
            return ""
        found = f"have version {client_version}"
    return (
        f"the server has version {__version__}, but the client packages {found}. This happens when"
        " kvnode-client is installed or removed beside kvnode, which already contains it. Uninstall both,"
        " and install only kvnode."
    )


def _exit_immediately(number: int, frame: FrameType | None) -> None:
    # A normal exit would wait for threads. The files on disk are consistent at every moment.
    os._exit(0)


if __name__ == "__main__":
    sys.exit(main())

"""The exit codes of `kvnode`. They follow sysexits(3), so that systemd can tell whether a restart may help.

RestartPreventExitStatus in the unit file lists the codes that need an operator's attention.
"""

from __future__ import annotations

import sys

from kvnode.errors import Corrupt, KvnodeError, UnusableDirectory, WrongCluster
from kvnode.storage.disk import DiskFailed, OutOfSpace

OK = 0
"""The command succeeded, or the node stopped on request."""
FAILED = 1
"""A failure that a restart may fix, such as a bug or a port or directory that is in use."""
USAGE = 2
"""The command line is invalid."""
UNUSABLE_DATA = 65
"""EX_DATAERR: the data directory is corrupt, belongs to another node or cluster, has an unsupported format,
or is not writable by this user.
"""
DISK_FAILED = 74
"""EX_IOERR: a write or fsync failed.

The state of the disk is unknown, so check it before restarting the node.
"""
UNUSABLE_CONFIG = 78
"""EX_CONFIG: the configuration is invalid."""

EXPECTED_ERRORS = (KvnodeError, UnusableDirectory, DiskFailed, OutOfSpace, OSError)
"""The errors that end a command with a message instead of a traceback."""


def fail(message: str, code: int) -> int:
    """Print a command's error message, and return `code`."""
    print(f"kvnode: {message}", file=sys.stderr)
    return code


def exit_code(error: BaseException) -> int:
    """Return the exit code for the error that stopped the node."""
    if isinstance(error, Corrupt | UnusableDirectory | WrongCluster):
        return UNUSABLE_DATA
    return DISK_FAILED if isinstance(error, DiskFailed) else FAILED

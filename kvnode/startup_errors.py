"""Turns operating system errors during start-up into messages that say what failed and how to fix it."""

from __future__ import annotations

import errno
import socket

from kvnode.errors import CorruptRow
from kvnode.storage.disk import OutOfSpace

DOCTOR = "Run `kvnode doctor` with the same configuration for details"
_RAISE_FILE_LIMIT = (
    "raise the limit of open files (LimitNOFILE=65536 in the unit, `ulimit -n 65536` in a shell)"
)


def cannot_listen(listen: str, setting: str, error: BaseException) -> OSError:
    """Return the error for a failure to listen on `listen`, which is the value of the setting named
    `setting`.
    """
    cause = error if isinstance(error, OSError) else error.__cause__
    number = cause.errno if isinstance(cause, OSError) else None
    if isinstance(cause, socket.gaierror):
        what = f"the name does not resolve ({cause.strerror}): correct {setting}"
    elif number == errno.EADDRINUSE:
        what = f"the address is already in use: stop the process that uses it, or change {setting}"
    elif number == errno.EADDRNOTAVAIL:
        what = (
            f"it is not currently an address of this host: correct {setting}, or start the node when the "
            "network is up"
        )
    elif number == errno.EACCES:
        what = (
            f"this user may not bind a privileged port: change {setting}, or give the unit "
            "CAP_NET_BIND_SERVICE"
        )
    elif number == errno.EMFILE:
        what = f"too many open files: {_RAISE_FILE_LIMIT}"
    else:
        reason = cause.strerror if isinstance(cause, OSError) else None
        what = f"{reason or error}; check {setting}"
    return OSError(f"cannot listen on {listen}: {what}")


def cannot_write_spans(file: str, error: OSError) -> OSError:
    """Return the error for a failure to open `tracing.file`."""
    return OSError(
        f"cannot write spans to {file}: {error.strerror}: create its directory, or correct tracing.file"
    )


def cannot_start(error: BaseException) -> str:
    """Return the message for an error that aborted the start, with advice if the error itself has none."""
    message = str(error).rstrip(".")
    if isinstance(error, OutOfSpace):
        message += (
            ". Free space on that file system, raise storage.quota_bytes, or set node.data_dir to a larger "
            "disk"
        )
    elif isinstance(error, CorruptRow):
        message += (
            ". The node cannot start without that row. Check the disk, move the data directory aside, and "
            "run: kvctl node replace"
        )
    elif isinstance(error, OSError) and error.errno == errno.EMFILE:
        message += f": {_RAISE_FILE_LIMIT}"
    return f"{message}. {DOCTOR}"

"""Tells the operator what to do when LMDB crashes the process, which it does on some corrupt pages.

No Python code runs after such a crash, so the advice comes from the next start or from a parent process.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import structlog

from kvnode.storage.directory import RUN_MARKER_NAME

logger = structlog.get_logger(__name__)

_CRASH_SIGNALS = (signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGSEGV)


class RunMarker:
    """A file that exists while a node runs. It only serves diagnosis, so errors are ignored."""

    def __init__(self, directory: Path) -> None:
        """Create the file, and warn if an earlier run has left it. Do this before the store is opened."""
        self._path = directory / RUN_MARKER_NAME
        with suppress(OSError):
            if self._path.exists():
                logger.warning(
                    "the previous run was killed or crashed. If the node keeps crashing with SIGABRT, "
                    "SIGSEGV or SIGBUS, its store may be corrupt: check the disk and replace the node "
                    "(docs/members.md), or run `kvnode salvage` if no majority is left (docs/backup.md)"
                )
            self._path.touch(0o600)

    def remove(self) -> None:
        """Record that the process exits by itself."""
        with suppress(OSError):
            self._path.unlink()


def crash_of(action: Callable[[], object]) -> str:
    """Run `action` in a child process, and return the name of the signal with which it crashed, or "".

    Its result and its exceptions are discarded. The calling process must have no other threads. The check
    only serves diagnosis, so it also returns "" if the child cannot be started or awaited.
    """
    try:
        child = os.fork()
        if not child:
            try:
                action()
            finally:
                os._exit(0)
        number = -os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    except OSError:
        return ""
    return signal.Signals(number).name if number in _CRASH_SIGNALS else ""

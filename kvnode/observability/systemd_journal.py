"""Detects output to the systemd journal, and formats its priority prefixes (sd-daemon(3))."""

from __future__ import annotations

import os
from typing import IO, Any

_PRIORITIES = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}
"""The syslog priority of each log level."""


def is_journal(stream: IO[Any]) -> bool:
    """Return True if `stream` is the journal connection in JOURNAL_STREAM (systemd.exec(5))."""
    try:
        status = os.fstat(stream.fileno())
    except OSError, ValueError:  # The stream has no file descriptor.
        return False
    return os.environ.get("JOURNAL_STREAM", "") == f"{status.st_dev}:{status.st_ino}"


def priority(level: str) -> str:
    """Return the journal's prefix for a log level, such as "<6>" for "info"."""
    return f"<{_PRIORITIES.get(level, _PRIORITIES['info'])}>"

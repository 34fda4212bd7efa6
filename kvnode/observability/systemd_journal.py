"""Lines for systemd's journal: whether they go there, and what each begins with (sd-daemon(3))."""

from __future__ import annotations

import os
from typing import IO, Any

_PRIORITIES = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}
"""The journal's, which are syslog's."""


def is_journal(stream: IO[Any]) -> bool:
    """Whether `stream` is the very connection to the journal that systemd made, and no pipe or file that took its place
    (JOURNAL_STREAM, systemd.exec(5))."""
    try:
        status = os.fstat(stream.fileno())
    except (OSError, ValueError):  # not a file of the operating system
        return False
    return os.environ.get("JOURNAL_STREAM", "") == f"{status.st_dev}:{status.st_ino}"


def priority(level: str) -> str:
    """What a line for the journal begins with, as "<6>" for "info"; the journal takes it off again."""
    return f"<{_PRIORITIES.get(level, _PRIORITIES['info'])}>"

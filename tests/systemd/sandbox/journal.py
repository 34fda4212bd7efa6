"""Parses the output of `journalctl --output=json`, including kvnode's JSON log lines."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

CRITICAL = 2
ERROR = 3
WARNING = 4
INFO = 6
DEBUG = 7
"""Syslog priorities. A lower number is more urgent."""


@dataclass(frozen=True)
class Entry:
    """An entry of the systemd journal."""

    time: float
    """The Unix time at which the entry was written. The journal's own order is that of arrival."""
    message: str
    priority: int
    pid: int
    is_from_process: bool
    """True if a process of the unit wrote the entry, and False if systemd wrote it about the unit."""

    @property
    def event(self) -> str:
        """The event of a kvnode log line, or "" for any other entry."""
        return str(self.fields.get("event", ""))

    @property
    def fields(self) -> dict[str, Any]:
        """The fields of a kvnode log line, or {} for any other entry."""
        if not (self.is_from_process and self.message.startswith('{"')):
            return {}
        found: dict[str, Any] = json.loads(self.message)
        return found


def parse(text: str, without: str = "") -> list[Entry]:
    """Return the entries in the order in which they were written, except the one at the cursor `without`."""
    raw = [json.loads(line) for line in text.splitlines()]
    return sorted((_entry(each) for each in raw if each["__CURSOR"] != without), key=lambda entry: entry.time)


def _entry(raw: dict[str, Any]) -> Entry:
    message = raw.get("MESSAGE") or ""
    if isinstance(message, list):  # journalctl prints binary messages as a list of bytes.
        message = bytes(message).decode(errors="replace")
    time = int(raw.get("_SOURCE_REALTIME_TIMESTAMP", raw["__REALTIME_TIMESTAMP"])) / 1e6
    entry = Entry(
        time,
        message,
        int(raw.get("PRIORITY", INFO)),
        int(raw.get("_PID", 0)),
        raw.get("_TRANSPORT") == "stdout",
    )
    stamp = entry.fields.get("timestamp")
    return replace(entry, time=datetime.fromisoformat(stamp).timestamp()) if stamp else entry

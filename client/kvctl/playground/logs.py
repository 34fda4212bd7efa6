"""Reads the logs of a playground's nodes incrementally, merges them by time, and formats them."""

from __future__ import annotations

import json
import sys
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from kvctl.cli.errors import printable
from kvctl.cli.output import Renderable, verbatim
from kvctl.cli.stdio import styled, wrapped

STYLES = {"warning": "yellow", "error": "red", "critical": "red"}
LEADING_FIELDS = ("timestamp", "level", "node", "event")
"""Fields that are shown in fixed columns at the start of a formatted line."""


class LogFile:
    """A reader for one node's log that remembers its position between reads."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset_bytes = 0

    def tail(self, lines: int) -> list[str]:
        """Read to the end of the file and return the last `lines` lines."""
        return list(deque(self.read_new(), lines))

    def read_new(self) -> Iterable[str]:
        """Yield the complete lines written since the last read. Start over if the file was truncated."""
        try:
            with self._path.open("rb") as file:
                if file.seek(0, 2) < self._offset_bytes:
                    self._offset_bytes = 0
                file.seek(self._offset_bytes)
                for line in file:
                    if line.endswith(b"\n"):
                        self._offset_bytes += len(line)
                        yield line[:-1].decode(errors="replace")
        except FileNotFoundError:
            return


def merge_by_time(lines: Iterable[str]) -> list[Renderable]:
    """Sort log lines by timestamp, and format them if the output is a terminal.

    Lines without a timestamp come first, because a node prints them before its logging is set up.
    """
    entries = [(_fields(line), line) for line in lines]
    entries.sort(key=lambda entry: str(entry[0].get("timestamp", "")))
    return [verbatim(_format_line(fields, line) if sys.stdout.isatty() else line) for fields, line in entries]


def _fields(line: str) -> dict[str, Any]:
    try:
        fields = json.loads(line)
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _format_line(fields: dict[str, Any], line: str) -> str:
    """Format a log line for a terminal, such as `23:53:36.960  n1  info     role  shard=0 term=0`."""
    if "event" not in fields:
        return printable(line)
    time_of_day = str(fields.get("timestamp", ""))[11:23]
    level = str(fields.get("level", ""))
    more = " ".join(f"{name}={value}" for name, value in fields.items() if name not in LEADING_FIELDS)
    text = f"{time_of_day}  {fields.get('node', '')}  {level:<7}  {fields['event']}  {more}"
    text = printable(text.replace("NODE_STATE_", ""))
    return styled(wrapped(text, sys.stdout), STYLES.get(level, ""), sys.stdout)

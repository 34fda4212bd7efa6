"""A playground's logs: read on from where they were read before, in the order of time, and readable."""

from __future__ import annotations

import json
import sys
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from kvctl.cli.errors import printable
from kvctl.cli.output import Renderable, as_it_is
from kvctl.cli.stdio import painted, wrapped

STYLES = {"warning": "yellow", "error": "red", "critical": "red"}
HEAD = ("timestamp", "level", "node", "event")
"""Fields that have a place of their own in a line for people."""


class LogFile:
    """One node's log, read on from where it was read before."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset_bytes = 0

    def last(self, lines: int) -> list[str]:
        """Its last lines."""
        return list(deque(self.more(), lines))

    def more(self) -> Iterable[str]:
        """Whole lines that came since; a file that became shorter is another one."""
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


def in_order(lines: Iterable[str]) -> list[Renderable]:
    """In the order of time, over all nodes. What has no time comes first: a daemon's words before it logs."""
    read = [(_fields(line), line) for line in lines]
    read.sort(key=lambda one: str(one[0].get("timestamp", "")))
    return [as_it_is(_readable(fields, line) if sys.stdout.isatty() else line) for fields, line in read]


def _fields(line: str) -> dict[str, Any]:
    try:
        fields = json.loads(line)
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _readable(fields: dict[str, Any], line: str) -> str:
    """23:53:36.960  n1  info     role  shard=0 term=0"""
    if "event" not in fields:
        return printable(line)
    time_of_day = str(fields.get("timestamp", ""))[11:23]
    level = str(fields.get("level", ""))
    more = " ".join(f"{name}={value}" for name, value in fields.items() if name not in HEAD)
    text = f"{time_of_day}  {fields.get('node', '')}  {level:<7}  {fields['event']}  {more}"
    text = printable(text.replace("NODE_STATE_", ""))
    return painted(wrapped(text, sys.stdout), STYLES.get(level, ""), sys.stdout)

"""Names a log entry that cannot be applied, without revealing its keys or values."""

from __future__ import annotations

from collections.abc import Callable

from google.protobuf.message import DecodeError

from kvapi.v1 import replication_pb2
from kvnode.types import Entry, Index, Shard

MarkEntry = Callable[[Shard, Index], None]
"""Receives an entry before it is applied, so that it can be named after a kill. Index 0 means no entry."""
_ADVICE = "; if it crashes every replica, see docs/backup.md and use: kvnode salvage --stop-before "


def command_name(entry: Entry) -> str:
    """Return the kind of the entry's command, such as "put"."""
    try:
        return replication_pb2.Command.FromString(entry.data).WhichOneof("operation") or "unknown"
    except DecodeError:
        return "unknown"


def describe_entry(shard: Shard, entry: Entry) -> str:
    """Return the entry's position and the kind of its command."""
    return f"entry {entry.index} of shard {shard} (term {entry.term}, command {command_name(entry)})"


def describe_failure(shard: Shard, entry: Entry) -> str:
    """Return the entry's description, and what to do if no replica can apply it."""
    return f"{describe_entry(shard, entry)} was being applied{_ADVICE}{shard}:{entry.index}"


def failure_in(error: BaseException) -> str:
    """Return the result of `describe_failure` that was added to `error` as a note, or "" if there is none."""
    return next((note for note in getattr(error, "__notes__", ()) if _ADVICE in note), "")

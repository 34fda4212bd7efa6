"""Classifies writes by their effect on the store's size, so that a full node knows which to reject.

See invariant 31.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum

from google.protobuf.message import DecodeError

from kvapi.v1 import replication_pb2


class Growth(Enum):
    """The possible effect of a write on the size of the store."""

    ADDS = "adds"
    """The write may store a value or a lease. A full node rejects it."""
    RESIDUE = "residue"
    """The write frees nothing and temporarily adds a tombstone or a result. It may use half of the reserve.
    """
    FREES = "frees"
    """The write deletes a key that exists."""
    ESSENTIAL = "essential"
    """The write completes earlier work or keeps the cluster running. It is accepted while the WAL has space.
    """


def growth_of(command: replication_pb2.Command, exists: Callable[[bytes], bool]) -> Growth:
    """Classify a command. `exists` returns whether a key currently has a value."""
    operation = command.WhichOneof("operation")
    if operation in ("put", "grant"):
        return Growth.ADDS
    if operation == "delete":
        return Growth.FREES if exists(command.delete.key) else Growth.RESIDUE
    if operation not in ("transact", "prepare"):
        return Growth.ESSENTIAL
    part = command.transact.part if operation == "transact" else command.prepare.part
    # Either branch may be taken, and the comparisons are evaluated only when the entry is applied.
    operations = [*part.then, *part.otherwise]
    kinds = {item.WhichOneof("operation") for item in operations}
    if kinds & {"put", "increment"}:
        return Growth.ADDS
    # The results of reads are stored with the client's session, and can be larger than what is deleted.
    if kinds == {"delete"} and any(exists(item.delete.key) for item in operations):
        return Growth.FREES
    return Growth.RESIDUE


def adds_data(entry_data: bytes) -> bool:
    """Return True if applying a log entry may store a value or a lease."""
    try:
        command = replication_pb2.Command.FromString(entry_data)
    except DecodeError:
        return True
    return (
        any(not write.deletion for write in command.sequence.writes)
        or growth_of(command, bool) is Growth.ADDS
    )

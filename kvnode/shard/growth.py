"""Classifies writes by their effect on the store's size, so that a full node knows which to reject.

See invariant 31.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum

from google.protobuf.message import DecodeError

from kvnode.codec.messages import Command, KeyspaceRequest, TransactionPart
from kvnode.shard.keyspace.requests import operations_of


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


def part_of(command: Command) -> TransactionPart | None:
    """Return the part of a transaction that the command executes or prepares, if any."""
    if command.transact is not None:
        return command.transact.part or TransactionPart()
    return None if command.prepare is None else command.prepare.part or TransactionPart()


def growth_of(command: Command, exists: Callable[[bytes], bool]) -> Growth:
    """Classify a command. `exists` returns whether a key currently has a value."""
    if command.put is not None or command.grant is not None:
        return Growth.ADDS
    if command.delete is not None:
        return Growth.FREES if exists(command.delete.key) else Growth.RESIDUE
    if command.delete_prefix is not None:
        return Growth.FREES
    if command.keyspace is not None:
        return _growth_in_keyspace(command.keyspace)
    part = part_of(command)
    if part is None:
        return Growth.ESSENTIAL
    # Either branch may be taken, and the comparisons are evaluated only when the entry is applied.
    operations = part.then + part.otherwise
    if any(item.put is not None or item.increment is not None for item in operations):
        return Growth.ADDS
    # The results of reads are stored with the client's session, and can be larger than what is deleted.
    deleted = [item.delete.key for item in operations if item.delete is not None]
    if (len(deleted) == len(operations) or _is_pop(part)) and any(exists(key) for key in deleted):
        return Growth.FREES
    return Growth.RESIDUE


def _growth_in_keyspace(request: KeyspaceRequest) -> Growth:
    operations = operations_of(request)
    if request.lease_grant is not None or request.create is not None or request.copy is not None:
        return Growth.ADDS
    if any(operation.request_put is not None for operation in operations):
        return Growth.ADDS
    # A delete leaves nothing behind if it finds no key. Only the results of reads are stored for retries.
    return Growth.RESIDUE if any(item.request_range is not None for item in operations) else Growth.FREES


def _is_pop(part: TransactionPart) -> bool:
    """Return True if the part reads one key and deletes it, so that its result replaces the value."""
    if len(part.then) != 2 or part.otherwise:
        return False
    get = part.then[0].get
    delete = part.then[1].delete
    return get is not None and delete is not None and get.key == delete.key


def adds_data(entry_data: bytes) -> bool:
    """Return True if applying a log entry may store a value or a lease."""
    try:
        command = Command.decode(entry_data)
    except DecodeError:
        return True
    if command.sequence is not None:
        return any(not write.deletion for write in command.sequence.writes)
    return growth_of(command, bool) is Growth.ADDS

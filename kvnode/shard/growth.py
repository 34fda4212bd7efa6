"""Classifies writes by their effect on the store's size, so that a full node knows which to reject.

See invariant 31.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from kvnode.codec.messages import Command, TransactionPart
from kvnode.shard.keyspace.kinds import growth_of_request
from kvnode.shard.space_budget import Growth

ESSENTIAL: Final = Growth.ESSENTIAL
COMMANDS: Final[dict[str, Growth | None]] = {
    "put": Growth.ADDS,
    "grant": Growth.ADDS,
    "delete_prefix": Growth.FREES,
    # The growth of these commands depends on their contents.
    "delete": None,
    "batch": None,
    "transact": None,
    "prepare": None,
    "keyspace": None,
    # Eventual writes and transactions were admitted earlier.
    "sequence": ESSENTIAL,
    "decide": ESSENTIAL,
    "resolve": ESSENTIAL,
    "forget": ESSENTIAL,
    "revoke": ESSENTIAL,
    "expire": ESSENTIAL,
    "collect": ESSENTIAL,
    "keyspace_collect": ESSENTIAL,
    "keyspace_step": ESSENTIAL,
    "term_start": ESSENTIAL,
    "configure": ESSENTIAL,
    "cluster": ESSENTIAL,
    "retire": ESSENTIAL,
}
"""The growth of each operation of `Command`. A test compares the table with the message."""


def part_of(command: Command) -> TransactionPart | None:
    """Return the part of a transaction that the command executes or prepares, if any."""
    if command.transact is not None:
        return command.transact.part or TransactionPart()
    return None if command.prepare is None else command.prepare.part or TransactionPart()


def growth_of(command: Command, exists: Callable[[bytes], bool]) -> Growth:
    """Classify a command. `exists` returns whether a key currently has a value."""
    growth = COMMANDS.get(command.which_operation, Growth.ADDS)
    if growth is not None:
        return growth
    if command.delete is not None:
        return Growth.FREES if exists(command.delete.key) else Growth.RESIDUE
    if command.batch is not None:
        if any(write.value is not None for write in command.batch.writes):
            return Growth.ADDS
        return Growth.FREES if any(exists(write.key) for write in command.batch.writes) else Growth.RESIDUE
    if command.keyspace is not None:
        return growth_of_request(command.keyspace) or Growth.RESIDUE
    part = part_of(command) or TransactionPart()
    # Either branch may be taken, and the comparisons are evaluated only when the entry is applied.
    operations = part.then + part.otherwise
    if any(item.put is not None or item.increment is not None for item in operations):
        return Growth.ADDS
    # The results of reads are stored with the client's session, and can be larger than what is deleted.
    deleted = [item.delete.key for item in operations if item.delete is not None]
    if (len(deleted) == len(operations) or _is_pop(part)) and any(exists(key) for key in deleted):
        return Growth.FREES
    return Growth.RESIDUE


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

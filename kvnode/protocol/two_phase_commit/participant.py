"""The transition tables for a transaction's state in a participant shard and in the anchor shard.

A transition that is not in a table violates an invariant. `tools/doc_tables.py` generates the diagrams in
the docs from these tables. See Gray 1978, and Gray and Lamport 2006, section 3.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from kvnode.invariant import invariant
from kvnode.types import Txn


class State(StrEnum):
    """The state of a transaction in a coordinator or in a shard."""

    INIT = "INIT"
    """In a shard, this means that the transaction is unknown."""
    PREPARING = "PREPARING"
    PREPARED = "PREPARED"
    """In a shard, this means that it has voted yes, holds the locks, and must wait for the decision."""
    ABORTING = "ABORTING"
    COMMITTING = "COMMITTING"
    COMMITTED = "COMMITTED"
    ABORTED = "ABORTED"
    FAILED = "FAILED"


class Event(StrEnum):
    """The transition that an entry in the shard's log requests."""

    PREPARE = "prepare"
    COMMIT = "commit"
    ABORT = "abort"


Table = dict[tuple[State, Event], State]

PARTICIPANT: Final[Table] = {
    (State.INIT, Event.PREPARE): State.PREPARED,
    # Leave a tombstone, which rejects a delayed PREPARE.
    (State.INIT, Event.ABORT): State.ABORTED,
    # Repeated messages change nothing (invariant 9).
    (State.PREPARED, Event.PREPARE): State.PREPARED,
    (State.PREPARED, Event.COMMIT): State.COMMITTED,
    (State.PREPARED, Event.ABORT): State.ABORTED,
    (State.COMMITTED, Event.PREPARE): State.COMMITTED,
    (State.COMMITTED, Event.COMMIT): State.COMMITTED,
    (State.ABORTED, Event.PREPARE): State.ABORTED,
    (State.ABORTED, Event.ABORT): State.ABORTED,
}
"""The transitions of a participant. It cannot commit without having voted, and cannot change an outcome."""

ANCHOR: Final[Table] = {
    **PARTICIPANT,
    # The first decision in the anchor's log wins, whatever is requested later (invariant 10).
    (State.COMMITTED, Event.ABORT): State.COMMITTED,
    (State.ABORTED, Event.COMMIT): State.ABORTED,
    # A commit needs the anchor's own vote in the same log.
    (State.INIT, Event.COMMIT): State.ABORTED,
}
"""The transitions of the anchor, whose log records the decision."""


def next_state[E](table: dict[tuple[State, E], State], state: State, event: E, txn: Txn) -> State:
    """Return the state of the transaction after `event`, which must be a valid transition."""
    following = table.get((state, event))
    invariant(following is not None, "transaction %s: %s is invalid in state %s", txn, event, state)
    assert following is not None
    return following


def branch_of_votes(matched: list[bool], participants: int) -> bool | None:
    """Return the branch that a transaction commits, which is True for `then`, or None if a vote is missing.

    This is the commit rule of invariant 10. `matched` says for each vote if that shard's comparisons hold.
    """
    return None if len(matched) < participants else all(matched)

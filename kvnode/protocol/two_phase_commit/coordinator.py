"""The state machine of a two-phase commit coordinator, which takes votes and returns actions.

The coordinator does no I/O and has no durable state. Everything that must survive is in the participants'
logs, and a shard that is blocked by a failed coordinator asks the anchor (`push.py`). See Gray 1978 for the
two phases, and Gray and Lamport 2006 for why the decision is a record in a replicated log.

Invariants:

- The coordinator requests COMMIT only after every participant has voted yes.
- The client sees COMMITTED only after the anchor's log has recorded it.
- Once COMMIT may be in the anchor's log, only that log determines the outcome.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Final

from kvnode.invariant import invariant
from kvnode.protocol.two_phase_commit.participant import State, next_state
from kvnode.types import Hlc, Shard, Txn, Value


class Event(StrEnum):
    """An event that changes the coordinator's state."""

    BEGIN = "begin"
    ALL_VOTED_YES = "all voted yes"
    VOTED_NO = "one voted no"
    OUT_OF_TIME = "out of time"
    ANCHOR_COMMITTED = "anchor committed"
    ANCHOR_ABORTED = "anchor aborted"
    DECISION_LOST = "decision lost"
    ALL_RESOLVED = "all resolved"


TRANSITIONS: Final[dict[tuple[State, Event], State]] = {
    (State.INIT, Event.BEGIN): State.PREPARING,
    (State.PREPARING, Event.ALL_VOTED_YES): State.PREPARED,
    (State.PREPARING, Event.VOTED_NO): State.ABORTED,
    # COMMIT has not been requested, and now never will be.
    (State.PREPARING, Event.OUT_OF_TIME): State.ABORTED,
    (State.PREPARED, Event.ANCHOR_COMMITTED): State.COMMITTING,
    # The transaction was pushed, or another attempt had already executed the client's request.
    (State.PREPARED, Event.ANCHOR_ABORTED): State.ABORTED,
    # Every request to the anchor was rejected before it reached a log.
    (State.PREPARED, Event.OUT_OF_TIME): State.ABORTED,
    # COMMIT may be in the anchor's log or may still reach it, or the outcome has been evicted. The
    # coordinator cannot know, and recovery resolves the transaction.
    (State.PREPARED, Event.DECISION_LOST): State.FAILED,
    (State.COMMITTING, Event.ALL_RESOLVED): State.COMMITTED,
}


class Prepare(Value):
    """The action of asking a shard to vote."""

    __slots__ = ("shard",)

    def __init__(self, shard: Shard) -> None:
        self.shard = shard

    def _fields(self) -> tuple[object, ...]:
        return (self.shard,)


class Decide(Value):
    """The action of asking the anchor to commit. `succeeded` selects the branch."""

    __slots__ = ("succeeded",)

    def __init__(self, succeeded: bool) -> None:
        self.succeeded = succeeded

    def _fields(self) -> tuple[object, ...]:
        return (self.succeeded,)


class Resolve(Value):
    """The action of sending the outcome to a shard. Sent to the anchor, it is a request to abort."""

    __slots__ = ("commit", "committed_at", "shard", "succeeded")

    def __init__(self, shard: Shard, commit: bool, succeeded: bool, committed_at: Hlc) -> None:
        self.shard = shard
        self.commit = commit
        self.succeeded = succeeded
        self.committed_at = committed_at

    def _fields(self) -> tuple[object, ...]:
        return self.shard, self.commit, self.succeeded, self.committed_at


class Forget(Value):
    """The action of notifying the anchor that every participant has applied the outcome."""

    __slots__ = ()

    def _fields(self) -> tuple[object, ...]:
        return ()


Action = Prepare | Decide | Resolve | Forget


class Coordinator:
    """The coordinator of one transaction.

    Each event method returns the next actions, and ignores late events.
    """

    def __init__(self, txn: Txn, anchor: Shard, participants: Sequence[Shard]) -> None:
        """Create a coordinator. `participants` lists each shard once, including the anchor."""
        invariant(anchor in participants, "transaction %s: the anchor %s is not a participant", txn, anchor)
        self.txn = txn
        self.anchor = anchor
        self.participants = tuple(participants)
        self.state = State.INIT
        self.reason = ""
        """The reason for an abort, as text for people."""
        self._matched: dict[Shard, bool] = {}
        self._resolved: dict[Shard, None] = {}

    def _transition(self, event: Event) -> None:
        self.state = next_state(TRANSITIONS, self.state, event, self.txn)

    @property
    def succeeded(self) -> bool:
        """True if the comparisons hold in all shards that have voted so far."""
        return all(matched for matched in self._matched.values())

    def has_voted(self, shard: Shard) -> bool:
        """Return True if the shard's yes vote has arrived."""
        return shard in self._matched

    def begin(self) -> tuple[Action, ...]:
        """Start phase one in all shards in parallel."""
        self._transition(Event.BEGIN)
        return tuple(Prepare(shard) for shard in self.participants)

    def on_yes(self, shard: Shard, matched: bool) -> tuple[Action, ...]:
        """Handle a shard's durable yes vote. `matched` is true if its comparisons hold."""
        if self.state is not State.PREPARING:
            return ()
        self._matched[shard] = matched
        if len(self._matched) < len(self.participants):
            return ()
        self._transition(Event.ALL_VOTED_YES)
        return (Decide(self.succeeded),)

    def on_no(self, reason: str) -> tuple[Action, ...]:
        """Handle a no vote by aborting."""
        if self.state is not State.PREPARING:
            return ()
        self._transition(Event.VOTED_NO)
        return self._abort(reason)

    def on_out_of_time(self, reason: str) -> tuple[Action, ...]:
        """Abort after a timeout. Call this only if no COMMIT can be in the anchor's log."""
        if self.state not in (State.PREPARING, State.PREPARED):
            return ()
        self._transition(Event.OUT_OF_TIME)
        return self._abort(reason)

    def on_decided(self, committed: bool, committed_at: Hlc, reason: str = "") -> tuple[Action, ...]:
        """Handle the decision that the anchor's log has recorded."""
        if self.state is not State.PREPARED:
            return ()
        if not committed:
            self._transition(Event.ANCHOR_ABORTED)
            return self._abort(reason)
        self._transition(Event.ANCHOR_COMMITTED)
        others = [shard for shard in self.participants if shard != self.anchor]
        # The entry that recorded the decision also applied the anchor's own part.
        self._resolved[self.anchor] = None
        return tuple(Resolve(shard, True, self.succeeded, committed_at) for shard in others) or self._end()

    def on_decision_lost(self) -> tuple[Action, ...]:
        """Handle a timeout after which COMMIT may be in the anchor's log."""
        if self.state is State.PREPARED:
            self._transition(Event.DECISION_LOST)
        return ()

    def on_resolved(self, shard: Shard) -> tuple[Action, ...]:
        """Record that a participant has durably applied the outcome."""
        if self.state is not State.COMMITTING:
            return ()
        self._resolved[shard] = None
        return self._end() if len(self._resolved) == len(self.participants) else ()

    def _end(self) -> tuple[Action, ...]:
        self._transition(Event.ALL_RESOLVED)
        return (Forget(),)

    def _abort(self, reason: str) -> tuple[Action, ...]:
        # Also notify the shards that have not voted, so that their tombstones reject a delayed PREPARE.
        self.reason = reason
        return tuple(Resolve(shard, False, False, 0) for shard in self.participants)

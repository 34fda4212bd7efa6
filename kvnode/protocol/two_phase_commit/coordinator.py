"""The state machine of a two-phase commit coordinator, which takes votes and returns actions.

The coordinator does no I/O and has no durable state. Everything that must survive is in the participants'
logs, and a shard that is blocked by a failed coordinator asks the anchor (`push.py`). See Gray 1978 for the
two phases, Gray and Lamport 2006 for why the decision is a record in a replicated log, and Taft et al. 2020,
section 3.1.1, for responding to the client before that record exists (parallel commits).

Invariants:

- The client sees a commit, and COMMIT is requested, only after every participant has voted yes.
- ABORT is never requested after the client has seen a commit. That commit is certain, so the participants
  may apply it before the anchor has recorded it (an early commit).
- If all participants have voted yes, a push commits the transaction. The client and the participants
  therefore see an abort only after the anchor's log has recorded it, or if one participant never votes.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Final

from kvnode.invariant import invariant
from kvnode.protocol.two_phase_commit.participant import State, branch_of_votes, next_state
from kvnode.types import Hlc, Shard, Txn, Value


class Event(StrEnum):
    """An event that changes the coordinator's state."""

    BEGIN = "begin"
    ALL_VOTED_YES = "all voted yes"
    REFUSED = "one never votes"
    ABANDONED = "abandoned"
    ANCHOR_COMMITTED = "anchor committed"
    ANCHOR_ABORTED = "anchor aborted"
    DECISION_LOST = "decision lost"
    ALL_RESOLVED = "all resolved"


TRANSITIONS: Final[dict[tuple[State, Event], State]] = {
    (State.INIT, Event.BEGIN): State.PREPARING,
    (State.PREPARING, Event.ALL_VOTED_YES): State.PREPARED,
    (State.PREPARING, Event.REFUSED): State.ABORTED,
    # A vote is missing, but it may be in a log or may still reach one.
    (State.PREPARING, Event.ABANDONED): State.ABORTING,
    # Nothing but this coordinator aborts a transaction that has all votes, so ANCHOR_ABORTED is invalid here.
    (State.PREPARED, Event.ANCHOR_COMMITTED): State.COMMITTING,
    (State.ABORTING, Event.ANCHOR_ABORTED): State.ABORTED,
    # A push found all votes before the abort reached the anchor's log.
    (State.ABORTING, Event.ANCHOR_COMMITTED): State.COMMITTING,
    # The anchor did not respond, or has evicted the outcome. A push resolves the transaction.
    (State.PREPARED, Event.DECISION_LOST): State.FAILED,
    (State.ABORTING, Event.DECISION_LOST): State.FAILED,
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
    """The action of asking the anchor to commit or to abort. For a commit, `succeeded` selects the branch."""

    __slots__ = ("commit", "committed_at", "succeeded")

    def __init__(self, commit: bool, succeeded: bool, committed_at: Hlc = 0) -> None:
        self.commit = commit
        self.succeeded = succeeded
        self.committed_at = committed_at
        """The timestamp of an early commit. Otherwise it is 0, and the anchor chooses one."""

    def _fields(self) -> tuple[object, ...]:
        return self.commit, self.succeeded, self.committed_at


class Resolve(Value):
    """The action of sending the outcome to a shard other than the anchor."""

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
        self._is_early = False

    def _transition(self, event: Event) -> None:
        self.state = next_state(TRANSITIONS, self.state, event, self.txn)

    @property
    def awaits_decision(self) -> bool:
        """True if the anchor has been asked for a decision and has not responded."""
        return self.state is State.PREPARED or self.state is State.ABORTING

    def has_voted(self, shard: Shard) -> bool:
        """Return True if the shard's yes vote has arrived."""
        return shard in self._matched

    def begin(self) -> tuple[Action, ...]:
        """Start phase one in all shards in parallel."""
        self._transition(Event.BEGIN)
        return tuple(Prepare(shard) for shard in self.participants)

    def on_yes(self, shard: Shard, matched: bool, early_at: Hlc = 0) -> tuple[Action, ...]:
        """Handle a shard's durable yes vote. `matched` is true if its comparisons hold.

        If this is the last vote and `early_at` is set, the participants commit early with that timestamp.
        """
        if self.state is not State.PREPARING:
            return ()
        self._matched[shard] = matched
        succeeded = branch_of_votes(list(self._matched.values()), len(self.participants))
        if succeeded is None:
            return ()
        self._transition(Event.ALL_VOTED_YES)
        self._is_early = early_at != 0
        resolves = self._resolve_others(True, succeeded, early_at) if self._is_early else ()
        return (Decide(True, succeeded, early_at), *resolves)

    def on_refused(self, reason: str) -> tuple[Action, ...]:
        """Abort in all shards at once. Call this only if a shard has not voted and never will."""
        if self.state is not State.PREPARING:
            return ()
        self._transition(Event.REFUSED)
        self.reason = reason
        return (Decide(False, False), *self._resolve_others(False, False, 0))

    def abandon(self, reason: str) -> tuple[Action, ...]:
        """Stop waiting for votes, and ask the anchor to abort."""
        if self.state is not State.PREPARING:
            return ()
        self._transition(Event.ABANDONED)
        self.reason = reason
        return (Decide(False, False),)

    def on_decided(self, committed: bool, succeeded: bool, committed_at: Hlc) -> tuple[Action, ...]:
        """Handle the decision that the anchor's log has recorded."""
        if not self.awaits_decision:
            return ()
        if not committed:
            self._transition(Event.ANCHOR_ABORTED)
            return self._resolve_others(False, False, 0)
        self._transition(Event.ANCHOR_COMMITTED)
        # The entry that recorded the decision also applied the anchor's own part.
        resolves = () if self._is_early else self._resolve_others(True, succeeded, committed_at)
        return resolves + self.on_resolved(self.anchor)

    def on_decision_lost(self) -> tuple[Action, ...]:
        """Handle the failure of the request for a decision."""
        if self.awaits_decision:
            self._transition(Event.DECISION_LOST)
        return ()

    def on_resolved(self, shard: Shard) -> tuple[Action, ...]:
        """Record that a participant has durably applied the outcome."""
        if self.state is not State.COMMITTING and not (self.state is State.PREPARED and self._is_early):
            return ()
        self._resolved[shard] = None
        if len(self._resolved) < len(self.participants):
            return ()
        self._transition(Event.ALL_RESOLVED)
        return (Forget(),)

    def _resolve_others(self, commit: bool, succeeded: bool, committed_at: Hlc) -> tuple[Action, ...]:
        # An abort also goes to the shards that have not voted, so that they reject a delayed PREPARE.
        others = [shard for shard in self.participants if shard != self.anchor]
        return tuple([Resolve(shard, commit, succeeded, committed_at) for shard in others])

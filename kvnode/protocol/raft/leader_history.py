"""Records leadership changes for reporting: the previous leader, the time without one, and the cause.

No vote, campaign or commit depends on this module. Followers record each leadership too, because the leader's
node may be unavailable when the report is made.

A shard counts as leaderless from the last contact with the old leader until the new leader has committed an
entry of its term and so can serve (section 6.4, step 1). The last contact is the latest append, heartbeat or
TimeoutNow from the old leader. On the old leader itself, it is the latest time at which a majority followed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from kvapi.v1.cluster_pb2 import (
    LEADERSHIP_CAUSE_NODE_FAILED,
    LEADERSHIP_CAUSE_SPLIT,
    LEADERSHIP_CAUSE_START,
    LEADERSHIP_CAUSE_TIMEOUT,
    LEADERSHIP_CAUSE_TRANSFER,
    LEADERSHIP_CAUSE_UNSPECIFIED,
    LeadershipCause,
)
from kvnode.protocol.raft.role import Role
from kvnode.types import NodeName, Seconds, Term

if TYPE_CHECKING:
    from kvnode.protocol.raft.core import Raft


class Leadership(NamedTuple):
    """The start of a leadership, as seen by the leader or a follower. Times are monotonic seconds."""

    term: Term
    leader: NodeName
    previous: NodeName
    """The previous leader, or empty if this replica has known none since it started."""
    leaderless_since: Seconds
    serves_since: Seconds
    """The time of the leader's first commit. On a follower, the time of the first contact."""
    cause: LeadershipCause


class LastLeader:
    """A replica's record of the previous leader."""

    def __init__(self, now: Seconds) -> None:
        self.name: NodeName = ""
        """The leader's name, or empty if there has been none since this replica started."""
        self.heard_at: Seconds = now
        """The time of the last contact with the leader. Initially, the time at which this replica started."""
        self.failed = False
        """True if the failure detector has declared the leader's node FAILED."""
        self.transfer_term: Term = 0
        """The latest term whose election was started by a leadership transfer."""
        self.recorded_term: Term = 0
        """The latest term whose leadership has been recorded."""
        self.is_from_split = False
        """True if a split has created this replica since its node started."""


def on_leader_forgotten(r: Raft) -> None:
    """Remember the current leader, just before a follower switches to another leader or to none."""
    last = r.last_leader
    if r.role is Role.FOLLOWER and r.leader:
        last.name = r.leader
        last.heard_at = r.leader_heard_at
        last.failed = r.leader_node_failed


def on_deposed(r: Raft, quorum_heard_at: Seconds) -> None:
    """Remember this replica as the last leader, if it had committed an entry of its term."""
    last = r.last_leader
    if r.commit >= r.term_start_index:
        last.name = r.me
        last.heard_at = quorum_heard_at
        last.failed = False


def on_transfer(r: Raft, term: Term, now: Seconds) -> None:
    """Record that the election for `term` was started by a leadership transfer."""
    r.last_leader.transfer_term = term
    r.last_leader.heard_at = now


def on_split(r: Raft) -> None:
    """Record that a split has created this replica, so that its first leader is no sign of an outage."""
    r.last_leader.is_from_split = True


def on_node_failed(r: Raft, node: NodeName) -> None:
    """Record a FAILED verdict on the last leader, even if this replica no longer follows it."""
    if node == r.last_leader.name:
        r.last_leader.failed = True


def on_followed(r: Raft, now: Seconds) -> None:
    """Record another replica's leadership, once per term."""
    if r.term > r.last_leader.recorded_term:
        record(r, now)


def record(r: Raft, now: Seconds) -> None:
    """Record the current leadership. The leader calls this when the first entry of its term commits."""
    last = r.last_leader
    since = last.heard_at
    cause = LEADERSHIP_CAUSE_TIMEOUT
    if last.transfer_term == r.term:
        cause = LEADERSHIP_CAUSE_TRANSFER
    elif not last.name and last.is_from_split:
        cause = LEADERSHIP_CAUSE_SPLIT
    elif not last.name and r.role is Role.LEADER:
        cause = LEADERSHIP_CAUSE_START
    elif not last.name:
        # This follower has just started, and the leader may have been in office for a long time.
        since = now
        cause = LEADERSHIP_CAUSE_UNSPECIFIED
    elif last.failed:
        cause = LEADERSHIP_CAUSE_NODE_FAILED
    last.recorded_term = r.term
    r.out_leaderships.append(Leadership(r.term, r.leader, last.name, since, now, cause))


def without_leader(r: Raft) -> tuple[NodeName, Seconds] | None:
    """Return the last leader and the time of the last contact, or None if a leader is able to serve."""
    if r.role is Role.LEADER:
        serves = r.commit >= r.term_start_index
    else:
        serves = r.role is Role.FOLLOWER and bool(r.leader) and not r.leader_node_failed
    if serves:
        return None
    if r.role is Role.FOLLOWER and r.leader:
        return r.leader, r.leader_heard_at
    return r.last_leader.name, r.last_leader.heard_at

"""A leader's view of one follower's replication progress.

There are three modes, as in etcd's Raft. PROBE sends one append at a time to find where the logs match.
REPLICATE pipelines appends optimistically. SNAPSHOT waits until the follower has installed a snapshot.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Any

from kvnode.protocol.raft.log import RaftLog
from kvnode.types import Index, Seconds


class Mode(enum.Enum):
    """The way in which the leader replicates to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class Progress:
    """The progress of one follower. `match < next` always holds, and only `forget_log` lowers `match`."""

    next: Index
    match: Index = 0
    mode: Mode = Mode.PROBE
    waiting: bool = False
    """In PROBE mode, true if the next append must wait for a response or for `retry_at`."""
    retry_at: Seconds = 0.0
    """In PROBE mode, the time at which to retry if there has been no response."""
    snapshot_index: Index | None = None
    """In SNAPSHOT mode, the last index of the snapshot in flight. The log keeps the entries after it."""
    snapshot_reason: str = ""
    """The reason for the last snapshot that the follower needed, for the log of the node."""
    may_discard: bool = False
    """True from the permission to discard its log until the follower has installed a snapshot."""
    window: RaftLog | None = None
    """Committed entries that were read from the WAL, because the log in memory no longer has them."""
    is_reading: bool = False
    """True while the driver reads the next window."""
    commit_sent: Index = 0
    """The commit index that the last append carried."""
    heartbeat_commit: Index = 0
    """The commit index up to which the last heartbeat let the follower commit."""
    acked_round: int = 0
    """The latest heartbeat round that the follower acknowledged in this term."""
    acked_at: Seconds = float("-inf")
    """The send time of that heartbeat. The follower accepted this leader at some later time."""
    applied: Index = 0
    """The applied index that the follower last reported."""
    eager_commit: bool = False
    """If set, a new commit index is sent to this follower at once instead of waiting for the next append."""
    context: Any = None
    """Data that the layer above keeps about this follower. Raft never reads it."""

    def lacks_commit(self, commit: Index) -> bool:
        """Return True if a heartbeat would let the follower commit more than any message sent so far."""
        return max(self.commit_sent, self.heartbeat_commit) < min(commit, self.match)

    def probe(self, next_index: Index) -> None:
        """Switch to PROBE mode, starting at `next_index`."""
        self.mode = Mode.PROBE
        self.next = max(next_index, self.match + 1)
        self.waiting = False
        self.retry_at = 0.0

    def forget_log(self) -> None:
        """Discard what the follower has acknowledged, and repeat the last probe."""
        self.match = self.applied = self.heartbeat_commit = 0
        self.probe(self.next)

    def on_success(self, index: Index) -> bool:
        """Record that the follower durably matches up to `index`. Return True if `match` advanced."""
        advanced = index > self.match
        self.match = max(self.match, index)
        if self.mode is Mode.PROBE and index == self.match:
            self.replicate()
        self.next = max(self.next, self.match + 1)
        return advanced

    def replicate(self) -> None:
        """Switch to REPLICATE mode, because the follower's log is known to reach the leader's."""
        self.mode = Mode.REPLICATE
        self.next = self.match + 1
        self.waiting = False
        self.snapshot_index = None

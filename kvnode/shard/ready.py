"""The contract between a replica and its driver: the work that is due, and the order in which to do it.

The driver calls the replica's `on_<event>(..., now)` methods and then drains `ready(now)`. It must:

1. Start `send` at once, because nothing in it depends on this node's disk. A leader's appends go out in
   parallel with its own write, and the leader counts itself only after `on_durable`.
2. Write `hard_state`, `entries` and `eventual` to the WAL in the order of the `Ready` objects, and sync.
3. Only then deliver `answers` and `accepted`, and call `on_durable(durable)`. Even if there is nothing to
   write, they wait for every earlier write of the shard, because a response may depend on it (invariant 1).
4. Deliver `replies` at once, because their results are committed and durable on this node (invariant 2).
5. Call `on_time(now)` when `deadline` has passed.
6. Never perform step 3 after a write or sync has failed (invariant 8).
"""

from __future__ import annotations

from typing import Any

from kvnode.errors import KvnodeError
from kvnode.protocol.raft.messages import OutgoingRequest, OutgoingResponse
from kvnode.protocol.waiter import Waiter
from kvnode.shard.superseded import Settled
from kvnode.types import Entry, HardState, Index, NodeName, Seconds, Term, Value


class Reply:
    """The result or `KvnodeError` for the local request that is identified by `token`."""

    def __init__[T](self, token: Waiter[T] | None, result: T | KvnodeError) -> None:
        # One list holds replies of all types, so only the constructor can check that the two match.
        self.token: Waiter[Any] | None = token  # type: ignore[explicit-any]
        self.result: object = result


class DurablePosition(Value):
    """Describes the writes of a `Ready`. The driver passes it to `on_durable` once they are on disk."""

    __slots__ = ("eventual", "hard_term", "index", "term")

    def __init__(
        self, index: Index, term: Term, hard_term: Term, eventual: tuple[tuple[str, int, int], ...]
    ) -> None:
        self.index = index
        self.term = term
        """The term of the last entry written. `index` and `term` are 0 if there were no entries."""
        self.hard_term = hard_term
        """The term of the hard state written, or 0."""
        self.eventual = eventual
        """The node, incarnation and last sequence number of each origin whose eventual writes were written.
        """

    def _fields(self) -> tuple[object, ...]:
        return self.index, self.term, self.hard_term, self.eventual


class Ready:
    """All work that has become due since the previous `Ready`."""

    def __init__(self, deadline: Seconds) -> None:
        self.deadline = deadline
        self.hard_state: HardState | None = None
        self.entries: tuple[Entry, ...] = ()
        self.eventual: tuple[bytes, ...] = ()
        self.durable: DurablePosition | None = None
        """None if there is nothing to write."""
        self.send: tuple[OutgoingRequest, ...] = ()  # type: ignore[explicit-any]  # Election messages.
        self.answers: tuple[OutgoingResponse, ...] = ()
        self.accepted: tuple[Reply, ...] = ()
        self.replies: tuple[Reply, ...] = ()
        self.append_to: tuple[NodeName, ...] = ()
        """The peers for which `next_append` may return an append."""
        self.snapshot_to: tuple[NodeName, ...] = ()
        """Peers that need a snapshot."""
        self.window_for: tuple[NodeName, ...] = ()
        """Peers that need entries from the WAL. The driver must answer each with `on_window_read`."""
        self.round_wanted = False
        """True if a heartbeat round should start now, because strong reads are waiting for one."""
        self.more = False
        """True if work remains to be applied or sequenced, so the driver should call `ready` again soon."""
        self.settled: tuple[Settled, ...] = ()
        """The traced or superseded eventual writes that were applied.

        They are only for reporting and safe to lose.
        """

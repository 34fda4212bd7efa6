"""What a shard's pure core asks of its driver, and in which order the driver must do it.

The core is fed with `on_<event>(…, now)` and drained with `ready(now)`. A driver (the asyncio one, or the simulator) must:

1. Start `send` at once: nothing in it depends on this node's disk (a leader's appends go out in parallel with its own
   write; it counts itself only after `on_durable`).
2. Write `hard_state`, `entries` and `eventual` to the log, in the order of the `Ready`s, and sync.
3. Only then hand out `answers` and `accepted`, and call `on_durable(durable)`. Without anything to write they still wait
   for every earlier write of the shard: an answer may depend on it (invariant 1).
4. Hand out `replies` at once: what they say is committed, and durable here (invariant 2).
5. Call `on_time(now)` when `deadline` has passed.
6. If a write or sync fails, none of 3 happens, ever (invariant 8).
"""

from __future__ import annotations

from typing import Any

from kvnode.protocol.raft.messages import Answer, Send
from kvnode.types import Entry, HardState, Index, NodeName, Seconds, Term, Value


class Reply:
    """The outcome of a local request that came with `token`: a result, or a `KvnodeError`."""

    def __init__(self, token: Any, result: Any) -> None:
        self.token = token
        self.result = result


class DurableMark(Value):
    """What the core learns when a `Ready` is on disk."""

    __slots__ = ("eventual", "hard_term", "index", "term")

    def __init__(
        self, index: Index, term: Term, hard_term: Term, eventual: tuple[tuple[str, int, int], ...]
    ) -> None:
        self.index = index
        self.term = term
        """Of the last entry written, or zeros."""
        self.hard_term = hard_term
        """The term of the hard state written, or 0."""
        self.eventual = eventual
        """(node, incarnation, last sequence) of the eventual writes written."""

    def _fields(self) -> tuple[object, ...]:
        return self.index, self.term, self.hard_term, self.eventual


class Ready:
    """Everything that became due since the last one."""

    def __init__(self, deadline: Seconds) -> None:
        self.deadline = deadline
        self.hard_state: HardState | None = None
        self.entries: tuple[Entry, ...] = ()
        self.eventual: tuple[bytes, ...] = ()
        self.durable: DurableMark | None = None
        """None: nothing to write."""
        self.send: tuple[Send, ...] = ()
        self.answers: tuple[Answer, ...] = ()
        self.accepted: tuple[Reply, ...] = ()
        self.replies: tuple[Reply, ...] = ()
        self.append_to: tuple[NodeName, ...] = ()
        """Peers for which `next_append` has something."""
        self.snapshot_to: tuple[NodeName, ...] = ()
        """Peers that need a snapshot."""
        self.round_wanted = False
        """A heartbeat round should start now: strong reads wait for it."""
        self.more = False
        """Call `ready` again soon: committed entries wait for their turn."""
        self.settled: tuple[Any, ...] = ()
        """Eventual writes that got their place, where somebody may want to hear of it. Losing it is safe."""

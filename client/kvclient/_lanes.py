"""Classifies operations by what they need, so that unrelated ones never wait for each other in the client.

- An operation's *kind* says whether it needs only a replica's memory, one disk, several disks or a majority.
  Kinds are bit masks, and the kind of an explicit batch is the union of those of its operations.
- Its *group* says which nodes those are: the leader and the replicas of its shard. Shards with the same group
  are slow or unavailable together, so their operations may share a batch.
- A *lane* is a queue for the operations of one kind and group. Each lane has its own RPC slots (`_batcher`)
  and its share of the concurrency limit (`_concurrency_limit`).

The client cannot know that a key is locked, or that a replica lags behind a session. An RPC that could delay
other operations therefore carries `NONBLOCKING`. The node then rejects an operation with `WOULD_BLOCK`
instead of waiting, and the client sends it again in a lane for blocked operations.
"""

from __future__ import annotations

from typing import Final

from kvclient.types import Consistency


class Group:
    """A shard's leader and replicas. The router interns groups, so they compare by identity."""

    def __init__(self, leader: str | None, replicas: frozenset[str]) -> None:
        self.leader = leader
        self.replicas = replicas


NO_GROUP: Final = Group(None, frozenset())

NONBLOCKING: Final = (("x-kvnode-nonblocking", "1"),)
"""The gRPC metadata that forbids a node to wait for a lock or for a lagging replica."""

_READ: Final = 1
_WRITE: Final = 1 << 5
"""The kind of a read or a write is one of these two bits, shifted by its consistency level."""
_UNBATCHED: Final = 1 << 10
OPEN_TRANSACTION: Final = 1 << 11
"""The kind of a transaction's reads and of its commit. They share a limit, so that commits can go first."""
_BLOCKED: Final = 1 << 12
"""Marks the lanes of operations that a node has rejected with `WOULD_BLOCK`."""
_ACKS: Final = 1 << 13
_ACKS_MAX: Final = 16

_LOCAL: Final = (
    _READ << Consistency.EVENTUAL
    | _READ << Consistency.SESSION
    | _READ << Consistency.BOUNDED
    | _WRITE << Consistency.EVENTUAL
)
"""The kinds that a replica serves without its peers, unless they are blocked."""


def kind_of(consistency: int, is_write: bool, is_batched: bool, acks: int) -> int:
    """Return the kind of an operation. `consistency` and `acks` are 0 if the operation has none."""
    if acks > 1:
        return _ACKS << min(acks, _ACKS_MAX)
    kind = (_WRITE if is_write else _READ) << consistency
    return kind if is_batched else kind | _UNBATCHED


def lane_at(node: str, kind: int, group: Group, is_blocked: bool) -> object:
    """Return the key of an operation's lane on the connection to `node`."""
    if is_blocked:
        return kind | _BLOCKED
    if not kind & ~_LOCAL and node in group.replicas:
        return kind
    return kind, group

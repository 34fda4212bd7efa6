"""Describes the writes that are known to precede an eventual write, without the use of any clock.

A log index covers the writes that are in the shard's log. A version vector covers those that may still be
pending (Parker et al., "Detection of Mutual Inconsistency in Distributed Systems", 1983, section III).

Invariant: every write that a `Seen` covers began before the write that carries it was acknowledged.
"""

from __future__ import annotations

from typing import Final

from kvnode import rules
from kvnode.codec.messages import OriginPosition
from kvnode.types import Index, Origin, Term, Value

Vector = list[OriginPosition]
"""At most one write of each node, which stands for all earlier ones too. A vector is never modified."""


def origin_of(position: OriginPosition) -> Origin:
    """Return the origin of the write at a position."""
    return Origin(position.node, position.incarnation)


def covers(vector: Vector, origin: Origin, sequence: int) -> bool:
    """Return True if the vector has this write, or a later one of the same node."""
    for latest in vector:
        if latest.node == origin.node:
            if latest.incarnation != origin.incarnation:
                return latest.incarnation > origin.incarnation
            return latest.sequence >= sequence
    return False


def including(vector: Vector, origin: Origin, sequence: int) -> Vector:
    """Return a vector that also covers this write. A full vector drops the node that it updated first."""
    if covers(vector, origin, sequence):
        return vector
    others = [latest for latest in vector if latest.node != origin.node]
    others.append(OriginPosition(node=origin.node, incarnation=origin.incarnation, sequence=sequence))
    return others[-rules.SEEN_NODES_MAX :]


def union(vector: Vector, other: Vector) -> Vector:
    """Return a vector that covers both. It is `vector` itself if `other` adds nothing."""
    for latest in other:
        vector = including(vector, origin_of(latest), latest.sequence)
    return vector


class Seen(Value):
    """The predecessors of a write beyond its base and its origin's earlier writes. See `EventualWrite`."""

    def __init__(self, committed: Index, after: Vector, received: Index = 0, received_term: Term = 0) -> None:
        self.committed = committed
        self.after = after
        self.received = received
        self.received_term = received_term

    def _fields(self) -> tuple[object, ...]:
        after = tuple([latest.encode() for latest in self.after])
        return self.committed, after, self.received, self.received_term

    def index_in(self, term: Term) -> Index:
        """Return the index up to which the log of the leader of `term` precedes the write.

        Another leader may have replaced the received entries by writes that began later. The leader that
        created them never does (Leader Append-Only, Ongaro 2014, figure 3.2).
        """
        return max(self.committed, self.received) if term == self.received_term else self.committed


NOTHING_SEEN: Final = Seen(0, [])

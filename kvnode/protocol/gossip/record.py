"""The order of gossip records about one member, and the versions that express and refute suspicions.

The functions never modify their arguments. Records about one member are totally ordered, and a merge takes
the greater. This is a semilattice join, so the result does not depend on how often or in which order records
arrive (Shapiro et al., "Conflict-free replicated data types", SSS 2011, state-based objects).

Within an incarnation, a member publishes even versions. A suspicion of version `v` has the odd version `v |
1`. That is above the suspected record and below the member's next one, which refutes it (SWIM, section 4.2,
uses the incarnation number for this). A digest of (incarnation, version) is therefore enough to detect a new
suspicion, and no other node ever produces a version that the member could use.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Final

from kvapi.v1.gossip_pb2 import MemberDigest, MemberRecord
from kvapi.v1.message_pb2 import (
    NODE_STATE_ACTIVE,
    NODE_STATE_FAILED,
    NODE_STATE_INACTIVE,
    NODE_STATE_RECOVERING,
    NODE_STATE_UNSPECIFIED,
)
from kvnode.invariant import invariant
from kvnode.types import NodeName

VERSION_MAX: Final = 1 << 62
"""Records at or above this version are ignored, so that a member always has versions left to refute with."""

Age = tuple[int, int]
"""The (incarnation, version) pair: the part of a record's rank that digests carry."""

_SEVERITY: Final = {
    NODE_STATE_UNSPECIFIED: 0,
    NODE_STATE_ACTIVE: 1,
    NODE_STATE_RECOVERING: 2,
    NODE_STATE_INACTIVE: 3,
    NODE_STATE_FAILED: 4,
}
_Rank = tuple[int, int, int, int, str]


def age(record: MemberRecord | MemberDigest) -> Age:
    """Return the (incarnation, version) of a record or digest. Greater means newer."""
    return (record.incarnation, record.version)


def digest(record: MemberRecord) -> MemberDigest:
    """Return the digest of a record: its name, incarnation and version."""
    return MemberDigest(name=record.name, incarnation=record.incarnation, version=record.version)


def _rank(record: MemberRecord) -> _Rank:
    """Return a record's rank in a total order. Every field takes part, so equal ranks mean equal records.

    The state only breaks ties between records that no correct member produces.
    """
    return (
        record.incarnation,
        record.version,
        _SEVERITY.get(record.state, len(_SEVERITY)),
        record.state,
        record.suspected_by,
    )


def merge(mine: MemberRecord, theirs: MemberRecord) -> MemberRecord:
    """Return the greater of two records about one member. This is commutative, associative and idempotent."""
    invariant(mine.name == theirs.name, f"records of {mine.name} and {theirs.name} cannot be merged")
    return mine if _rank(mine) >= _rank(theirs) else theirs


def suspected(record: MemberRecord, suspected_by: NodeName) -> MemberRecord:
    """Return a copy of the record that is marked as suspected by `suspected_by`."""
    suspicion = deepcopy(record)
    suspicion.version = record.version | 1
    suspicion.suspected_by = suspected_by
    return suspicion


def next_own_version(known: int) -> int:
    """Return the next even version above `known`, which may be the version of a suspicion."""
    return (known | 1) + 1

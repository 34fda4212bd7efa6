"""Tests that gossip records merge to the same result in any order, grouping or repetition."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvapi.v1.gossip_pb2 import MemberRecord
from kvapi.v1.message_pb2 import (
    NODE_STATE_ACTIVE,
    NODE_STATE_FAILED,
    NODE_STATE_INACTIVE,
    NODE_STATE_RECOVERING,
    NODE_STATE_UNSPECIFIED,
)
from kvnode.invariant import InvariantViolated
from kvnode.protocol.gossip import merge
from kvnode.protocol.gossip.record import age, next_own_version, suspected

records = st.builds(
    MemberRecord,
    name=st.just("n2"),
    incarnation=st.integers(0, 2),
    version=st.integers(0, 3),
    state=st.integers(0, 5),
    suspected_by=st.sampled_from(["", "n1", "n3"]),
)


@settings(max_examples=300, deadline=None)
@given(records, records, records)
def test_merge_is_commutative_associative_and_idempotent(
    a: MemberRecord, b: MemberRecord, c: MemberRecord
) -> None:
    """The semilattice laws hold for all records, including those that no correct node creates."""
    assert merge(a, b) == merge(b, a)
    assert merge(merge(a, b), c) == merge(a, merge(b, c))
    assert merge(a, a) == a
    assert merge(a, b) in (a, b)
    assert age(merge(a, b)) == max(age(a), age(b))


def record(incarnation: int = 1, version: int = 2, **fields: object) -> MemberRecord:
    return MemberRecord(name="n2", incarnation=incarnation, version=version, **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("loser", "winner"),
    [
        (record(1, 9), record(2, 0)),
        (record(1, 2, state=NODE_STATE_FAILED), record(1, 4, state=NODE_STATE_ACTIVE)),
        (record(state=NODE_STATE_UNSPECIFIED), record(state=NODE_STATE_ACTIVE)),
        (record(state=NODE_STATE_ACTIVE), record(state=NODE_STATE_RECOVERING)),
        (record(state=NODE_STATE_RECOVERING), record(state=NODE_STATE_INACTIVE)),
        (record(state=NODE_STATE_INACTIVE), record(state=NODE_STATE_FAILED)),
        (record(), record(suspected_by="n3")),
    ],
)
def test_merge_prefers_the_newer_record_then_the_more_severe_state(
    loser: MemberRecord, winner: MemberRecord
) -> None:
    """The order of precedence is incarnation, version, severity of the state, and suspicion."""
    assert merge(loser, winner) == merge(winner, loser) == winner


def test_merge_of_different_members_violates_an_invariant() -> None:
    with pytest.raises(InvariantViolated):
        merge(MemberRecord(name="n1"), MemberRecord(name="n2"))


def test_suspicion_is_ordered_between_the_suspected_version_and_the_next() -> None:
    """Suspicions have odd versions, so digests reveal them and the next even version refutes them."""
    original = record(version=4)
    suspicion = suspected(original, "n3")
    refutation = record(version=next_own_version(suspicion.version))
    assert [original.version, suspicion.version, refutation.version] == [4, 5, 6]
    assert suspected(suspicion, "n1").version == 5
    assert merge(merge(refutation, suspicion), original) == refutation
    assert original.suspected_by == ""

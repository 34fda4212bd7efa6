"""What no correct leader says, and what one may say."""

from __future__ import annotations

import pytest

from kvapi.v1 import replication_pb2
from kvnode.protocol.raft import validation
from kvnode.protocol.raft.configuration import ENTRY_CONFIGURATION, Configuration
from tests.support.raft_messages import DATA, append, follower

CONFIGURE = replication_pb2.Command(configure=Configuration(("n1", "n2")).to_command()).SerializeToString()
NOBODY = replication_pb2.Command(configure=Configuration(()).to_command()).SerializeToString()


@pytest.mark.parametrize(
    "one",
    [
        append((3, 2)),
        append((3, 2), 3, 3),
        append((1, 1), 2, 3),
        append((0, 0), 1, 2, 2),
        append((9, 2)),
        append((0, 0), 9, term=9),
        append((3, 2), 3, kind=ENTRY_CONFIGURATION, data=CONFIGURE),
    ],
)
def test_append_that_a_leader_may_send_is_taken(one: replication_pb2.ShardAppend) -> None:
    """Also one that this log does not reach, and one that contradicts what is not committed."""
    raft = follower(commit=0 if one.term == 9 else 2)
    assert validation.validate_append(raft, one) is None


@pytest.mark.parametrize(
    ("one", "says"),
    [
        (append((1, 1), 3), "entry 2 is committed here with term 2, not 3"),
        (append((2, 1)), "entry 2 is committed here"),
        (append((3, 2), 3, 2), "follows an entry of term 3"),
        (append((3, 2), 4), "in an append of term 3"),
        (append((0, 0), 0), "term 0"),
        (append((3, 4)), "previous_index=3, previous_term=4"),
        (append((3, 0)), "previous_index=3, previous_term=0"),
        (append((2**64 - 1, 2)), "impossible append"),
        (append((3, 2), 3, kind=0), "not a command"),
        (append((3, 2), 3, kind=3), "not a command"),
        (append((3, 2), 3, data=b"\xff"), "not a command"),
        (append((3, 2), 3, data=b""), "not a command"),
    ],
)
def test_append_that_no_leader_sends_is_refused_with_the_reason(
    one: replication_pb2.ShardAppend, says: str
) -> None:
    """What would truncate committed entries, cannot be a log, or cannot be applied."""
    assert says in (validation.validate_append(follower(), one) or "")


@pytest.mark.parametrize(
    ("kind", "data"), [(ENTRY_CONFIGURATION, DATA), (1, CONFIGURE), (ENTRY_CONFIGURATION, NOBODY)]
)
def test_entry_that_does_not_say_who_votes_as_it_claims_is_refused(kind: int, data: bytes) -> None:
    """Raft looks at the kind, the shard's state at the command: they must mean the same, and somebody must vote."""
    assert validation.validate_append(follower(), append((3, 2), 3, kind=kind, data=data))


@pytest.mark.parametrize(
    ("sender", "term", "says"),
    [
        ("n2", 3, "n3 leads shard 0 in term 3"),
        ("n2", 2**63, "too far ahead"),
        ("n2", 2**62 + 1, "too far ahead"),
    ],
)
def test_leader_that_cannot_be_is_refused_with_the_reason(sender: str, term: int, says: str) -> None:
    """A second leader of a term, and terms that elections do not reach."""
    assert says in (validation.validate_leader(follower(leader="n3"), sender, term) or "")


def test_leader_of_the_term_of_a_later_one_or_of_one_that_is_over_is_heard() -> None:
    """Late messages are answered, not refused."""
    raft = follower(leader="n3")
    assert [
        validation.validate_leader(raft, sender, term) for sender, term in (("n3", 3), ("n2", 4), ("n2", 2))
    ] == [None] * 3


def test_leader_that_is_no_voter_here_is_heard() -> None:
    """The entry that makes it one may be among those that it sends."""
    assert validation.validate_leader(follower(leader="n3"), "n4", 4) is None

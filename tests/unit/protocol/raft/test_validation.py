"""Tests that Raft validation rejects messages that no correct leader sends, and accepts all others."""

from __future__ import annotations

import pytest

from kvapi.v1 import replication_pb2
from kvnode.codec.messages import ShardAppend
from kvnode.protocol.raft import validation
from kvnode.protocol.raft.configuration import ENTRY_CONFIGURATION, Configuration
from kvnode.protocol.raft.decoded import DecodedCommands
from tests.support.raft_messages import DATA, append, follower

CONFIGURE = replication_pb2.Command(configure=Configuration(("n1", "n2")).to_command()).SerializeToString()
NO_VOTERS = replication_pb2.Command(configure=Configuration(()).to_command()).SerializeToString()


@pytest.mark.parametrize(
    "message",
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
def test_valid_append_is_accepted(message: ShardAppend) -> None:
    """An append is valid even if it starts beyond the log's end or conflicts with uncommitted entries."""
    raft = follower(commit=0 if message.term == 9 else 2)
    assert validation.validate_append(raft, message, DecodedCommands()) is None


@pytest.mark.parametrize(
    ("message", "reason"),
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
def test_invalid_append_is_rejected_with_a_reason(message: ShardAppend, reason: str) -> None:
    """These appends would truncate committed entries, describe an impossible log, or fail to apply."""
    assert reason in (validation.validate_append(follower(), message, DecodedCommands()) or "")


@pytest.mark.parametrize(
    ("kind", "data"), [(ENTRY_CONFIGURATION, DATA), (1, CONFIGURE), (ENTRY_CONFIGURATION, NO_VOTERS)]
)
def test_inconsistent_or_empty_configuration_entry_is_rejected(kind: int, data: bytes) -> None:
    """Raft reads the entry's kind and the state machine reads its command, so the two must agree."""
    assert validation.validate_append(follower(), append((3, 2), 3, kind=kind, data=data), DecodedCommands())


@pytest.mark.parametrize(
    ("sender", "term", "reason"),
    [
        ("n2", 3, "n3 leads shard 0 in term 3"),
        ("n2", 2**63, "too far ahead"),
        ("n2", 2**62 + 1, "too far ahead"),
    ],
)
def test_second_leader_or_unreachable_term_is_rejected_with_a_reason(
    sender: str, term: int, reason: str
) -> None:
    assert reason in (validation.validate_leader(follower(leader="n3"), sender, term) or "")


def test_current_newer_and_stale_leaders_pass_validation() -> None:
    """A stale leader must get a normal response, from which it learns the new term."""
    raft = follower(leader="n3")
    assert [
        validation.validate_leader(raft, sender, term) for sender, term in (("n3", 3), ("n2", 4), ("n2", 2))
    ] == [None] * 3


def test_leader_missing_from_the_local_configuration_passes_validation() -> None:
    """The entry that makes the sender a voter may be among those that it is sending."""
    assert validation.validate_leader(follower(leader="n3"), "n4", 4) is None

"""Tests which heartbeats prove that a follower has lost an entry that it had acknowledged."""

from __future__ import annotations

import random

import pytest

from kvnode.codec.messages import ShardHeartbeat
from kvnode.protocol.raft.configuration import Configuration
from kvnode.protocol.raft.core import Raft, RaftSettings
from kvnode.protocol.raft.follower import has_lost_entry
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.raft.role import ENTRY_COMMAND
from kvnode.types import Entry, HardState


@pytest.mark.parametrize(
    ("commit", "match", "term", "floor", "is_proof"),
    [
        pytest.param(7, 7, 2, (0, 0), True, id="missing"),
        pytest.param(7, 7, 0, (0, 0), True, id="missing, of unknown term"),
        pytest.param(6, 6, 3, (0, 0), True, id="another entry in its place"),
        pytest.param(7, 7, 2, (1, 9), True, id="acknowledged after the shard returned"),
        pytest.param(6, 6, 0, (0, 0), False, id="present, of unknown term"),
        pytest.param(9, 6, 2, (0, 0), False, id="only lagging"),
        pytest.param(6, 9, 2, (0, 0), False, id="truncated by a later leader"),
        pytest.param(3, 3, 1, (0, 0), False, id="in a snapshot"),
        pytest.param(9, 9, 2, (2, 9), False, id="removed with the shard"),
        pytest.param(9, 9, 2, (3, 7), False, id="removed, after a shorter log of a later term"),
    ],
)
def test_only_a_committed_and_acknowledged_entry_above_the_floor_is_proof(
    commit: int, match: int, term: int, floor: tuple[int, int], is_proof: bool
) -> None:
    log = RaftLog(5, 2, [Entry(6, 2, ENTRY_COMMAND, b"")])
    voters = Configuration(("a", "b", "c"))
    raft = Raft(0, "b", voters, log, HardState(4), RaftSettings(), random.Random(1), bytes, 0.0, 5, floor)
    lead = ShardHeartbeat(term=4, commit=commit, match=match, acknowledged_term=term)
    assert has_lost_entry(raft, lead) == is_proof

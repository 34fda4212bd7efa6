"""A Raft follower with a short log, and append messages for it."""

from __future__ import annotations

import random

from kvapi.v1 import replication_pb2
from kvnode.codec.messages import LogEntry, ShardAppend
from kvnode.protocol.raft.configuration import Configuration
from kvnode.protocol.raft.core import Raft, RaftSettings
from kvnode.protocol.raft.log import RaftLog
from kvnode.types import Entry, HardState

DATA = replication_pb2.Command(term_start=replication_pb2.TermStartCommand()).SerializeToString()


def follower(commit: int = 2, leader: str = "") -> Raft:
    """Return n1, one of three voters, in term 3 and with entries of terms 1, 2 and 2."""
    log = RaftLog(0, 0, [Entry(index, term, 1, DATA) for index, term in ((1, 1), (2, 2), (3, 2))])
    voters = Configuration(("n1", "n2", "n3"))
    raft = Raft(
        0, "n1", voters, log, HardState(3, "", commit), RaftSettings(), random.Random(0), lambda: DATA, 0.0
    )
    raft.leader = leader
    return raft


def append(
    previous: tuple[int, int], *terms: int, term: int = 3, kind: int = 1, data: bytes = DATA
) -> ShardAppend:
    """Return an append of entries with these terms after `previous`, an (index, term) pair."""
    entries = [LogEntry(term=entry_term, kind=kind, data=data) for entry_term in terms]
    return ShardAppend(term=term, previous_index=previous[0], previous_term=previous[1], entries=entries)

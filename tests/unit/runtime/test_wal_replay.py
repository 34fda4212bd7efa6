"""Tests of WAL replay and of how the recovered log is reconciled with the store."""

from __future__ import annotations

import pytest

from kvapi.v1 import replication_pb2
from kvnode.errors import Corrupt, WrongCluster
from kvnode.protocol.eventual.write import write_of
from kvnode.protocol.placement.cluster_map import InitialMember, initial_map
from kvnode.runtime.incarnations import Incarnation, IncarnationTracker
from kvnode.runtime.wal_replay import (
    ALIVE_RECORD,
    CLOCK_RECORD,
    FORMER_RECORD,
    IDENTITY_RECORD,
    LEADERSHIP_RECORD,
    MAP_RECORD,
    NODE_EVENT_RECORD,
    PEERS_RECORD,
    SNAPSHOT_MARK,
    Identity,
    ShardRecovery,
    encode_floors,
    replay,
)
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, NodeRecord
from kvnode.types import Entry, HardState
from tests.support.messages import to_generated


def recovered(*positions: str) -> ShardRecovery:
    """Replay records in write order. "3/2" is an entry at index 3 and term 2, and "m3/2" a snapshot mark."""
    shard = ShardRecovery()
    for position in positions:
        index, term = position.removeprefix("m").split("/")
        shard.on_entry(
            Entry(int(index), int(term), SNAPSHOT_MARK if position[0] == "m" else 1, position.encode())
        )
    return shard


CASES: dict[str, tuple[tuple[str, ...], tuple[int, int], int, tuple[int, int], list[str]]] = {
    "empty log, empty store": ((), (0, 0), 9, (0, 0), []),
    "log only": (("1/1", "2/1"), (0, 0), 9, (0, 0), ["1/1", "2/1"]),
    "empty log over a store": ((), (7, 2), 9, (7, 2), []),
    "log starts right after the store": (("8/2", "9/2"), (7, 2), 9, (7, 2), ["8/2", "9/2"]),
    "log overlaps the store, all retained": (("1/1", "2/1", "3/1"), (2, 1), 9, (1, 1), ["2/1", "3/1"]),
    "log overlaps the store, none retained": (("1/1", "2/1", "3/1"), (2, 1), 0, (2, 1), ["3/1"]),
    "log overlaps the store, one retained": (("1/1", "2/1", "3/1"), (2, 1), 1, (1, 1), ["2/1", "3/1"]),
    "log ends where the store ends": (("1/1", "2/1"), (2, 1), 0, (2, 1), []),
    "log ends before the store: snapshot installed": (("1/1", "2/1"), (7, 3), 9, (7, 3), []),
    "log contradicts the store: snapshot installed": (("1/1", "2/1", "3/1"), (2, 2), 9, (2, 2), []),
    "later record replaces what follows": (("1/1", "2/1", "3/1", "2/2"), (0, 0), 9, (0, 0), ["1/1", "2/2"]),
    "first entry replaced": (("5/1", "6/1", "5/2"), (4, 1), 9, (4, 1), ["5/2"]),
    "entries before the first one are new": (("5/2", "4/3"), (3, 1), 9, (3, 1), ["4/3"]),
    "gap: snapshot installed in between": (("1/1", "2/1", "8/3"), (7, 3), 9, (7, 3), ["8/3"]),
    "mark, then entries": (("1/1", "m7/3", "8/3"), (7, 3), 9, (7, 3), ["8/3"]),
    "mark discards contiguous entries": (("6/1", "7/1", "m7/3", "8/3"), (7, 3), 9, (7, 3), ["8/3"]),
    "mark discards a longer log": (("6/1", "7/1", "8/1", "9/1", "m7/3", "8/3"), (7, 3), 9, (7, 3), ["8/3"]),
    "mark discards entries of a later term": (("7/4", "8/4", "m7/3", "8/5"), (7, 3), 9, (7, 3), ["8/5"]),
    "mark alone": (("6/1", "7/1", "m7/3"), (7, 3), 9, (7, 3), []),
    "mark, and a flush since": (("m7/3", "8/3", "9/3"), (8, 3), 9, (7, 3), ["8/3", "9/3"]),
    "no mark where the log continued the snapshot": (("6/3", "7/3", "8/3"), (7, 3), 0, (7, 3), ["8/3"]),
}


@pytest.mark.parametrize("case", CASES)
def test_recovered_log_is_reconciled_with_the_store(case: str) -> None:
    """The cases cover every branch of `ShardRecovery.log`."""
    positions, (flushed, term), retained, offset, expected = CASES[case]
    log = recovered(*positions).log(0, flushed, term, retained)
    assert (log.offset, log.offset_term) == offset
    assert [f"{entry.index}/{entry.term}" for entry in log.slice(log.first_index, 1 << 60)] == expected
    assert log.stable == log.last_index


@pytest.mark.parametrize("positions", [("9/2",), ("1/1", "9/2")])
def test_gap_between_store_and_log_is_corrupt(positions: tuple[str, ...]) -> None:
    with pytest.raises(Corrupt, match="entries between are missing"):
        recovered(*positions).log(3, 7, 2, 9)


def test_replay_groups_records_by_shard_and_kind() -> None:
    """Replay keeps every event and eventual write, but only the last hard state and node record of each kind.

    The last clock bound wins even though it is lower, because a clean shutdown wrote it.
    """
    write = replication_pb2.EventualWrite(node="n", incarnation=1, sequence=1, key=b"k")
    identity = Identity("c", "n", "u", 4, 8, marks=(11, 12))
    lives = {"u": Incarnation(3, 77)}
    first, later = (initial_map({"n": InitialMember("h:1", "u")}, 8, 3, history, 1) for history in (5, 6))
    replayed = replay(
        [
            NodeRecord(IDENTITY_RECORD, identity._replace(incarnation=3).encode()),
            NodeRecord(IDENTITY_RECORD, identity.encode()),
            HardStateRecord(1, 5, "a", 2),
            EntryRecord(1, 1, 5, 1, b"x"),
            EventualRecord(2, write.SerializeToString()),
            HardStateRecord(1, 6, "b", 3),
            NodeRecord(CLOCK_RECORD, b"20"),
            NodeRecord(CLOCK_RECORD, b"10"),
            NodeRecord(PEERS_RECORD, IncarnationTracker(lives, lambda: None).encode()),
            NodeRecord(MAP_RECORD, first.SerializeToString()),
            NodeRecord(MAP_RECORD, later.SerializeToString()),
            NodeRecord(FORMER_RECORD, encode_floors({2: (3, 9), 7: (0, 0)})),
            NodeRecord(NODE_EVENT_RECORD, b"event"),
            NodeRecord(LEADERSHIP_RECORD, b"leadership"),
            NodeRecord(NODE_EVENT_RECORD, b"event"),
            NodeRecord(ALIVE_RECORD, b"1700000000000"),
            NodeRecord(ALIVE_RECORD, b"1700000002000"),
            NodeRecord(15, b"of a later release"),
        ]
    )
    assert (replayed.identity, replayed.clock_bound, replayed.incarnations) == (identity, 10, lives)
    assert (replayed.cluster_map, replayed.floors) == (later, {2: (3, 9), 7: (0, 0)})
    assert replayed.shard(1).hard_state == HardState(6, "b", 3)
    assert replayed.shard(1).entries == [Entry(1, 5, 1, b"x")]
    assert replayed.ring_records == {
        NODE_EVENT_RECORD: [b"event", b"event"],
        LEADERSHIP_RECORD: [b"leadership"],
    }
    assert (replayed.shard(2).eventual, replayed.alive_ms, replayed.records) == (
        [write_of(to_generated(write))],
        1_700_000_002_000,
        18,
    )
    assert replayed.shard(9).entries == []


@pytest.mark.parametrize("kind", [PEERS_RECORD, FORMER_RECORD])
@pytest.mark.parametrize("data", [b"", b"{", b"[]", b"5", b'{"2": 5}', b'{"2": [5]}', b"[" * 3000])
def test_malformed_node_record_is_corrupt(kind: int, data: bytes) -> None:
    """The error must surface at startup, not when the first peer message arrives."""
    with pytest.raises(Corrupt):
        replay([NodeRecord(kind, data)])


def test_malformed_cluster_map_record_is_corrupt() -> None:
    """A node that belongs to a cluster must not start to bootstrap."""
    with pytest.raises(Corrupt):
        replay([NodeRecord(MAP_RECORD, b"\xff")])


@pytest.mark.parametrize("member", ["", "n3", "n3~2"])
def test_identity_matches_the_configured_node_under_any_member_name(member: str) -> None:
    """The member name is empty before the node joins, and has a suffix after a replacement."""
    identity = Identity("c", member, "u", 1, 8)
    identity.expect("c", "n3", "there")
    for configured in (("other", "n3"), *([("c", "n4")] if member else [])):
        with pytest.raises(WrongCluster, match="there was created with"):
            identity.expect(*configured, "there")


@pytest.mark.parametrize("data", [b"", b"{", b"[]", b'{"cluster_id": "c"}', b'{"nonsense": 1}'])
def test_malformed_identity_is_corrupt(data: bytes) -> None:
    """A node must not start with a new identity on top of old data."""
    with pytest.raises(Corrupt):
        Identity.decode(data)

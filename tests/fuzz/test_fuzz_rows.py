"""Fuzz tests of corrupt stored rows, records and snapshots, which may raise `Corrupt` but no other error."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.errors import Corrupt
from kvnode.runtime.durable_ring import DurableRing, Kind
from kvnode.runtime.event_log import LEADERSHIPS, NODE_EVENTS
from kvnode.runtime.wal_replay import Identity, replay
from kvnode.shard.row_layout import ARCHIVED, DATA, META, Position
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.version import is_tombstone
from kvnode.storage.memtable import Table
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, NodeRecord
from kvnode.storage.snapshot import decode_chunk, encode_chunks
from tests.fuzz.shard_rows import SHARD, rows, store_of
from tests.support.hypothesis_profile import fuzz
from tests.support.snapshot_rows import checked

ROWS = rows()
AT = StateMachine.position(dict(ROWS)[META])
Rows = list[tuple[bytes, bytes]]


@st.composite
def corrupt_rows(draw: st.DrawFn) -> Rows:
    """Draw the shard's rows with one or two of them corrupted."""
    found = list(ROWS)
    for _ in range(draw(st.integers(1, 2))):
        at = draw(st.integers(0, len(found) - 1))
        key, value = found[at]
        kind = draw(st.sampled_from(("flip", "flip", "cut", "longer", "other", "row of another", "key")))
        if kind == "flip" and value:
            bit = draw(st.integers(0, len(value) * 8 - 1))
            value = value[: bit // 8] + bytes([value[bit // 8] ^ 1 << bit % 8]) + value[bit // 8 + 1 :]
        elif kind == "cut":
            value = value[: draw(st.integers(0, len(value)))]
        elif kind == "longer":
            value += draw(st.binary(min_size=1, max_size=20))
        elif kind == "other":
            value = draw(st.binary(max_size=80))
        elif kind == "row of another":
            value = found[draw(st.integers(0, len(found) - 1))][1]
        elif kind == "key":
            key = key[:1] + draw(st.binary(min_size=1, max_size=20))
        found[at] = (key, value)
    return sorted(dict(found).items())


def read_all(found: Rows) -> StateMachine:
    """Read everything that a node reads from a shard, at startup and for clients."""
    machine = StateMachine(Table(SHARD, store_of(found)))
    StateMachine.position(machine.table.get(META))
    for key, _ in found:
        if key.startswith(DATA):
            machine.rows.version(key[1:])
    assert len(list(machine.rows.scan(b"", None))) == sum(key.startswith(DATA) for key, _ in found)
    for key, _ in found:
        if key.startswith(ARCHIVED):
            machine.rows.archive.get(key[1:])
    return machine


@given(found=corrupt_rows())
@fuzz(300)
def test_corrupt_rows_are_readable_or_raise_corrupt(found: Rows) -> None:
    with suppress(Corrupt):
        read_all(found)


@given(found=corrupt_rows())
@fuzz(300)
def test_snapshot_with_corrupt_rows_is_rejected_or_readable(found: Rows) -> None:
    """A snapshot that passes validation must not halt the node that installs it."""
    try:
        taken = list(checked(found, AT))
    except Corrupt:
        return
    machine = read_all(taken)
    list(machine.eventual.quarantine.writes_after(0))
    machine.before_freeze()
    assert Position(machine.applied, machine.applied_term) == AT


@given(data=st.data())
@fuzz(150)
def test_snapshot_with_missing_duplicate_or_unordered_rows_is_rejected(data: st.DataObject) -> None:
    """Only rows that the snapshot counts are removed, because the loss of other rows cannot be detected."""
    # The version row of a deleted key is not counted, because it comes with a tombstone.
    counted = [
        at
        for at, (key, row) in enumerate(ROWS)
        if key[:1] in b"dtsm" and not (key[:1] == b"d" and is_tombstone(row))
    ]
    found = list(ROWS)
    kind = data.draw(st.sampled_from(("missing", "twice", "order", "end")))
    if kind == "missing":
        del found[data.draw(st.sampled_from(counted))]
    elif kind == "twice":
        at = data.draw(st.integers(0, len(found) - 1))
        found.insert(data.draw(st.integers(0, len(found))), found[at])
    elif kind == "order":
        one, other = sorted(data.draw(st.sets(st.integers(0, len(found) - 1), min_size=2, max_size=2)))
        found[one], found[other] = found[other], found[one]
    else:
        del found[data.draw(st.integers(0, counted[-1])) :]
    with pytest.raises(Corrupt):
        list(checked(found, AT))


def test_valid_snapshot_passes_validation_unchanged() -> None:
    assert tuple(checked(iter(ROWS), AT)) == ROWS


@given(position=st.tuples(st.integers(0, 20), st.integers(0, 3)))
@fuzz(20)
def test_snapshot_with_a_mismatched_position_is_rejected(position: tuple[int, int]) -> None:
    """The rows record the index and term of the state that they hold."""
    if position != tuple(AT):
        with pytest.raises(Corrupt):
            list(checked(ROWS, Position(*position)))


@given(size=st.integers(1, 300), cut=st.integers(0, 400), bit=st.integers(0, 3000))
@fuzz(150)
def test_corrupt_chunks_round_trip_or_raise_corrupt(size: int, cut: int, bit: int) -> None:
    for chunk in encode_chunks(ROWS, size):
        changed = bytearray(chunk[:cut] if cut < len(chunk) else chunk)
        if bit // 8 < len(changed):
            changed[bit // 8] ^= 1 << bit % 8
        try:
            found = decode_chunk(bytes(changed))
        except Corrupt:
            continue
        assert b"".join(encode_chunks(found, 2**30)) == bytes(changed)


u64 = st.integers(0, 2**64 - 1)
some_bytes = st.binary(max_size=60) | st.sampled_from(
    (b"", b"{}", b"[]", b"[" * 3000, b"1" * 5000, b"-1", b'{"n1": 5}', b"\xff")
)
some_records = st.lists(
    st.builds(NodeRecord, st.integers(0, 20), some_bytes)
    | st.builds(EventualRecord, st.integers(0, 2), some_bytes)
    | st.builds(EntryRecord, st.integers(0, 2), u64, u64, st.integers(0, 3), some_bytes)
    | st.builds(HardStateRecord, st.integers(0, 2), u64, st.text(max_size=5), u64),
    max_size=8,
)


@given(found=some_records)
@fuzz(200)
def test_arbitrary_wal_records_are_replayed_or_raise_corrupt(found: list[EntryRecord | NodeRecord]) -> None:
    """The records stand for ones with valid checksums and arbitrary content."""
    try:
        recovered = replay(found)
        for shard in list(recovered.shards):
            recovered.shard(shard).log(shard, 1, 1, 10)
    except Corrupt:
        return
    assert all(
        isinstance(uid, str) and life.incarnation == int(life.incarnation)
        for uid, life in recovered.incarnations.items()
    )


@given(data=some_bytes)
@fuzz(100)
def test_arbitrary_identity_and_event_bytes_are_decoded_or_raise_corrupt(data: bytes) -> None:
    """The events of both durable rings are tested as stored rows and as WAL records."""

    def load_ring(kind: Kind, *where: object) -> None:
        DurableRing(None, kind, *where)  # type: ignore[arg-type]

    for decode in (
        lambda: Identity.decode(data),
        *(
            partial(load_ring, kind, *where)
            for kind in (NODE_EVENTS, LEADERSHIPS)
            for where in (
                ([(kind.row + bytes(8), data)],),
                ([(kind.row + data, b"")],),
                ([], [data]),
                ([], [bytes(8) + data]),
            )
        ),
    ):
        try:
            decode()
        except Corrupt:
            continue

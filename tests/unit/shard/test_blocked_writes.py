"""Tests of eventual writes that are blocked by a transaction's locks."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvapi.v1 import kv_pb2
from kvcommon.keyspaces import KEY_PREFIX
from kvnode import rules
from kvnode.protocol.eventual.write import Write, write_of
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.shard.apply_result import Sequenced
from kvnode.shard.blocked_writes import BlockedWrites
from kvnode.types import Origin
from tests.support.messages import to_generated
from tests.support.state_machine import NOW, Machine, delete, eventual, get, part, put, ranged, txn

ONE = txn(1)
TWO = txn(2)
B = Origin("b", 1)
STRONG_WRITE = kv_pb2.SUPERSEDED_REASON_STRONG_WRITE
LATER_WRITE = kv_pb2.SUPERSEDED_REASON_LATER_WRITE


def locked(*operations: object) -> Machine:
    """Return a state machine in which transaction ONE has prepared the operations at index 1."""
    machine = Machine()
    machine.prepare(ONE, part(*(operations or (get(),))))  # type: ignore[arg-type]
    return machine


def test_write_to_locked_key_is_sequenced_but_blocked() -> None:
    """Sequencing stops the origin from resending. The write takes effect when the transaction resolves."""
    machine = locked()
    assert machine.sequence(eventual(1)) == Sequenced({B: 1})
    assert (machine.eventual.sequenced[B], machine.value(), len(machine.eventual.blocked)) == (1, None, 1)
    assert (
        bool(machine.eventual.blocked.key_of(B, 1)),
        bool(machine.eventual.blocked.key_of(B, 2)),
        len(machine.eventual.recent),
    ) == (True, False, 0)
    machine.decide(ONE, commit=False)
    assert (machine.value(), len(machine.eventual.blocked), machine.eventual.find(B, 1)) == (
        b"e",
        0,
        (3, b"k"),
    )
    assert not any(key[:1] == b"w" for key, _ in machine.stored_rows())


def test_write_to_unlocked_key_is_not_blocked() -> None:
    """This holds even after a blocked write from the same origin."""
    machine = locked(put(b"k"))
    machine.sequence(eventual(1), eventual(2, b"free"))
    assert (machine.value(b"free"), len(machine.eventual.blocked)) == (b"e", 1)


def test_duplicate_write_is_blocked_once() -> None:
    """The origin's watermark identifies the duplicate."""
    machine = locked()
    machine.sequence(eventual(1))
    machine.sequence(eventual(1))
    assert len(machine.eventual.blocked) == 1


@pytest.mark.parametrize("operation", [put(), delete(), get(), ranged(b"k")])
def test_every_kind_of_lock_blocks_write(operation: object) -> None:
    """A range lock also covers keys that do not exist."""
    machine = locked(operation)
    machine.sequence(eventual(1))
    assert len(machine.eventual.blocked) == 1


def test_blocked_writes_to_one_key_apply_in_log_order() -> None:
    """The last writer wins as usual, and all writes take effect at the index of the resolution."""
    machine = locked()
    machine.sequence(eventual(1, value=b"1", base=0, hlc=NOW + 1))
    machine.sequence(eventual(1, value=b"old", base=0, hlc=NOW, node="c"))
    machine.sequence(eventual(2, value=b"2", base=0, hlc=NOW + 2))
    machine.decide(ONE, commit=False)
    version = machine.rows.version(b"k")
    assert version is not None
    assert (version.value, version.revision, version.version) == (b"2", 5, 2)
    assert machine.superseded(Origin("c", 1), 1).outcome == (LATER_WRITE, 5)


def test_later_write_of_same_origin_wins_despite_older_timestamp() -> None:
    """Writes of one origin are ordered by sequence number."""
    machine = locked()
    machine.sequence(eventual(1, value=b"1", hlc=NOW + 9))
    machine.sequence(eventual(2, value=b"2", hlc=NOW))
    machine.decide(ONE, commit=False)
    assert machine.value() == b"2"


@pytest.mark.parametrize(
    ("base", "survives"),
    [(0, False), (1, True), (2, True), (3, True), (4, True)],
)
def test_write_survives_transaction_only_if_base_includes_vote(base: int, survives: bool) -> None:
    """The vote is at index 1 and the commit at 4. The client may have its response from the vote on."""
    machine = locked(put())
    machine.put(b"other")
    machine.put(b"other")
    machine.decide(ONE)
    machine.sequence(eventual(1, base=base, hlc=NOW + 5))
    assert machine.value() == (b"e" if survives else b"t")
    if not survives:
        # The record names the winner by its revision, which is the prepare's index.
        assert machine.superseded(B, 1).outcome == (STRONG_WRITE, 1)


@pytest.mark.parametrize(("commit", "value"), [(True, b"t"), (False, b"e")])
def test_blocked_write_is_superseded_only_if_transaction_commits(commit: bool, value: bytes) -> None:
    """The blocked write had not seen the transaction's vote, so its later timestamp does not matter."""
    machine = locked(put())
    machine.sequence(eventual(1, base=0, hlc=NOW + 100))
    machine.decide(ONE, commit=commit)
    assert machine.value() == value
    assert (machine.eventual.superseded.find(B, 1) is not None) is commit


def test_write_stays_blocked_until_all_shared_locks_are_released() -> None:
    machine = locked(get())
    machine.prepare(TWO, part(ranged(b"k")))
    machine.sequence(eventual(1))
    machine.decide(ONE)
    assert (machine.value(), len(machine.eventual.blocked)) == (None, 1)
    machine = machine.reloaded()
    machine.resolve(TWO, commit=False)
    assert (machine.value(), len(machine.eventual.blocked)) == (b"e", 0)


def test_blocked_writes_are_released_per_key() -> None:
    """Blocked writes survive a reload. Numbering restarts when the queue is empty."""
    machine = locked(get(b"a"), get(b"both"))
    machine.prepare(TWO, part(get(b"b"), get(b"both")))
    for sequence, key in enumerate((b"a", b"both", b"b"), 1):
        machine.sequence(eventual(sequence, key))
    machine.decide(ONE)
    assert [machine.value(key) for key in (b"a", b"both", b"b")] == [b"e", None, None]
    machine = machine.reloaded()
    assert sorted(machine.eventual.blocked.keys()) == [b"b", b"both"]
    machine.decide(TWO)
    assert [machine.value(key) for key in (b"a", b"both", b"b")] == [b"e"] * 3
    assert machine.eventual.blocked.add(write_of(to_generated(eventual(9))), 1) == 1


def test_blocked_write_timestamp_is_clamped_at_resolution_time() -> None:
    """The limit is the leader's time when the write takes effect, plus the maximum clock skew."""
    skew = rules.CLOCK_SKEW_MS_MAX << 16
    machine = locked()
    machine.sequence(eventual(1, hlc=NOW * 2))
    machine.decide(ONE, commit=False, hlc=NOW + 7)
    version = machine.rows.version(b"k")
    assert version is not None
    assert version.hlc == NOW + 7 + skew


def test_blocked_delete_is_collected_by_index_at_which_it_took_effect() -> None:
    machine = locked()
    machine.put(b"x")
    machine.sequence(eventual(1, value=None))
    machine.decide(ONE, commit=False)
    machine.collect(3)
    assert (machine.rows.tombstones, machine.rows.version(b"k") is None) == (1, False)
    machine.collect(4)
    assert (machine.rows.tombstones, machine.rows.version(b"k")) == (0, None)


def test_blocked_deletes_of_one_key_leave_one_tombstone() -> None:
    """The deletes take effect at the same index and share one row, which must be counted once."""
    machine = locked()
    machine.sequence(eventual(1, value=None))
    machine.sequence(eventual(2, value=None))
    machine.decide(ONE, commit=False)
    assert (machine.rows.tombstones, sum(key[:1] == b"t" for key, _ in machine.stored_rows())) == (1, 1)
    machine.collect(machine.applied)
    assert machine.rows.tombstones == 0


# ---- BlockedWrites ---------------------------------------------------------------------------------------


def take_unlocked(
    waiting: BlockedWrites, released: Locks, is_locked: Callable[[bytes], bool]
) -> list[tuple[int, Write]]:
    return waiting.take([key for key in waiting.covered_by(released) if not is_locked(key)])


def test_release_covers_its_keys_its_ranges_and_the_keyspaces_whose_revision_it_locks() -> None:
    waiting = BlockedWrites()
    space = KEY_PREFIX + b"a}"
    inside = [b"written", b"read", b"r/", b"r/1", b"r/1/2", b"z", space + b"key", space + b"\xff"]
    for number, key in enumerate(
        [*inside, b"written/1", b"r0", KEY_PREFIX + b"ab}key", KEY_PREFIX + b"a~}"], 1
    ):
        waiting.add(write_of(to_generated(eventual(number, key))), 1)
    ranges = (Interval(b"r/1", b"r/2"), Interval(b"r/", b"r0"), Interval(b"z", b"z0"))
    assert sorted(waiting.covered_by(Locks((b"written", space), (b"read",), ranges))) == sorted(inside)


def test_take_unlocked_returns_writes_in_queue_order() -> None:
    """Writes to keys that are still locked keep their order and their numbers."""
    waiting = BlockedWrites()
    numbers = [
        waiting.add(write_of(to_generated(eventual(sequence, key))), 1)
        for sequence, key in enumerate((b"x", b"y", b"x", b"z"), 1)
    ]
    assert numbers == [1, 2, 3, 4]
    released = Locks(writes=(b"x",), reads=(b"y",), ranges=(Interval(b"z", None),))
    assert take_unlocked(waiting, Locks(writes=(b"other",)), lambda key: False) == []
    taken = take_unlocked(waiting, released, lambda key: key == b"y")
    assert [(number, write.key) for number, write in taken] == [(1, b"x"), (3, b"x"), (4, b"z")]
    assert (len(waiting), waiting.at_key(b"x"), [write.sequence for write in waiting.at_key(b"y")]) == (
        1,
        [],
        [2],
    )
    assert waiting.add(write_of(to_generated(eventual(5, b"y"))), 1) == 3
    assert take_unlocked(waiting, released, lambda key: True) == []


def test_queue_size_counts_keys_and_values() -> None:
    waiting = BlockedWrites()
    waiting.add(write_of(to_generated(eventual(1, b"x", b"123"))), 1)
    waiting.add(write_of(to_generated(eventual(2, b"yy", None))), 1)
    assert waiting.size_bytes == 6
    take_unlocked(waiting, Locks(writes=(b"x", b"yy")), lambda key: key == b"x")
    assert waiting.size_bytes == 4
    take_unlocked(waiting, Locks(writes=(b"x",)), lambda key: False)
    assert waiting.size_bytes == 0


def test_queue_floor_is_lowest_base() -> None:
    """GC must keep tombstones above the floor, because a blocked write has not seen them."""
    waiting = BlockedWrites()
    assert waiting.floor(8) == 8
    waiting.add(write_of(to_generated(eventual(1, b"x", base=5))), 1)
    waiting.add(write_of(to_generated(eventual(2, b"y", base=3))), 1)
    assert waiting.floor(8) == 3

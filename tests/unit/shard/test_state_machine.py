"""Tests of how `StateMachine` applies committed commands."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import kv_pb2
from kvnode import limits, rules
from kvnode.errors import CompareFailed
from kvnode.invariant import InvariantViolated
from kvnode.shard.apply_result import Sequenced
from kvnode.shard.client_sessions import WriteResult
from kvnode.shard.row_layout import META
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.superseded import operation_id, parse_operation_id
from kvnode.types import Entry, Origin
from tests.support.state_machine import NOW, Command, Machine, eventual

B = Origin("b", 1)
SKEW = rules.CLOCK_SKEW_MS_MAX << 16


def test_put_counts_versions_since_key_creation() -> None:
    """The revision is the log index. A delete resets the version count and the create revision."""
    machine = Machine()
    assert machine.put() == WriteResult(1, False)
    assert machine.put() == WriteResult(2, True)
    version = machine.rows.version(b"k")
    assert version is not None
    assert (version.revision, version.create_revision, version.version, version.strong_index) == (2, 1, 2, 2)
    assert machine.delete() == WriteResult(3, True)
    machine.put()
    version = machine.rows.version(b"k")
    assert version is not None
    assert (version.create_revision, version.version, machine.rows.keys) == (4, 1, 1)


def test_delete_of_missing_key_leaves_tombstone() -> None:
    """An eventual write that has not seen the delete must not undo it."""
    machine = Machine()
    assert machine.delete() == WriteResult(1, False)
    machine.sequence(eventual(1, base=0))
    assert (machine.value(), machine.rows.tombstones, machine.rows.keys) == (None, 1, 0)


@pytest.mark.parametrize(
    ("before", "if_revision", "succeeds", "actual"),
    [
        ("none", 0, True, 0),
        ("none", 1, False, 0),
        ("put", 1, True, 1),
        ("put", 0, False, 1),
        ("deleted", 0, True, 0),
    ],
)
def test_compare_and_set_succeeds_only_at_the_expected_revision(
    before: str, if_revision: int, succeeds: bool, actual: int
) -> None:
    """Revision 0 matches a missing or deleted key. A failure reports the actual revision."""
    machine = Machine()
    if before != "none":
        machine.put()
    if before == "deleted":
        machine.delete()
    old = machine.rows.version(b"k")
    result = machine.put(value=b"new", if_revision=if_revision)
    if succeeds:
        assert isinstance(result, WriteResult)
        assert machine.value() == b"new"
    else:
        assert isinstance(result, CompareFailed)
        assert result.metadata["revision"] == str(actual)
        assert machine.rows.version(b"k") == old


def test_conditional_delete_fails_at_other_revision() -> None:
    machine = Machine()
    machine.put()
    assert isinstance(machine.delete(if_revision=7), CompareFailed)
    assert isinstance(machine.delete(if_revision=1), WriteResult)


def test_strong_write_timestamp_exceeds_replaced_version() -> None:
    """This holds even if the leader's clock lags (docs/protocols/eventual.md)."""
    machine = Machine()
    machine.sequence(eventual(1, hlc=NOW + SKEW))
    machine.put(hlc=NOW)
    version = machine.rows.version(b"k")
    assert version is not None
    assert version.hlc == NOW + SKEW + 1


def test_entry_applied_out_of_order_halts() -> None:
    with pytest.raises(InvariantViolated):
        Machine().apply(Entry(2, 1, 1, Command(hlc=1).SerializeToString()))


def test_entry_with_unknown_operation_halts() -> None:
    """Skipping a command from a later release would make the replicas diverge."""
    with pytest.raises(InvariantViolated):
        Machine().apply(Entry(1, 1, 1, Command(hlc=1).SerializeToString()))


# ---- eventual writes -------------------------------------------------------------------------------------


def test_eventual_write_sequenced_twice_takes_effect_once() -> None:
    """The origin's watermark identifies the duplicate."""
    machine = Machine()
    machine.sequence(eventual(1))
    assert machine.sequence(eventual(1, value=b"again")) == Sequenced({B: 1})
    version = machine.rows.version(b"k")
    assert version is not None
    assert (version.value, version.revision, version.node, version.strong_index) == (b"e", 1, "b", 0)
    assert machine.eventual.find(B, 1) == (1, b"k")


def test_gap_in_origin_sequence_halts() -> None:
    """The leader sequences an origin's writes without gaps. Accepting a gap would lose writes."""
    with pytest.raises(InvariantViolated):
        Machine().sequence(eventual(2))


def test_eventual_write_superseded_by_strong_write_is_recorded() -> None:
    """An eventual write never undoes a strong write that it has not seen, and is never dropped silently."""
    machine = Machine()
    machine.put()
    machine.sequence(eventual(1, base=0, hlc=NOW + 5))
    assert machine.value() == b"v"
    record = machine.superseded(B, 1)
    assert (record.revision, record.outcome, record.key) == (
        2,
        (kv_pb2.SUPERSEDED_REASON_STRONG_WRITE, 1),
        b"k",
    )
    assert (machine.eventual.superseded.total, machine.eventual.sequenced[B]) == (1, 1)


def test_eventual_writes_of_two_origins_converge_in_any_order() -> None:
    """The last writer wins, ordered by timestamp and then by origin."""
    writes = [eventual(1, node="a", value=b"a", base=0), eventual(1, node="b", value=b"b", base=0)]
    results = []
    for order in (writes, writes[::-1]):
        machine = Machine()
        for write in order:
            machine.sequence(write)
        results.append(machine.value())
    assert results == [b"b", b"b"]


def test_eventual_write_timestamp_is_clamped_to_leader_time_plus_skew() -> None:
    """Otherwise a node with a broken clock would win every future conflict."""
    machine = Machine()
    machine.sequence(eventual(1, hlc=NOW * 2))
    version = machine.rows.version(b"k")
    assert version is not None
    assert version.hlc == NOW + SKEW


def test_eventual_write_wins_over_version_it_has_seen() -> None:
    """This holds even if its timestamp is clamped by a leader whose clock lags the previous leader's."""
    machine = Machine()
    machine.put(hlc=NOW + 10 * SKEW)
    machine.sequence(eventual(1, value=b"seen", hlc=NOW + 10 * SKEW + 1, base=1), hlc=NOW)
    assert machine.value() == b"seen"
    version = machine.rows.version(b"k")
    assert version is not None
    assert version.hlc == NOW + 10 * SKEW + 1


def test_eventual_deletion_leaves_a_tombstone() -> None:
    """The tombstone supersedes an older write that is sequenced later."""
    machine = Machine()
    machine.put()
    machine.sequence(eventual(1, value=None, base=1, hlc=NOW + 9))
    machine.sequence(eventual(1, node="c", base=1, hlc=NOW + 8))
    assert (machine.value(), machine.rows.tombstones, machine.eventual.superseded.total) == (None, 1, 1)


# ---- garbage collection ----------------------------------------------------------------------------------


def test_forgotten_tombstone_still_keeps_its_key_deleted() -> None:
    """A write that had not seen the delete has no effect, unlike a write that had."""
    machine = Machine()
    machine.put()
    machine.delete()
    machine.collect(2)
    assert (machine.rows.version(b"k"), machine.rows.tombstones, machine.rows.gc_threshold) == (None, 0, 2)
    machine.sequence(eventual(1, base=1))
    assert (machine.value(), machine.superseded(B, 1).outcome) == (
        None,
        (kv_pb2.SUPERSEDED_REASON_HORIZON, 0),
    )
    machine.sequence(eventual(2, base=2))
    version = machine.rows.version(b"k")
    assert version is not None
    assert (version.value, version.strong_index) == (b"e", 2)


def test_gc_keeps_key_rewritten_after_delete() -> None:
    machine = Machine()
    machine.delete()
    machine.put(value=b"back")
    machine.collect(1)
    assert (machine.value(), machine.rows.tombstones) == (b"back", 0)


def test_gc_threshold_never_decreases() -> None:
    machine = Machine()
    machine.delete(b"a")
    machine.delete(b"b")
    machine.collect(1)
    assert (machine.rows.version(b"a"), machine.rows.tombstones) == (None, 1)
    machine.collect(0)
    assert (machine.rows.gc_threshold, machine.rows.tombstones) == (1, 1)


def test_oldest_tombstones_respects_count_and_index_limits() -> None:
    machine = Machine()
    for key in (b"a", b"b", b"c"):
        machine.delete(key)
    assert machine.rows.oldest_tombstones(2, 99) == 2
    assert machine.rows.oldest_tombstones(9, 1) == 1
    assert machine.rows.oldest_tombstones(9, 0) == 0


# ---- ring buffers, state hash and reloading --------------------------------------------------------------


def test_full_superseded_ring_evicts_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    """The in-memory ring and the stored rows keep the same records."""
    monkeypatch.setattr(rules, "SUPERSEDED_WRITES_PER_SHARD_MAX", 3)
    machine = Machine()
    machine.put()
    for sequence in range(1, 6):
        machine.sequence(eventual(sequence, base=0))
    assert [record.sequence for record in machine.eventual.superseded.latest()] == [5, 4, 3]
    other = machine.reloaded()
    assert other.eventual.superseded.latest() == machine.eventual.superseded.latest()
    assert other.eventual.superseded.total == 5


def test_full_recent_eventual_ring_evicts_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    """The status of an evicted write is reported as SETTLED."""
    monkeypatch.setattr(limits, "SEQUENCED_WRITES_PER_SHARD_MAX", 2)
    machine = Machine()
    for sequence in range(1, 5):
        machine.sequence(eventual(sequence))
    assert [sequence for _, sequence, *_ in machine.eventual.recent] == [3, 4]


COMMANDS = st.lists(
    st.one_of(
        st.tuples(
            st.just("put"),
            st.sampled_from([b"a", b"b"]),
            st.binary(max_size=3),
            st.none() | st.integers(0, 9),
        ),
        st.tuples(st.just("delete"), st.sampled_from([b"a", b"b"])),
        st.tuples(
            st.just("eventual"),
            st.sampled_from([b"a", b"b"]),
            st.none() | st.binary(max_size=3),
            st.integers(0, 30),
        ),
        st.tuples(st.just("collect"), st.integers(0, 30)),
    ),
    max_size=30,
)


def play(machine: Machine, commands: list[tuple[object, ...]], first: int = 0) -> None:
    """Apply the commands from position `first` on. Eventual writes are numbered in list order."""
    sequence = sum(1 for command in commands[:first] if command[0] == "eventual")
    for what, *rest in commands[first:]:
        if what == "put":
            machine.put(*rest)  # type: ignore[arg-type]
        elif what == "delete":
            machine.delete(*rest)  # type: ignore[arg-type]
        elif what == "collect":
            machine.collect(*rest)  # type: ignore[arg-type]
        else:
            sequence += 1
            key, value, base = rest
            machine.sequence(eventual(sequence, key, value, base=base))  # type: ignore[arg-type]


@given(COMMANDS, st.integers(0, 30))
def test_same_entries_give_same_rows_and_hash(commands: list[tuple[object, ...]], cut: int) -> None:
    """This is invariant 13. It must also hold across a reload, as after a restart or a snapshot."""
    straight = Machine()
    play(straight, commands)
    begun = Machine()
    play(begun, commands[:cut])
    resumed = begun.reloaded()
    play(resumed, commands, cut)
    straight.before_freeze()
    resumed.before_freeze()
    assert list(straight.table.scan(b"", None)) == list(resumed.table.scan(b"", None))
    assert straight.state_hash == resumed.state_hash
    assert straight.rows.keys == sum(
        version.value is not None for _, version in straight.rows.scan(b"", None)
    )


def test_different_entries_give_different_hashes() -> None:
    hashes = []
    for commands in (
        [("put", b"a", b"1")],
        [("put", b"a", b"2")],
        [("put", b"b", b"1")],
        [("delete", b"a")],
        [],
    ):
        machine = Machine()
        play(machine, commands)  # type: ignore[arg-type]
        hashes.append(machine.state_hash)
    assert len(dict.fromkeys(hashes)) == len(hashes)


def test_flushed_position_is_last_applied_entry() -> None:
    """Recovery compares the WAL with this position."""
    machine = Machine()
    assert StateMachine.position(None) == (0, 0)
    machine.put()
    machine.before_freeze()
    assert StateMachine.position(machine.table.get(META)) == (1, 1)


@pytest.mark.slow
@given(
    st.integers(0, 1023),
    st.from_regex(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,20}", fullmatch=True),
    st.integers(1),
    st.integers(1),
)
def test_operation_id_round_trips(shard: int, node: str, incarnation: int, sequence: int) -> None:
    """Node names may contain dots, which also separate the fields of the id."""
    assert parse_operation_id(operation_id(shard, Origin(node, incarnation), sequence)) == (
        shard,
        (node, incarnation),
        sequence,
    )


@pytest.mark.parametrize("text", ["", "1", "1.n", "1.n.2", "x.n.1.2", "1.n.x.2", "1.n.1.x"])
def test_malformed_operation_id_raises_value_error(text: str) -> None:
    with pytest.raises(ValueError):
        parse_operation_id(text)

"""Tests of `PendingWrites`: numbering, gaps, restarts, replication to peers, and sequencing by the leader."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import replication_pb2
from kvnode import limits
from kvnode.protocol.eventual.pending import PendingWrites
from kvnode.protocol.eventual.watermarks import Watermarks
from kvnode.protocol.eventual.write import Write, write_of
from kvnode.types import Origin
from tests.support.messages import to_generated

ME = Origin("a", 7)
OTHER = Origin("b", 3)


def new_pending(held_max: int = 100) -> PendingWrites:
    """Return the empty pending writes of node a in its incarnation 7."""
    return PendingWrites(0, ME, held_max, handoff_after=0.5)


def write(
    sequence: int, key: bytes = b"k", origin: Origin = OTHER, base: int = 0
) -> replication_pb2.EventualWrite:
    """Return a write, by default from another node."""
    return replication_pb2.EventualWrite(
        node=origin.node, incarnation=origin.incarnation, sequence=sequence, key=key, base=base
    )


def batch(*sequences: int, sequenced: int = 0, origin: Origin = OTHER) -> replication_pb2.EventualBatch:
    """Return a peer's batch in which each write has a distinct key."""
    writes = [write(sequence, b"k%d" % sequence, origin) for sequence in sequences]
    return replication_pb2.EventualBatch(
        node=origin.node, incarnation=origin.incarnation, sequenced=sequenced, writes=writes
    )


def sequenced_through(origin: Origin, sequence: int) -> Watermarks:
    """Return watermarks at which the origin's writes up to `sequence` are sequenced."""
    pending = Watermarks()
    pending[origin] = sequence
    return pending


def accepted(count: int, start: PendingWrites | None = None, now: float = 0.0) -> PendingWrites:
    """Return pending writes that contain `count` durable local writes."""
    pending = start or new_pending()
    for number in range(count):
        pending.accept(b"k%d" % number, b"v", 1, 0, now)
    pending.on_durable(ME, pending.held(ME))
    return pending


def test_accepted_writes_are_numbered_consecutively_from_one() -> None:
    pending = new_pending()
    first = pending.accept(b"k", b"v", 5, 9, 0.0)
    second = pending.accept(b"k", None, 6, 9, 0.0)
    assert (*first.origin, first.sequence, first.base, first.change is None) == ("a", 7, 1, 9, False)
    assert (second.sequence, second.hlc, second.change is None) == (2, 6, True)
    assert [w.sequence for w in pending.held_at_key(b"k")] == [1, 2]
    assert list(pending.pending_keys()) == [b"k"]


def test_pending_write_is_visible_only_once_it_is_durable() -> None:
    """A write that a crash could lose must not appear in reads or in session tokens."""
    pending = new_pending()
    pending.accept(b"k", b"v", 1, 0, 0.0)
    pending.accept(b"k", b"v", 2, 0, 0.0)
    assert (pending.at_key(b"k", 0.0), pending.at_key(b"other", 0.0), pending.positions()) == (
        [],
        [],
        {ME: 0},
    )
    pending.on_durable(ME, 1)
    assert ([w.sequence for w, _ in pending.at_key(b"k", 0.0)], pending.positions()) == ([1], {ME: 1})


def test_local_replica_counts_towards_acks_only_once_the_write_is_durable() -> None:
    pending = new_pending()
    pending.accept(b"k", b"v", 1, 0, 0.0)
    assert pending.replicas_holding(1) == 0
    pending.on_durable(ME, 1)
    pending.on_peer_holds("b", ME, 1)
    pending.on_peer_holds("c", ME, 0)
    pending.on_peer_holds("c", OTHER, 5)
    assert pending.replicas_holding(1) == 2


def test_duplicate_writes_in_a_batch_are_ignored() -> None:
    """A repeated or late batch changes nothing (invariant 9)."""
    pending = new_pending()
    assert [w.sequence for w in pending.on_batch(batch(1, 2), 0, 0.0)] == [1, 2]
    assert pending.on_batch(batch(1, 2), 0, 0.0) == []
    assert [w.sequence for w in pending.on_batch(batch(2, 3), 0, 0.0)] == [3]
    assert (pending.size, pending.held(OTHER)) == (3, 3)


def test_batch_is_accepted_only_up_to_a_gap() -> None:
    """Without gaps, one sequence number describes all the writes that a replica holds from an origin."""
    pending = new_pending()
    assert [w.sequence for w in pending.on_batch(batch(1, 2, 4), 0, 0.0)] == [1, 2]
    assert pending.on_batch(batch(9), 0, 0.0) == []
    assert pending.held(OTHER) == 2


def test_batch_over_the_limit_is_accepted_in_part() -> None:
    """A full replica accepts no more writes, and the sender retries the rest later."""
    pending = new_pending(held_max=2)
    assert [w.sequence for w in pending.on_batch(batch(1, 2, 3), 0, 0.0)] == [1, 2]
    assert pending.is_full
    pending.on_sequenced(OTHER, 1)
    assert [w.sequence for w in pending.on_batch(batch(1, 2, 3), 1, 0.0)] == [3]


def test_writes_after_a_peers_watermark_are_acknowledged_only_once_the_gap_is_applied() -> None:
    """The peer reports that writes 1 to 10 are sequenced, so the replica stores 11 and 12 before it has
    applied those.
    """
    pending = new_pending()
    assert [w.sequence for w in pending.on_batch(batch(11, 12, sequenced=10), 0, 0.0)] == [11, 12]
    assert pending.held(OTHER) == 0
    pending.on_sequenced(OTHER, 9)
    assert pending.held(OTHER) == 9
    pending.on_sequenced(OTHER, 10)
    assert pending.held(OTHER) == 12


def test_two_gaps_are_closed_independently() -> None:
    """Applying the first gap does not acknowledge the writes after the second."""
    pending = new_pending()
    pending.on_batch(batch(11, 12, sequenced=10), 0, 0.0)
    pending.on_batch(batch(21, sequenced=20), 0, 0.0)
    pending.on_sequenced(OTHER, 10)
    assert pending.held(OTHER) == 12
    pending.on_sequenced(OTHER, 20)
    assert pending.held(OTHER) == 21


def test_writes_after_the_local_watermark_are_acknowledged_immediately() -> None:
    """After a restart the queue is empty, but the state machine knows which writes it has applied."""
    pending = new_pending()
    pending.on_batch(batch(11, sequenced=10), 10, 0.0)
    assert pending.held(OTHER) == 11


def test_writes_are_dropped_only_when_applied_locally() -> None:
    """A peer's report that writes are sequenced drops nothing (docs/protocols/eventual.md)."""
    pending = new_pending()
    pending.on_batch(batch(1, 2, 3), 0, 0.0)
    pending.on_batch(batch(4, sequenced=3), 0, 0.0)
    assert pending.size == 4
    pending.on_sequenced(OTHER, 2)
    assert [w.sequence for w in pending.writes()] == [3, 4]
    assert pending.at_key(b"k1", 0.0) == []
    pending.on_sequenced(OTHER, 9)
    assert (pending.size, pending.held(OTHER), list(pending.pending_keys())) == (0, 9, [])


@pytest.mark.parametrize("sequenced", [0, 3])
def test_restore_skips_sequenced_writes_and_continues_the_numbering(sequenced: int) -> None:
    pending = new_pending()
    for sequence in range(1, 6):
        pending.restore(write_of(to_generated(write(sequence))), sequenced, 0.0)
    assert [w.sequence for w in pending.writes()] == list(range(sequenced + 1, 6))
    assert pending.held(OTHER) == 5
    assert [w.sequence for w in pending.on_batch(batch(5, 6), sequenced, 0.0)] == [6]


def test_floor_is_the_oldest_pending_base_of_any_origin() -> None:
    """Tombstones above the floor may still be needed. A peer's write counts, as it may outlive its origin."""
    pending = new_pending()
    assert pending.floor(40) == 40
    pending.accept(b"k", b"v", 1, 30, 0.0)
    pending.restore(write_of(to_generated(write(1, origin=Origin("a", 6), base=20))), 0, 0.0)
    assert pending.floor(40) == 20
    pending.on_sequenced(Origin("a", 6), 1)
    assert pending.floor(40) == 30
    pending.on_batch(batch(1), 0, 0.0)
    assert pending.floor(40) == 0


# ---- replication to peers ----------------------------------------------------------------------------------


def sequences(batches: list[replication_pb2.EventualBatch]) -> list[tuple[str, int, list[int]]]:
    """Return each batch's origin node, watermark and sequence numbers."""
    return [(b.node, b.sequenced, [w.sequence for w in b.writes]) for b in batches]


def test_local_writes_are_sent_once_durable_and_until_acknowledged() -> None:
    pending = new_pending()
    pending.accept(b"k", b"v", 1, 0, 0.0)
    pending.accept(b"k", b"v", 1, 0, 0.0)
    pending.on_durable(ME, 1)
    assert sequences(pending.batches_for("b", "", 10, 10_000, 0.0)) == [("a", 0, [1])]
    pending.on_durable(ME, 2)
    pending.on_peer_holds("b", ME, 1)
    assert sequences(pending.batches_for("b", "", 10, 10_000, 0.0)) == [("a", 0, [2])]
    pending.on_peer_holds("b", ME, 2)
    assert pending.batches_for("b", "", 10, 10_000, 0.0) == []
    assert sequences(pending.batches_for("c", "", 1, 10_000, 0.0)) == [("a", 0, [1])]


def test_batch_to_a_peer_is_bounded_by_its_size() -> None:
    """The last write may exceed the limit, so that a large write is never stuck."""
    pending = accepted(3)
    assert sequences(pending.batches_for("b", "", 10, 1, 0.0)) == [("a", 0, [1])]
    assert sequences(pending.batches_for("b", "", 10, 100, 0.0)) == [("a", 0, [1, 2])]


def test_writes_are_resent_if_a_peer_reports_holding_fewer_than_before() -> None:
    pending = accepted(3)
    pending.on_peer_holds("b", ME, 3)
    pending.on_peer_holds("b", ME, 1)
    assert sequences(pending.batches_for("b", "", 10, 10_000, 0.0)) == [("a", 0, [2, 3])]


def test_other_origins_writes_are_handed_off_after_a_delay_starting_with_a_probe() -> None:
    """The origin normally replicates its own writes, and they are never sent back to it."""
    pending = new_pending()
    pending.on_batch(batch(1, 2), 0, 10.0)
    pending.on_durable(OTHER, 2)
    assert pending.batches_for("c", "", 10, 10_000, 10.4) == []
    assert pending.handoff_deadline(10.0) == 10.5
    assert sequences(pending.batches_for("c", "", 10, 10_000, 10.5)) == [("b", 0, [])]
    assert pending.batches_for("b", "", 10, 10_000, 10.5) == []
    pending.on_peer_holds("c", OTHER, 1)
    assert sequences(pending.batches_for("c", "", 10, 10_000, 10.5)) == [("b", 0, [2])]
    pending.on_sequenced(OTHER, 2)
    assert pending.batches_for("c", "", 10, 10_000, 10.5) == []
    assert pending.handoff_deadline(10.6) is None


def test_waiting_for_acks_probes_peers_even_if_the_writes_are_sequenced() -> None:
    """There is nothing left to send, but the client still needs the peers' acknowledgements."""
    pending = accepted(2)
    pending.on_sequenced(ME, 2)
    assert pending.batches_for("b", "", 10, 10_000, 0.0) == []
    pending.ack_wanted = 2
    assert sequences(pending.batches_for("b", "", 10, 10_000, 0.0)) == [("a", 2, [])]
    pending.on_peer_holds("b", ME, 2)
    assert pending.batches_for("b", "", 10, 10_000, 0.0) == []


def test_positions_are_the_last_pending_write_of_each_origin() -> None:
    pending = accepted(2)
    pending.on_batch(batch(1), 0, 0.0)
    pending.on_durable(OTHER, 1)
    assert pending.positions() == {ME: 2, OTHER: 1}
    pending.on_sequenced(ME, 2)
    assert pending.positions() == {OTHER: 1}


# ---- the leader --------------------------------------------------------------------------------------------


def test_next_to_sequence_takes_each_key_at_most_once_per_entry() -> None:
    """A revision must identify one version of a key, and each origin's writes must stay in order."""
    pending = new_pending()
    for key in (b"x", b"y", b"x", b"z"):
        pending.accept(key, b"v", 1, 0, 0.0)
    pending.on_batch(batch(1), 0, 0.0)
    first = pending.next_to_sequence(Watermarks(), 10, 1000)
    assert [(w.origin.node, w.sequence) for w in first] == [("a", 1), ("a", 2), ("b", 1)]
    assert [(w.origin.node, w.sequence) for w in pending.next_to_sequence(Watermarks(), 10, 1000)] == [
        ("a", 3),
        ("a", 4),
    ]
    assert pending.next_to_sequence(Watermarks(), 10, 1000) == []


def test_next_to_sequence_is_bounded_by_count_and_size() -> None:
    """At least one write is returned, however large it is."""
    pending = accepted(5)
    assert len(pending.next_to_sequence(Watermarks(), 2, 10_000)) == 2
    assert len(pending.next_to_sequence(Watermarks(), 9, 1)) == 1


def test_next_to_sequence_rotates_the_first_origin() -> None:
    """An origin that always fills the entry must not starve the others."""
    pending = accepted(6)
    pending.on_batch(batch(1), 0, 0.0)
    assert [w.origin.node for _ in range(3) for w in pending.next_to_sequence(Watermarks(), 2, 10_000)] == [
        "a",
        "a",
        "b",
        "a",
        "a",
        "a",
    ]


def test_next_to_sequence_waits_at_a_gap() -> None:
    """The writes in the gap are sequenced, but this replica has not applied them yet."""
    pending = new_pending()
    pending.on_batch(batch(11, sequenced=10), 0, 0.0)
    assert pending.next_to_sequence(Watermarks(), 10, 1000) == []
    assert [w.sequence for w in pending.next_to_sequence(sequenced_through(OTHER, 10), 10, 1000)] == [11]


def test_new_leader_resumes_sequencing_from_the_watermark() -> None:
    """Writes that were proposed in an earlier term and then lost are proposed again."""
    pending = accepted(4)
    pending.next_to_sequence(Watermarks(), 10, 1000)
    pending.on_sequenced(ME, 2)
    pending.on_become_leader()
    assert [w.sequence for w in pending.next_to_sequence(sequenced_through(ME, 2), 10, 1000)] == [3, 4]


@given(st.integers(0, 2**32))
def test_every_write_is_sequenced_once_and_in_order_under_random_events(seed: int) -> None:
    """The test interleaves local writes, peer batches, applies and leadership changes at random."""
    rng = random.Random(seed)
    pending = new_pending(held_max=30)
    log: list[list[Write]] = []
    applied = 0
    sent = 0
    watermark = Watermarks()
    for _ in range(120):
        what = rng.randrange(5)
        if what == 0 and not pending.is_full:
            pending.accept(rng.choice((b"x", b"y")), b"v", 1, 0, 0.0)
        elif what == 1:
            first = max(1, sent - rng.randrange(3))
            new = pending.on_batch(batch(*range(first, first + rng.randrange(4))), watermark[OTHER], 0.0)
            sent = max([sent, *(w.sequence for w in new)])
        elif what == 2:
            chosen = pending.next_to_sequence(watermark, 3, 1000)
            assert len(dict.fromkeys(w.key for w in chosen)) == len(chosen)
            if chosen:
                log.append(chosen)
        elif what == 3 and applied < len(log):
            for chosen_write in log[applied]:
                origin = chosen_write.origin
                assert chosen_write.sequence == watermark[origin] + 1
                watermark[origin] = chosen_write.sequence
                pending.on_sequenced(origin, chosen_write.sequence)
            applied += 1
        elif what == 4 and rng.random() < 0.3:
            # A new term starts, and the unapplied entries are lost.
            del log[applied:]
            pending.on_become_leader()


def test_visible_sequence_covers_only_durable_contiguous_writes() -> None:
    """A session must not depend on a write that a crash could lose or that follows a gap."""
    pending = new_pending()
    assert pending.visible_sequence(OTHER) == 0
    pending.on_batch(batch(1, 2), 0, 0.0)
    assert pending.visible_sequence(OTHER) == 0
    pending.on_durable(OTHER, 2)
    assert pending.visible_sequence(OTHER) == 2
    pending.on_batch(batch(11, sequenced=10), 0, 0.0)
    pending.on_durable(OTHER, 11)
    assert pending.visible_sequence(OTHER) == 2


def test_writes_are_sent_immediately_while_an_ack_is_awaited() -> None:
    """The awaited write may already be sequenced, and under steady load the queue may never be empty."""
    pending = new_pending()
    for sequence in range(1, 4):
        pending.accept(b"k%d" % sequence, b"", 1, 0, 0.0)
    pending.on_durable(ME, 3)
    assert pending.batches_for("b", "a", 10, 10_000, 0.0) == []
    pending.ack_wanted = 1
    pending.on_sequenced(ME, 1)
    assert sequences(pending.batches_for("b", "a", 10, 10_000, 0.0)) == [("a", 1, [2, 3])]
    pending.on_peer_holds("b", ME, 3)
    pending.accept(b"k4", b"", 1, 0, 0.0)
    pending.on_durable(ME, 4)
    assert pending.batches_for("b", "a", 10, 10_000, 0.0) == []


@pytest.mark.parametrize("applied", [0, 2, 4])
def test_taking_over_writes_equals_restoring_them_into_an_empty_replica(applied: int) -> None:
    """The empty replica has not applied what the former one had, so it must not report that as held."""
    former, restored, successor = new_pending(), new_pending(), new_pending()
    former.on_batch(batch(1, 2, 3, 4), 0, 0.0)
    former.on_sequenced(OTHER, applied)
    former.on_peer_holds("c", OTHER, 4)
    former.next_to_sequence(sequenced_through(OTHER, applied), 10, 1000)
    for held in former.writes():
        restored.restore(held, 0, 0.0)
    successor.take_over(former)

    def observe(pending: PendingWrites) -> tuple[object, ...]:
        return (
            pending.size,
            pending.size_bytes,
            pending.held(OTHER),
            pending.visible_sequence(OTHER),
            pending.at_key(b"k4", 0.0),
            pending.size_bytes_after({}),
            pending.has_unproposed,
            pending.batches_for("c", "", 10, 1000, 1.0),
            pending.on_batch(batch(1, 4, 5), 0, 1.0),
        )

    assert observe(successor) == observe(restored)


@pytest.mark.interpreted
def test_dropping_a_write_does_not_search_the_other_writes_of_its_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a partition, a counter may have thousands of increments from each origin."""
    pending = new_pending()
    for origin in (ME, OTHER):
        pending.restore(Write(origin, 1, 1, 0, b"k", 1), 0, 0.0)
    monkeypatch.setattr(Write, "__eq__", lambda *_: pytest.fail("two writes were compared"))
    pending.on_sequenced(OTHER, 1)
    assert [held.origin for held, _ in pending.at_key(b"k", 0.0)] == [ME]


def test_write_before_a_gap_is_not_coalesced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PENDING_OVERWRITTEN_MAX", 0)
    pending = new_pending()
    for sequence in (1, 2, 5, 6):
        pending.restore(Write(OTHER, sequence, 1, 0, b"k", b"v"), 0, 0.0)
    pending.coalesce(1.0)
    assert [(each.sequence, each.skipped) for each in pending.writes()] == [(2, 1), (6, 1)]

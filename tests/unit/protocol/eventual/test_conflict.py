"""Tests conflict resolution, in every order in which the writes can reach the log (invariant 11)."""

from __future__ import annotations

import random
from itertools import permutations, product

import pytest

from kvnode import rules
from kvnode.codec.messages import WriteOrder
from kvnode.protocol.eventual.conflict import HORIZON, LATER_WRITE, STRONG_WRITE, Register, Superseded
from kvnode.protocol.eventual.content import Content
from kvnode.protocol.eventual.pending import PendingWrites
from kvnode.protocol.eventual.seen import Seen, Vector, covers, including
from kvnode.protocol.eventual.watermarks import Watermarks
from kvnode.protocol.eventual.write import Write
from kvnode.types import Change, Origin

TERM = 3
STRONG = 10


def write(node: str, hlc: int = 1, *seen: Write, base: int = STRONG, change: Change = b"7") -> Write:
    after: Vector = []
    for earlier in seen:
        after = including(after, earlier.origin, earlier.sequence)
    return Write(Origin(node, 1), 1, hlc, base, b"k", change, seen=Seen(0, after))


def after_strong_write() -> Register:
    return Register(500, Origin("", 0), STRONG, STRONG, WriteOrder())


def outcomes(register: Register, *writes: Write, forgotten: int = 0) -> list[Superseded | None]:
    register.forgotten = forgotten
    arrived = Watermarks()
    found = []
    for at, each in enumerate(writes):
        arrived[each.origin] = each.sequence
        found.append(register.add(each, 20 + at, TERM, each.hlc, 0, arrived))
    return found


def winner(*writes: Write) -> str:
    """Return the origin of the last put that takes effect."""
    pairs = zip(writes, outcomes(after_strong_write(), *writes), strict=True)
    return ["", *[each.origin.node for each, lost in pairs if lost is None and not each.adds]][-1]


@pytest.mark.parametrize(
    ("seen", "wins"),
    [
        (Seen(STRONG - 1, []), False),
        (Seen(STRONG, []), True),
        (Seen(0, [], STRONG, TERM), True),
        (Seen(0, [], STRONG, TERM - 1), False),
    ],
)
@pytest.mark.parametrize("hlc", [1, 1_000])
def test_write_replaces_a_strong_write_only_if_it_has_seen_it(seen: Seen, wins: bool, hlc: int) -> None:
    eventual = Write(Origin("a", 1), 1, hlc, 0, b"k", b"v", seen=seen)
    assert outcomes(after_strong_write(), eventual) == [None if wins else (STRONG_WRITE, STRONG)]


@pytest.mark.parametrize("first_change", [b"v", None, 1])
def test_last_write_of_a_client_wins_with_any_timestamps_in_any_order(first_change: Change) -> None:
    for stamps in permutations([600, 700, 800]):
        first = write("a", stamps[0], change=first_change)
        second = write("b", stamps[1], first)
        third = write("c", stamps[2], first, second)
        assert {winner(*order) for order in permutations([first, second, third])} == {"c"}


def test_earlier_write_never_outlasts_a_later_one_whose_origin_knew_less() -> None:
    first = write("a")
    second = write("b", 2, first, base=STRONG - 1)
    assert (winner(first, second), winner(second, first)) == ("b", "")


def test_timestamp_and_then_origin_decide_between_concurrent_writes() -> None:
    writes = [write("a", 700), write("b", 700), write("c", 600)]
    assert {winner(*order) for order in permutations(writes)} == {"b"}


def test_write_that_has_seen_the_entry_of_the_current_version_wins_with_a_lower_timestamp() -> None:
    assert winner(write("a", 900), write("b", 1, base=20)) == "b"


def test_own_increment_does_not_carry_a_put_past_a_strong_write() -> None:
    assert winner(write("a", base=0, change=1), write("a", base=0)) == ""


def test_only_a_write_that_is_older_than_the_forgotten_deletions_is_quarantined() -> None:
    register = Register(0, Origin("", 0), 0, 7, WriteOrder())
    old = write("a", 900, base=6)
    assert outcomes(register, old, write("b", base=7), old, forgotten=7) == [(HORIZON, 0), None, (HORIZON, 0)]


def test_forged_vector_does_not_supersede_writes_that_have_seen_its_entry() -> None:
    forged = write("a", 600, Write(Origin("b", 99), 1, 0, 0, b"k", b""))
    found = outcomes(after_strong_write(), forged, write("b", 700), write("b", 700, base=20))
    assert found == [None, (LATER_WRITE, STRONG), None]


def test_vector_has_one_write_of_each_of_a_bounded_number_of_nodes() -> None:
    vector: Vector = []
    for number in range(40):
        vector = including(including(vector, Origin(f"n{number}", 1), 9), Origin(f"n{number}", 2), 3)
    assert len(vector) == rules.SEEN_NODES_MAX
    assert covers(vector, Origin("n39", 1), 50)
    assert not covers(vector, Origin("n39", 2), 4)


@pytest.mark.parametrize("nodes", ["aabb", "abab", "abba", "abca", "abcb", "abcd", "abcab"])
def test_writes_of_a_client_take_effect_in_program_order_in_any_order_of_arrival(nodes: str) -> None:
    # Each step is a put, delete or increment, with `keep_ttl` and a TTL.
    steps = [("d", False, 0), *product("pi", (False, True), (0, 500))]
    for kinds in random.Random(nodes).sample(list(product(steps, repeat=len(nodes))), 200):
        program: list[Write] = []
        expected: int | None = None
        has_ttl = False
        for at, (node, (kind, keeps, ttl_ms)) in enumerate(zip(nodes, kinds, strict=True)):
            number = 10**at
            changes: dict[str, Change] = {"p": b"%d" % number, "d": None, "i": number}
            seen = write(node, 0, *[each for each in program if each.origin.node != node]).seen
            program.append(
                Write(Origin(node, 1), at + 1, 900 - at, STRONG, b"k", changes[kind], "", ttl_ms, keeps, seen)
            )
            expected = {"p": number, "d": None, "i": (expected or 0) + number}[kind]
            has_ttl = bool(ttl_ms) or (keeps and has_ttl)
        for arrival in set(permutations(nodes)):
            queues = {node: iter([each for each in program if each.origin.node == node]) for node in nodes}
            register = after_strong_write()
            last = outcomes(register, *[next(queues[node]) for node in arrival])[-1]
            value = register.content.value
            assert (value and int(value), register.content.is_temporary) == (expected, has_ttl), (
                kinds,
                arrival,
            )
            assert last is not None or not register.order.gaps


@pytest.mark.parametrize("change", [1, b"5"])
def test_later_writes_do_not_make_a_forged_vector_effective_again(change: Change) -> None:
    forged = write("a", 600, Write(Origin("b", 99), 1, 0, 0, b"k", b""))
    honest = write("b", 700, write("c"), base=20, change=change)
    assert (
        outcomes(after_strong_write(), forged, honest, write("b", 800, base=20, change=change)) == [None] * 3
    )


def test_late_increment_does_not_carry_a_sum_past_the_end_of_its_window() -> None:
    register = after_strong_write()
    register.content = Content(b"90", expires=1_000)
    register.now_ms = 1_010
    late = write("a", change=1)
    early = write("b", 2, late, change=1)
    late.ttl_ms = early.ttl_ms = 1_000
    outcomes(register, early, late)
    assert (register.content.value, register.content.expires) == (b"92", 1_000)


def test_write_sees_the_entries_that_arrive_during_its_sync_but_no_later_ones() -> None:
    pending = PendingWrites(0, Origin("a", 1), 10, 0.5)
    acknowledged = pending.accept(b"k", b"v", 1, 0, 0.0)
    pending.on_durable(pending.me, 1)
    syncing = pending.accept(b"k", b"v", 2, 0, 0.0)
    pending.on_received(2, STRONG, TERM)
    assert outcomes(after_strong_write(), acknowledged, syncing) == [(STRONG_WRITE, STRONG), None]


def test_writes_of_an_earlier_incarnation_are_sent_and_sequenced_first() -> None:
    pending = PendingWrites(0, Origin("a", 2), 10, 0.5)
    pending.accept(b"new", b"v", 2, 0, 0.0)
    pending.on_durable(pending.me, 1)
    pending.restore(write("a"), 0, 0.0)
    for incarnation in (1, 2):
        origin = Origin("a", incarnation)
        assert [batch.incarnation for batch in pending.batches_for("b", "b", 9, 999, 0.0)] == [incarnation]
        assert [each.origin for each in pending.next_to_sequence(Watermarks(), 9, 999)] == [origin]
        pending.on_peer_holds("b", origin, 1)

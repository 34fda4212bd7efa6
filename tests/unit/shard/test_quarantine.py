"""Tests of the eventual writes that have outlived a shard's memory of deletions."""

from __future__ import annotations

from kvnode import rules
from tests.support.state_machine import Command, Machine, eventual


def quarantined(count: int) -> Machine:
    """Return a restarted machine with `count` writes that had not seen a forgotten deletion."""
    machine = Machine()
    machine.delete(b"gone")
    machine.collect(1)
    machine.sequence(*(eventual(n, b"k%d" % n, b"v%d" % n, base=0) for n in range(1, count + 1)))
    return machine.reloaded()


def numbers(machine: Machine, after: int = 0) -> list[int]:
    return [number for number, _ in machine.eventual.quarantine.writes_after(after)]


def test_quarantined_write_has_no_effect_and_keeps_its_value() -> None:
    machine = quarantined(1)
    ((_, write),) = machine.eventual.quarantine.writes_after(0)
    assert (machine.value(b"k1"), write.key, write.value, write.place) == (None, b"k1", b"v1", 3)


def test_write_that_loses_to_a_known_write_is_not_quarantined() -> None:
    machine = quarantined(1)
    machine.put()
    machine.sequence(eventual(2, base=0))
    assert (machine.eventual.superseded.total, numbers(machine)) == (2, [1])


def test_listing_continues_after_any_number() -> None:
    machine = quarantined(3)
    assert [numbers(machine, after) for after in (0, 2, 3, 2**64 - 1)] == [[1, 2, 3], [3], [], []]


def test_discarding_spares_later_writes_and_reuses_no_number() -> None:
    machine = quarantined(3)
    machine.do(Command(collect={"discard_quarantined": 2}))
    assert numbers(machine) == [3]
    machine.do(Command(collect={"discard_quarantined": 99}))
    machine = machine.reloaded()
    machine.sequence(eventual(4, base=0))
    assert (numbers(machine), machine.eventual.quarantine.count) == ([4], 1)


def test_entry_discards_only_one_step_of_work() -> None:
    count = rules.STEP_WORK_MAX // rules.WRITE_COST + 1
    machine = quarantined(count)
    machine.do(Command(collect={"discard_quarantined": count}))
    assert numbers(machine) == [count]

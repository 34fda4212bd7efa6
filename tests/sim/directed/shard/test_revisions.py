"""Tests that a revision identifies one value of a key, even for batched eventual writes (invariant 30)."""

from __future__ import annotations

import asyncio

import pytest

from kvclient import AsyncClient, errors
from kvnode.shard.version import decode_version
from kvnode.types import Origin
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.state_machine import NOW, Machine, eventual, get, part, put, txn


@on_simulated_cluster()
async def test_each_eventual_increment_has_a_revision_of_its_own(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A compare-and-set with the revision of an earlier sum therefore fails."""
    async with kv.watch("clicks") as watch:
        await asyncio.gather(*(kv.increment("clicks", consistency="eventual") for _ in range(50)))
        items = [(await watch.next(5)).kv for _ in range(50)]
    assert ([int(item.text) for item in items], len({item.revision for item in items})) == (
        list(range(1, 51)),
        50,
    )
    with pytest.raises(errors.CompareFailed):
        await kv.compare_and_set("clicks", "0", items[-2].revision)


@pytest.mark.parametrize("transaction_writes", [False, True])
def test_writes_released_by_one_transaction_get_increasing_revisions(transaction_writes: bool) -> None:
    """One write is a deletion, and the last is superseded. Events, write results and the stored key agree."""
    machine = Machine()
    machine.put(b"k")
    machine.prepare(txn(1), part(put(b"k") if transaction_writes else get(b"k"), get(b"other")))
    for sequence, value in enumerate([b"a", None, b"b", b"c"], 1):
        machine.sequence(eventual(2 * sequence - 1, b"k", value), eventual(2 * sequence, b"other"))
    machine.sequence(eventual(1, b"k", b"superseded", hlc=NOW - 1, base=0, node="a"))
    machine.decide(txn(1))
    events = [machine.events.event(at) for at in range(len(machine.events.keys))]
    assert events[-1].superseded is not None
    for key, first_sequence in ((b"k", 1), (b"other", 2)):
        writes = [event for event in events if event.key == key and event.superseded is None]
        revisions = [decode_version(event.row).revision for event in writes]
        assert revisions == sorted(set(revisions))
        assert revisions[-1] == machine.rows.version(key).revision
        assert writes[-1].old.revision == revisions[-2]
        assert [
            machine.eventual.find(Origin("b", 1), sequence)[0] for sequence in range(first_sequence, 9, 2)
        ] == revisions[-4:]

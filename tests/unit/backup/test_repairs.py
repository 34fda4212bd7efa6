"""A row that fails its checksum, in whole nodes on virtual time: who finds it, and how it comes back."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1.kv_pb2 import IncrementRequest
from kvclient import AsyncClient, Increment, errors
from kvnode.errors import DamagedRow
from kvnode.runtime.repairs import FIRST_SCRUB_AFTER
from tests.sim.stand import Stand, on_a_stand


async def damage(stand: Stand, kv: AsyncClient, *names: str) -> None:
    """Keys a and b hold 1 in all stores; then b is damaged in some."""
    await kv.put_many({"a": "1", "b": "1"})
    await asyncio.sleep(0.5)
    for name in stand.nodes:
        await stand.node(name).flusher.flush()
    for name in names:
        stand.nodes[name].store.damage(0, b"db")


async def await_repair(stand: Stand, value: bytes, *names: str) -> None:
    """Until these are repaired; all replicas are the same then, and both keys have the value."""
    await stand.until(lambda: all(stand.node(name).repairs.repaired for name in names), within=FIRST_SCRUB_AFTER + 20)
    await asyncio.sleep(1)
    machines = [stand.node(name).replicas[0].machine for name in stand.nodes]
    assert len({machine.state_hash for machine in machines}) == 1
    assert [version.value for machine in machines for _, version in machine.scan(b"", None)] == [value] * 6


@pytest.mark.parametrize("names", [("n1",), ("n2",), ("n1", "n2")])
@on_a_stand()
async def test_damage_that_nobody_reads_is_found_by_the_scrub(stand: Stand, kv: AsyncClient, names: tuple[str]) -> None:
    """Of the leader, a follower, or both."""
    await damage(stand, kv, *names)
    await await_repair(stand, b"1", *names)


@on_a_stand()
async def test_read_of_a_damaged_row_is_answered_by_another_replica(stand: Stand, kv: AsyncClient) -> None:
    """And the repair begins at once."""
    await damage(stand, kv, "n1")
    assert (await kv.get("b")).value == b"1"
    await stand.until(lambda: stand.node("n1").repairs.repaired, within=2)


@pytest.mark.parametrize("name", ["n1", "n2"])
@on_a_stand()
async def test_write_that_meets_a_damaged_row_takes_effect_once_everywhere(stand: Stand, kv: AsyncClient, name: str) -> None:
    """While more writes follow."""
    await damage(stand, kv, name)
    for _ in range(20):
        await kv.txn().then(Increment("a"), Increment("b")).run()
        await asyncio.sleep(0.02)
    await await_repair(stand, b"21", name)


@on_a_stand()
async def test_half_applied_entry_is_neither_read_nor_flushed(stand: Stand, kv: AsyncClient) -> None:
    """One entry adds to both keys. Were its first half flushed, a restart would add twice."""
    await damage(stand, kv, "n2")
    node = stand.node("n2")
    await node.repairs.stop()
    stub = stand.stub("n1")
    for key in (b"a", b"b"):
        await stub.Increment(IncrementRequest(key=key, consistency="CONSISTENCY_EVENTUAL"))
    await stand.until(lambda: node.replicas[0].machine.torn_by)
    before = node.store.get(0, b"da")
    assert node.tables[0].get(b"da") != before
    with pytest.raises(DamagedRow):
        node.replicas[0].machine.version(b"a")
    await node.flusher.flush()
    assert node.store.get(0, b"da") == before


@on_a_stand(nodes=1)
async def test_only_copy_with_a_damaged_row_serves_all_other_keys(stand: Stand, kv: AsyncClient) -> None:
    """A write of that key is refused before it gets into the log."""
    await damage(stand, kv, "n1")
    for ask in (lambda: kv.put("b", "2"), lambda: kv.get("b"), lambda: kv.increment("b")):
        with pytest.raises(errors.Corrupt):
            await ask()
    assert (await kv.increment("a")).value == 2
    assert stand.node("n1").repairs.damaged == [0]


@on_a_stand()
async def test_damaged_row_of_expiry_is_not_passed_over_at_the_second_look(stand: Stand, kv: AsyncClient) -> None:
    """The replica would keep a key that the others delete."""
    await kv.put("k", "v", ttl=100)
    node = stand.node("n1")
    await node.flusher.flush()
    node.store.damage(0, next(node.store.scan(0, b"x", b"y"))[0])
    for _ in range(2):
        with pytest.raises(DamagedRow):
            node.replicas[0].machine.expiry.has_due(200_000)

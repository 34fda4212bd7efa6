"""Tests that a sequential put never overwrites a key or reuses a number (invariant 29)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import kv_pb2, replication_pb2
from kvclient import AsyncClient, Put, Range
from kvnode import rules
from kvnode.errors import InvalidRequest
from kvnode.shard.row_layout import Position
from kvnode.shard.sequences import sequential_key
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.snapshot_rows import checked
from tests.support.state_machine import Command, Machine, Operation, part, request, txn

PREFIX = b"{mail}/job/"
SEQUENTIAL_PUT = Operation(put=kv_pb2.PutRequest(key=PREFIX, value=b"new", sequential=True))


def put_sequentially(machine: Machine, **more: Any) -> bytes:
    """Apply a sequential put, and return the key that it created."""
    result: Any = machine.do(
        Command(put=replication_pb2.PutCommand(key=PREFIX, value=b"new", sequential=True)), **more
    )
    return sequential_key(PREFIX, result.revision + result.sequence_offset)


@pytest.mark.parametrize("how", ["put", "transaction", "two phases"])
@on_simulated_cluster(nodes=1, shards=2)
async def test_new_keys_are_newer_than_imported_ones_and_replace_none(
    cluster: SimulatedCluster, kv: AsyncClient, how: str
) -> None:
    """The imported numbers are just ahead of the shard's revision. Each response has the created key."""
    imported = [sequential_key(PREFIX, number) for number in range(20, 30)]
    await kv.put_many(dict.fromkeys(imported, "old"))
    others = [Put(f"other/{number}", "") for number in range(4)] if how == "two phases" else []
    written = []
    for _ in range(25):
        if how == "put":
            written.append((await kv.put(PREFIX, "new", sequential=True)).key)
        else:
            written.append(
                (await kv.txn().then(Put(PREFIX, "new", sequential=True), *others).commit()).results[0].key
            )
    found = [(item.key, item.text) async for item in kv.range(prefix=PREFIX, reverse=True)]
    assert found == [(key, "old") for key in imported] + [(key, "new") for key in written]


def test_numbers_stay_above_deleted_imported_ones() -> None:
    """The sequence offset survives flushes and snapshots, and a retry returns the original key."""
    machine = Machine()
    machine.put(sequential_key(PREFIX, 500))
    first = put_sequentially(machine, request=request(b"c", 1))
    machine.delete(sequential_key(PREFIX, 500))
    machine.delete(first)
    machine.collect(machine.applied)
    assert list(checked(machine.stored_rows(), Position(machine.applied, 1)))
    machine = machine.reloaded()
    assert put_sequentially(machine) < first == sequential_key(PREFIX, 501)
    machine.put(sequential_key(PREFIX, 900))
    put_sequentially(machine)
    assert put_sequentially(machine, request=request(b"c", 1)) == first


def test_repeated_prepare_returns_the_same_key_after_the_offset_increased() -> None:
    """The coordinator may receive either of the two votes."""
    machine = Machine()
    vote: Any = machine.prepare(txn(1), part(SEQUENTIAL_PUT))
    machine.put(sequential_key(PREFIX, 500))
    put_sequentially(machine)
    assert machine.prepare(txn(1), part(SEQUENTIAL_PUT)) == vote
    machine.decide(txn(1))
    assert machine.value(vote.then[0].put.key) == b"new"


def test_other_keys_under_the_prefix_do_not_affect_the_numbers() -> None:
    """Some of the other keys end in 16 hexadecimal digits, like sequential keys."""
    machine = Machine()
    for suffix in (b"0" * 16, b"c0ffee0123456789", b"ffab", b"ff" + b"0" * 15):
        machine.put(PREFIX + suffix)
    assert put_sequentially(machine) == sequential_key(PREFIX, machine.applied)


def test_existing_key_is_skipped_when_the_scan_limit_is_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    """Too many other keys share the prefix to find the newest number, but no key is overwritten."""
    monkeypatch.setattr(rules, "SEQUENCE_SCAN_WORK_MAX", 1)
    machine = Machine()
    for key in (PREFIX + b"ff1", sequential_key(PREFIX, 4), sequential_key(PREFIX, 5)):
        machine.put(key)
    assert put_sequentially(machine) == sequential_key(PREFIX, 6)


@pytest.mark.parametrize("how", ["put", "transaction"])
@on_simulated_cluster(nodes=1)
async def test_sequential_put_waits_for_a_lock_on_its_generated_key(
    cluster: SimulatedCluster, kv: AsyncClient, how: str
) -> None:
    """The locked range covers the generated keys but not the bare prefix.

    The put must not fill the log with retries while it waits.
    """
    node = cluster.node("n1")
    replica = node.replicas[0]
    locked = part(Operation(range=kv_pb2.RangeRequest(prefix=PREFIX + b"ff")))
    transaction = {"start": node.core.clock.now(), "id": bytes(16)}
    vote = Command(
        hlc=node.core.clock.now(), prepare={"transaction": transaction, "participants": [0], "part": locked}
    )
    replica.propose([(cluster.loop.create_future(), vote.SerializeToString())])
    node.storage.driver.wake(0)
    await cluster.until(lambda: replica.machine.transactions.locks)
    applied = replica.applied
    write = (
        kv.put(PREFIX, "v", sequential=True)
        if how == "put"
        else kv.txn().then(Put(PREFIX, "v", sequential=True)).commit()
    )
    writing = asyncio.ensure_future(write)
    await asyncio.sleep(0.5)
    assert (writing.done(), replica.applied) == (False, applied)
    await writing
    assert len((await kv.txn().then(Range(prefix=PREFIX)).commit()).results[0].items) == 1


def test_search_among_large_keys_is_charged_and_stops_early() -> None:
    machine = Machine()
    for number in range(10):
        machine.put(PREFIX + b"ff1-%d" % number, bytes(1_000_000))
    before = machine.meter.total
    assert put_sequentially(machine) == sequential_key(PREFIX, machine.applied)
    assert rules.SEQUENCE_SCAN_WORK_MAX <= machine.meter.total - before < 2 * rules.SEQUENCE_SCAN_WORK_MAX


@pytest.mark.interpreted
@pytest.mark.parametrize("how", ["put", "transaction", "two phases"])
def test_entry_is_refused_when_too_many_names_are_taken(monkeypatch: pytest.MonkeyPatch, how: str) -> None:
    monkeypatch.setattr(rules, "SEQUENCE_SCAN_WORK_MAX", 1)
    monkeypatch.setattr(rules, "SEQUENCE_SEARCH_WORK_MAX", 5)
    machine = Machine()
    for key in (PREFIX + b"ff1", *(sequential_key(PREFIX, number) for number in range(10, 30))):
        machine.put(key)
    if how == "put":
        result = machine.do(Command(put=replication_pb2.PutCommand(key=PREFIX, sequential=True)))
    elif how == "transaction":
        result = machine.do(Command(transact={"part": part(SEQUENTIAL_PUT)}))
    else:
        result = machine.prepare(txn(1), part(SEQUENTIAL_PUT))
    assert isinstance(result, InvalidRequest)
    assert "too much work" in result.message


def test_keys_under_another_prefix_cannot_exhaust_or_reorder_the_numbers() -> None:
    """Another tenant can raise the shard's offset once, and only to a 256th of the numbers."""
    machine = Machine()
    names = [put_sequentially(machine)]
    for number in (rules.SEQUENCE_NUMBER_REACHABLE_MAX, 1 << 57, (1 << 64) - 1):
        machine.put(sequential_key(b"guest/", number))
        machine.do(Command(put=replication_pb2.PutCommand(key=b"guest/", sequential=True)))
        names.append(put_sequentially(machine))
    assert names == sorted(set(names), reverse=True)
    assert machine.sequences.offset <= rules.SEQUENCE_NUMBER_REACHABLE_MAX

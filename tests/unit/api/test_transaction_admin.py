"""Tests of the admin API that lists and resolves transactions."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import cluster_pb2, kv_pb2, replication_pb2, two_phase_commit_pb2
from kvnode.api.transaction_admin import KEYS_SHOWN_MAX, TransactionAdmin, parse_transaction_id
from kvnode.errors import InvalidRequest
from kvnode.types import Txn
from tests.support.state_machine import eventual, get, part, put, ranged, txn
from tests.support.two_phase_harness import TwoPhaseHarness, simulated, yield_to_loop

STRONG = kv_pb2.CONSISTENCY_STRONG
ONE = txn(1, 10)
TWO = txn(2, 20)
THREE = txn(3, 30)
COMMITTED = two_phase_commit_pb2.TRANSACTION_STATE_COMMITTED
ABORTED = two_phase_commit_pb2.TRANSACTION_STATE_ABORTED
PREPARED = two_phase_commit_pb2.TRANSACTION_STATE_PREPARED
COMMITTING = two_phase_commit_pb2.TRANSACTION_STATE_COMMITTING


def admin(harness: TwoPhaseHarness) -> TransactionAdmin:
    """Build the service of a node from the harness's parts."""
    return TransactionAdmin(
        me="1",
        shard_map=harness.map,
        replicas=harness.replicas,
        locks=harness.local.locks,
        contention=harness.contention,
        pushes=harness.two_phase.pushes,
    )


async def listed(harness: TwoPhaseHarness, **fields: Any) -> list[tuple[str, int, int]]:
    """Return the id, shard and state of each listed transaction, in response order."""
    response = await admin(harness).list(cluster_pb2.TransactionsRequest(**fields))
    return [(info.transaction_id, info.shard, info.state) for info in response.transactions]


# ---- transaction ids ----


@given(st.integers(0, 2**64 - 1), st.binary(min_size=1, max_size=16))
def test_transaction_id_round_trips_through_text(start: int, name: bytes) -> None:
    assert parse_transaction_id(str(Txn(start, name))) == Txn(start, name)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "1",
        "1.",
        ".0f",
        "x.0f",
        "1.0",
        "1.xx",
        "1.0F",
        "01.0f",
        "+1.0f",
        "1.0f.0f",
        "1. 0f",
        " 1.0f",
        "1_0.0f",
    ],
)
def test_malformed_transaction_id_is_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest, match="is not a transaction id") as error:
        parse_transaction_id(text)
    assert error.value.field == "transaction_id"


# ---- listing ----


@simulated
async def test_open_transactions_are_listed_oldest_first(harness: TwoPhaseHarness) -> None:
    """A committed transaction stays listed at its anchor until all participants have applied it."""
    await harness.lock(TWO, put(b"a"))
    await harness.lock(THREE, put(b"b"))
    await harness.prepare(ONE, part(put(b"c")), shard=1)
    await harness.decide(THREE)
    assert await listed(harness) == [
        (str(ONE), 1, PREPARED),
        (str(TWO), 0, PREPARED),
        (str(THREE), 0, COMMITTING),
    ]
    assert await listed(harness, shard=1) == [(str(ONE), 1, PREPARED)]
    assert await listed(harness, transaction_id=str(THREE)) == [(str(THREE), 0, COMMITTING)]


@simulated
async def test_prepared_transaction_is_listed_with_its_locks(harness: TwoPhaseHarness) -> None:
    """The entry also counts blocked eventual writes, and its key lists are truncated."""
    await harness.prepare(ONE, part(put(b"w"), get(b"r"), ranged(b"p")), anchor=1)
    await harness.propose(
        sequence=replication_pb2.SequenceCommand(writes=[eventual(1, b"w"), eventual(2, b"r")])
    )
    harness.recovers = True
    harness.two_phase.pushes.push = lambda shard, transaction: None  # type: ignore[method-assign]
    harness.two_phase.pushes.step()
    await yield_to_loop()
    (info,) = (await admin(harness).list(cluster_pb2.TransactionsRequest())).transactions
    assert (list(info.write_keys), list(info.read_keys), list(info.read_prefixes)) == ([b"w"], [b"r"], [b"p"])
    assert (info.anchor, list(info.participants), info.index, info.waiting_eventual) == (1, [0, 1], 2, 2)
    assert (info.leader, info.age_ms) == (True, 0)
    await harness.lock(TWO, *[put(b"x%03d" % n) for n in range(KEYS_SHOWN_MAX + 1)])
    response = await admin(harness).list(cluster_pb2.TransactionsRequest(transaction_id=str(TWO)))
    assert len(response.transactions[0].write_keys) == KEYS_SHOWN_MAX


@simulated
async def test_contended_keys_are_listed(harness: TwoPhaseHarness) -> None:
    """The list counts both lock waiters and readers in the contention queue."""
    key = harness.key(0)
    other = harness.key(0, b"other")
    await harness.lock(TWO, put(key))
    writing = [
        asyncio.ensure_future(
            harness.serve(kv_pb2.PutRequest(key=key, consistency=STRONG), harness.context())
        )
        for _ in range(2)
    ]
    turn = kv_pb2.Turn(transaction=bytes(16), wait=True)
    await harness.serve(kv_pb2.GetRequest(key=other, consistency=STRONG, turn=turn), harness.context())
    turn.transaction = b"x" * 16
    reading = asyncio.ensure_future(
        harness.serve(kv_pb2.GetRequest(key=other, consistency=STRONG, turn=turn), harness.context())
    )
    await yield_to_loop()
    found = (await admin(harness).list(cluster_pb2.TransactionsRequest())).hot_keys
    assert [(hot.key, hot.for_locks, hot.in_line) for hot in found] == [(key, 2, 0), (other, 0, 1)]
    assert not (await admin(harness).list(cluster_pb2.TransactionsRequest(shard=1))).hot_keys
    await harness.decide(TWO)
    await asyncio.gather(*writing, reading)


@simulated
async def test_resolved_transactions_are_listed_only_on_request(harness: TwoPhaseHarness) -> None:
    for transaction, commit in ((ONE, True), (TWO, False), (THREE, True)):
        await harness.prepare(transaction, part(put(b"a")), participants=(0,))
        await harness.decide(transaction, commit)
    assert await listed(harness) == []
    ended = [(str(THREE), 0, COMMITTED), (str(TWO), 0, ABORTED), (str(ONE), 0, COMMITTED)]
    assert await listed(harness, ended=True) == ended
    assert await listed(harness, ended=True, limit=2) == ended[:2]
    assert await listed(harness, transaction_id=str(TWO)) == [ended[1]]


@simulated
async def test_listing_an_unknown_shard_is_rejected(harness: TwoPhaseHarness) -> None:
    with pytest.raises(InvalidRequest) as error:
        await listed(harness, shard=2)
    assert error.value.field == "shard"


# ---- resolving ----


async def resolve(harness: TwoPhaseHarness, transaction: Txn) -> int:
    """Resolve a transaction through the admin API and return its final state."""
    response = await admin(harness).resolve(
        cluster_pb2.ResolveTransactionRequest(transaction_id=str(transaction))
    )
    return response.state


@simulated
async def test_manual_resolve_follows_the_anchors_decision(harness: TwoPhaseHarness) -> None:
    """A transaction commits if it has all votes, and aborts otherwise. Repeating the call is harmless."""
    await harness.prepare(ONE, part(put(b"a")))
    for shard in (0, 1):
        await harness.prepare(TWO, part(put(b"b")), shard=shard)
    assert (await resolve(harness, ONE), await resolve(harness, TWO)) == (ABORTED, COMMITTED)
    assert not any(replica.machine.transactions.prepared for replica in harness.replicas.values())
    await yield_to_loop()
    assert (await resolve(harness, ONE), await resolve(harness, TWO)) == (ABORTED, COMMITTED)


@simulated
async def test_resolving_an_unknown_transaction_is_rejected(harness: TwoPhaseHarness) -> None:
    """Another node may know the transaction, so this node must not decide it."""
    with pytest.raises(InvalidRequest, match="ask another node"):
        await resolve(harness, ONE)
    assert not harness.replica.machine.transactions.ended


@simulated
async def test_long_keys_do_not_make_the_list_too_large_for_grpc(harness: TwoPhaseHarness) -> None:
    for number in range(1, 11):
        keys = [(b"%d/%d" % (number, n)).ljust(4096, b".") for n in range(128)]
        await harness.lock(txn(number, 10 * number), *map(put, keys))
    response = await admin(harness).list(cluster_pb2.TransactionsRequest())
    assert response.ByteSize() < 4 * 1024 * 1024
    assert [len(info.write_keys) for info in response.transactions] == [128] * 4 + [0] * 6
    last = cluster_pb2.TransactionsRequest(transaction_id=response.transactions[-1].transaction_id)
    assert len((await admin(harness).list(last)).transactions[0].write_keys) == 128

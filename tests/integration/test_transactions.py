"""Tests cross-shard transactions and exactly-once writes on real nodes, including while nodes are killed."""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

import kvclient
from kvapi.v1 import cluster_pb2, kv_pb2, two_phase_commit_pb2
from kvclient import Delete, Get, Key, Put, Range
from kvcommon.hashing import shard_of
from kvctl.playground.cluster import Playground
from tests.integration.peers import RelayStream, peer_header
from tests.support import harness
from tests.support.values import bytes_of

ACCOUNTS = 12
INITIAL = 100
TIMEOUT_ERRORS = (kvclient.Conflict, kvclient.errors.DeadlineExceeded, kvclient.errors.Unavailable)
"""The definite errors of a transaction that runs out of time. The SDK raises its last attempt's error."""


@pytest.mark.smoke
async def test_cross_shard_txn_takes_branch_selected_by_comparisons(
    client: kvclient.AsyncClient,
) -> None:
    """One transaction compares, reads and writes on several shards. Reads see the state before the writes."""
    await client.put("t/stock", "3")
    sale = client.txn().if_(Key("t/stock").value == "3", Key("t/order").absent())
    sale.then(Put("t/stock", "2"), Put("t/order", "paid"), Get("t/stock"), Range(prefix="t/")).else_(
        Get("t/stock")
    )
    sold = await sale.commit()
    assert sold.succeeded
    assert sold.results[2].text == "3"
    assert [item.key for item in sold.results[3].items] == [b"t/stock"]
    again = (
        client.txn()
        .if_(Key("t/stock").value == "3")
        .then(Put("t/stock", "1"))
        .else_(Get("t/stock"), Get("t/order"))
    )
    refused = await again.commit()
    assert not refused.succeeded
    assert [value.text for value in refused.results] == ["2", "paid"]
    revision = sold.results[0].revision
    assert (await client.get("t/stock")).revision == revision
    await client.compare_and_set("t/stock", "1", revision)
    deleted = await client.txn().then(Delete("t/stock"), Delete("t/order"), Delete("t/none")).commit()
    assert [result.found for result in deleted.results] == [True, True, False]
    assert await client.count(prefix="t/") == 0


async def test_session_read_after_a_transaction_sees_it_on_every_node(
    cluster: Playground, client: kvclient.AsyncClient
) -> None:
    """Read-your-writes holds immediately after the commit, whichever node serves the read."""
    keys = [f"mine/{number}" for number in range(8)]
    for iteration in range(20):
        session = client.session()
        await session.txn().then(*(Put(key, str(iteration)) for key in keys)).commit()
        for node in cluster.nodes:
            async with harness.connect_node(node.address) as stubs:
                key = random.choice(keys).encode()
                request = kv_pb2.GetRequest(
                    key=key, consistency=kv_pb2.CONSISTENCY_SESSION, session=session.token
                )
                answer = await stubs.kv.Get(request, timeout=30)
                assert answer.value == str(iteration).encode()


def test_grpcurl_runs_a_transaction_in_text(cluster: Playground, grpcurl: Path) -> None:
    """The request and the response use the text fields instead of base64."""
    request = {
        "compare": [{"key_text": "g/a", "exists": False}],
        "then": [
            {"put": {"key_text": "g/a", "value_text": "1"}},
            {"put": {"key_text": "g/b", "value_text": "1"}},
        ],
        "else": [{"get": {"key_text": "g/a"}}],
        "text": True,
    }

    def call() -> dict[str, object]:
        arguments = [
            grpcurl,
            "-plaintext",
            "-d",
            json.dumps(request),
            cluster.nodes[0].address,
            "kvapi.v1.KV/Txn",
        ]
        return json.loads(
            subprocess.run(arguments, capture_output=True, text=True, timeout=20, check=True).stdout
        )

    assert call()["succeeded"] is True
    second = call()
    assert "succeeded" not in second
    assert second["results"][0]["get"]["value_text"] == "1"


# The bank workload.


@dataclass
class Bank:
    """The results of concurrent transfers between accounts on all shards, and of audits of their total."""

    transfers: int = 0
    audits: int = 0
    wrong: list[str] = field(default_factory=list)
    unknown: int = 0
    markers: list[str] = field(default_factory=list)
    """The marker keys of the acknowledged transfers."""


def _accounts() -> list[str]:
    return [f"bank/{number}" for number in range(ACCOUNTS)]


async def _transfer(client: kvclient.AsyncClient, bank: Bank, name: str, rng: random.Random) -> None:
    source, target = rng.sample(_accounts(), 2)
    amount = rng.randint(1, 9)

    async def move(t: kvclient.AsyncOptimisticTransaction) -> None:
        source_balance = bytes_of(await t.get(source))
        target_balance = bytes_of(await t.get(target))
        assert source_balance is not None
        assert target_balance is not None
        t.put(source, str(int(source_balance) - amount))
        t.put(target, str(int(target_balance) + amount))
        t.put(f"marker/{name}", "done")

    try:
        await client.run_in_transaction(move, timeout=15)
    except kvclient.OutcomeUnknown:
        bank.unknown += 1
    else:
        bank.transfers += 1
        bank.markers.append(f"marker/{name}")


async def _audit(client: kvclient.AsyncClient, bank: Bank) -> None:
    found = await client.txn().then(*(Get(account) for account in _accounts())).commit(timeout=15)
    total = sum(int(value.value) for value in found.results)
    bank.audits += 1
    if total != ACCOUNTS * INITIAL:
        bank.wrong.append(f"{total}: {[value.value for value in found.results]}")


@asynccontextmanager
async def _banking(client: kvclient.AsyncClient, bank: Bank) -> AsyncIterator[None]:
    stopping = False

    async def teller(number: int) -> None:
        rng = random.Random(number)
        count = 0
        while not stopping:
            count += 1
            try:
                await _transfer(client, bank, f"{number}.{count}", rng)
            except TIMEOUT_ERRORS:
                pass

    async def auditor() -> None:
        while not stopping:
            try:
                await _audit(client, bank)
            except TIMEOUT_ERRORS:
                pass

    tasks = [asyncio.create_task(teller(number)) for number in range(6)]
    tasks += [asyncio.create_task(auditor()) for _ in range(2)]
    try:
        yield
    finally:
        stopping = True
        await asyncio.gather(*tasks)


async def _more_transfers(bank: Bank, count: int) -> None:
    target = bank.transfers + count
    await harness.eventually(lambda: bank.transfers >= target, f"transfer number {target}")


async def test_bank_total_is_preserved_while_random_nodes_are_killed(cluster: Playground) -> None:
    """Six tellers and two auditors run while random nodes are killed one at a time.

    Every audit sees the same total, every acknowledged transfer is applied once, no lock remains, and all
    replicas converge.
    """
    rng = random.Random(7)
    async with harness.connect(cluster) as client:
        await client.txn().then(*(Put(account, str(INITIAL)) for account in _accounts())).commit()
        bank = Bank()
        async with _banking(client, bank):
            for _ in range(5):
                await _more_transfers(bank, rng.randint(5, 15))
                victim = rng.choice(cluster.names)
                await asyncio.to_thread(cluster.kill, victim)
                await _more_transfers(bank, rng.choice((0, 5)))
                await asyncio.to_thread(cluster.start, victim)
                await asyncio.to_thread(harness.wait_caught_up, cluster, victim)
            await asyncio.to_thread(
                harness.until, lambda: min(bank.transfers, bank.audits) > 20, what="21 transfers and audits"
            )
        assert not bank.wrong, bank.wrong[0]
        await _audit(client, bank)
        assert not bank.wrong, bank.wrong[0]
        present = {item.key.decode(): item.version async for item in client.range(prefix="marker/")}
        assert [marker for marker in bank.markers if present.get(marker) != 1] == []
        assert len(present) <= bank.transfers + bank.unknown
        await harness.until_async(lambda: _no_locks(cluster), what="the end of all transactions")
    await asyncio.to_thread(harness.await_agreement, cluster)


async def _no_locks(cluster: Playground, *names: str) -> bool:
    prepared = two_phase_commit_pb2.TRANSACTION_STATE_PREPARED
    for name in names or cluster.names:
        async with harness.connect_node(cluster.node(name).address) as stubs:
            known = await stubs.cluster.Transactions(cluster_pb2.TransactionsRequest(), timeout=30)
            if any(txn.state == prepared for txn in known.transactions):
                return False
    return True


# A transaction whose coordinator has died.


def _two_keys() -> tuple[bytes, bytes]:
    """Return two keys in different shards."""
    first = b"orphan/0"
    second = next(key for n in range(99) if shard_of(key := b"orphan/%d" % n, 8) != shard_of(first, 8))
    return first, second


async def _vote_without_coordinator(cluster: Playground, start: int) -> None:
    """Prepare a transaction on one shard and never decide it, like a coordinator that dies after Prepare."""
    first, second = _two_keys()
    name = await asyncio.to_thread(harness.leader_name, cluster, first)
    sender = next(other for other in cluster.names if other != name)
    async with harness.connect_node(cluster.node(name).address) as stubs:
        part = two_phase_commit_pb2.TransactionPart(
            then=[kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=first, value=b"never"))]
        )
        shards = [shard_of(first, 8), shard_of(second, 8)]
        request = two_phase_commit_pb2.PrepareRequest(
            transaction=two_phase_commit_pb2.TransactionId(start=start, id=bytes(15) + bytes([start % 251])),
            shard=shards[0],
            anchor=shards[1],
            participants=shards,
            part=part,
        )
        vote = await RelayStream(stubs.channel, await peer_header(stubs, sender, name)).response(request)
        assert vote.state == two_phase_commit_pb2.TRANSACTION_STATE_PREPARED


async def test_orphaned_prepare_blocks_until_push_aborts_it(
    cluster: Playground, client: kvclient.AsyncClient
) -> None:
    """A strong write and a strong read of the locked key succeed once a push has aborted the transaction.

    test_transaction_router.py checks in virtual time how long that takes.
    """
    first, _ = _two_keys()
    await client.put(first, "before")
    clock = (await client.get(first)).served.hlc
    await _vote_without_coordinator(cluster, clock)
    value, written = await asyncio.gather(client.get(first), client.put(first, "after"))
    assert value.text in ("before", "after")
    assert written.revision > 0
    assert await _no_locks(cluster, written.served.node)
    await harness.until_async(lambda: _no_locks(cluster), what="the end of the transaction")


# Exactly-once writes.


async def test_strong_writes_while_leaders_are_killed_execute_exactly_once(cluster: Playground) -> None:
    """Each writer repeatedly writes its own key while the nodes are killed one at a time.

    A key's version counts executions, so it must equal the number of acknowledged writes. No write may have
    an unknown outcome.
    """
    counts: dict[str, int] = {}
    stopping = False
    async with harness.connect(cluster) as client:

        async def writer(number: int) -> None:
            key = f"once/{number}"
            while not stopping:
                await client.put(key, str(counts.get(key, 0)))
                counts[key] = counts.get(key, 0) + 1

        async def comparer(number: int) -> None:
            key = f"once/cas/{number}"
            revision = 0
            while not stopping:
                # This is the only writer, so a retry of an applied write must not fail its comparison.
                revision = (await client.compare_and_set(key, "x", revision)).revision
                counts[key] = counts.get(key, 0) + 1

        tasks = [asyncio.create_task(writer(number)) for number in range(8)]
        tasks += [asyncio.create_task(comparer(number)) for number in range(8)]

        async def all_write_again() -> None:
            before = dict(counts)
            await harness.eventually(
                lambda: sum(n > before.get(key, 0) + 2 for key, n in counts.items()) == 16,
                "the progress of every writer",
            )

        for victim in cluster.names:
            await all_write_again()
            await asyncio.to_thread(cluster.kill, victim)
            await all_write_again()
            await asyncio.to_thread(cluster.start, victim)
            await asyncio.to_thread(harness.wait_caught_up, cluster, victim)
        stopping = True
        await asyncio.gather(*tasks)
        versions = {item.key.decode(): item.version async for item in client.range(prefix="once/")}
    assert versions == counts


@pytest.mark.smoke
@pytest.mark.parametrize("key", ["again/1"])
async def test_same_request_sent_to_every_node_executes_once(cluster: Playground, key: str) -> None:
    """A put with one request id is sent to all nodes, concurrently and again later, and gets one revision."""
    async with harness.connect_node(cluster.nodes[0].address) as stubs:
        clock = (await stubs.cluster.Topology(cluster_pb2.TopologyRequest())).hlc
    name = kv_pb2.RequestId(session=random.randbytes(16), sequence=1, started=clock)
    request = kv_pb2.PutRequest(key=key.encode(), value=b"v", request=name)

    async def send(address: str) -> int:
        async with harness.connect_node(address) as stubs:
            return int((await stubs.kv.Put(request, timeout=30)).revision)

    addresses = [node.address for node in cluster.nodes]
    revisions = await asyncio.gather(*map(send, addresses * 3))
    revisions += [await send(address) for address in addresses]
    assert len(dict.fromkeys(revisions)) == 1
    async with harness.connect(cluster) as client:
        assert (await client.get(key)).version == 1

"""Tests that a retried strong write takes effect once, and that unknown outcomes are reported as such."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import grpc
import pytest

import kvclient
from kvclient import Put, errors
from kvclient._request_ids import RENEWALS_MAX
from tests.support.fake_cluster import (
    CONFLICT,
    NO_LEADER,
    NO_SPACE,
    OUTCOME_UNKNOWN,
    OVERLOADED,
    FakeCluster,
    Fault,
    Refusal,
)
from tests.support.fake_network import on_fake_network
from tests.support.fake_transactions import expired

Write = Callable[[Any], Awaitable[Any]]


async def _through_batch(kv: Any) -> Any:
    (result,) = await kv.batch().put("k", "v").run()
    if isinstance(result, errors.KvError):
        raise result
    return result


WRITES: dict[str, Write] = {
    "put": lambda kv: kv.put("k", "v"),
    "compare_and_set": lambda kv: kv.compare_and_set("k", "v", 0),
    "batch": _through_batch,
    "session": lambda kv: kv.session().put("k", "v"),
    "session batch": lambda kv: _through_batch(kv.session()),
    "txn": lambda kv: kv.txn().then(Put("k", "v")).commit(),
}
every_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES.keys())


def reject_writes(cluster: FakeCluster, refusal: Refusal, times: int = 1_000) -> None:
    """Make every node reject its next `times` writes with `refusal`."""
    for node in cluster.nodes.values():
        node.refusals.extend(
            (lambda kind, key: kind in ("put", "delete", "txn"), refusal) for _ in range(times)
        )


def write_rpc_count(cluster: FakeCluster) -> int:
    """Return how many Put, Delete, Batch and Txn RPCs the cluster has received."""
    return sum(cluster.calls(name) for name in ("Put", "Delete", "Batch", "Txn"))


async def version_of(kv: kvclient.AsyncClient, key: str = "k") -> int:
    """Return how often the key has been written since it was created, or 0 if it does not exist."""
    value = await kv.get(key)
    return value.version if value is not None else 0


@every_write
async def test_write_with_lost_response_is_retried_and_applied_once(
    cluster: FakeCluster, kv: kvclient.AsyncClient, write: Write
) -> None:
    """The retry has the same request id and gets the first attempt's result, even for a compare-and-set."""
    cluster.leader_of("k").faults.append(Fault(lose_response=True))
    await write(kv)
    first, second = cluster.request_ids
    assert first is not None
    assert first == second
    assert (len(first.session), first.sequence, first.acknowledged) == (16, 1, 0)
    assert first.started > 0
    assert await version_of(kv) == 1


async def test_retried_delete_reports_that_the_key_existed(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The retry returns the recorded result, not what a second delete would find."""
    await kv.put("k", "v")
    cluster.leader_of("k").faults.append(Fault(lose_response=True))
    assert (await kv.delete("k")).found is True


async def test_each_batched_write_has_its_own_request_id() -> None:
    """Eventual writes have no request id."""
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(cluster.uri) as kv:
        node = cluster.nodes["n1"]
        batch = kv.batch()
        for number in range(5):
            batch.put(f"k{number}", "v")
        await batch.put("e", "v", consistency="eventual").run()
        assert node.batch_sizes == [6]
        assert [request_id and request_id.sequence for request_id in cluster.request_ids] == [
            1,
            2,
            3,
            4,
            5,
            None,
        ]
        assert {request_id.acknowledged for request_id in cluster.request_ids if request_id is not None} == {
            0
        }
        await kv.put("k", "v")
        assert cluster.request_ids[-1] is not None
        assert cluster.request_ids[-1].acknowledged == 5


async def test_sequential_write_acknowledges_all_earlier_writes(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """Failed and cancelled writes are acknowledged too, so the servers can discard their results."""
    await kv.put("k", "1")
    with pytest.raises(errors.CompareFailed):
        await kv.compare_and_set("k", "2", 99)
    cluster.leader_of("k").faults.append(Fault(stall=asyncio.Event()))
    victim = asyncio.ensure_future(kv.put("k", "3"))
    while cluster.calls("Put") < 3:
        await asyncio.sleep(0)
    victim.cancel()
    with pytest.raises(asyncio.CancelledError):
        await victim
    (refused,) = await kv.batch().put("k", "4", if_revision=99).run()
    assert isinstance(refused, errors.CompareFailed)
    await kv.txn().then(Put("k", "5")).commit()
    last = cluster.request_ids[-1]
    assert last is not None
    assert (last.sequence, last.acknowledged) == (5, 4)


@on_fake_network
async def test_write_to_stalled_leader_is_retried_on_another_node_and_applied_once(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The first attempt gets only part of the timeout, and has no effect when the leader resumes."""
    event = asyncio.Event()
    frozen = cluster.leader_of("k")
    frozen.faults.append(Fault(stall=event))
    await kv.put("k", "v", timeout=0.6)
    assert sum(node.calls["Put"] for node in cluster.nodes.values() if node is not frozen) == 1
    event.set()
    await kv.put("k", "w")
    assert await version_of(kv) == 2


async def test_write_in_flight_when_the_leader_stops_succeeds_on_the_next_leader(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    leader = cluster.leader_of("k")
    leader.faults.append(Fault(stall=asyncio.Event()))
    write = asyncio.create_task(kv.put("k", "v"))
    while not leader.calls["Put"]:
        await asyncio.sleep(0)
    cluster.elect(cluster.shard_of("k"), next(name for name in cluster.nodes if name != leader.name))
    await leader.stop()
    assert (await write).served.node != leader.name
    assert await version_of(kv) == 1


@every_write
@pytest.mark.parametrize(
    "doubt", [Fault(lose_response=True), Fault(before=OUTCOME_UNKNOWN)], ids=["lost", "reported"]
)
@pytest.mark.parametrize(
    "refusal", [NO_LEADER, OVERLOADED, NO_SPACE, CONFLICT], ids=lambda refusal: refusal.reason
)
async def test_definite_error_after_attempt_in_doubt_is_outcome_unknown(
    cluster: FakeCluster, kv: kvclient.AsyncClient, write: Write, doubt: Fault, refusal: Refusal
) -> None:
    """The error applies only to the second attempt. The first attempt may still take effect."""
    # The retry delay exceeds the timeout, so the second attempt is the last.
    later = replace(refusal, retry_after_ms=60_000)
    for node in cluster.nodes.values():
        node.refusals.append((lambda kind, key: write_rpc_count(cluster) > 1, later))
    cluster.leader_of("k").faults.append(doubt)
    with pytest.raises(errors.OutcomeUnknown) as caught:
        await write(kv)
    assert caught.value.definite is False
    assert caught.value.cause is not None
    assert caught.value.cause.reason == refusal.reason
    assert (caught.value.attempts, write_rpc_count(cluster)) == (2, 2)


@every_write
async def test_write_in_doubt_is_retried_through_rejections_until_it_succeeds(
    cluster: FakeCluster, kv: kvclient.AsyncClient, write: Write
) -> None:
    """Even a conflict does not stop the retries, because the client must learn the outcome."""
    leader = cluster.leader_of("k")
    leader.faults.append(Fault(before=OUTCOME_UNKNOWN))
    for node in cluster.nodes.values():
        for refusal in (CONFLICT, NO_LEADER):
            node.refusals.append((lambda kind, key: True, refusal))
    await write(kv)
    assert await version_of(kv) == 1


async def test_compare_failed_after_attempt_in_doubt_is_definite(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The server records a failed comparison under the request id, so the error applies to all attempts."""
    await kv.put("k", "v")
    cluster.leader_of("k").faults.append(Fault(lose_response=True))
    with pytest.raises(errors.CompareFailed) as caught:
        await kv.compare_and_set("k", "w", 99)
    assert caught.value.definite
    cluster.leader_of("k").faults.append(Fault(before=OUTCOME_UNKNOWN))
    with pytest.raises(errors.CompareFailed) as caught:
        await kv.compare_and_set("k", "w", 99)
    assert caught.value.definite
    assert caught.value.attempts == 2


async def test_invalid_argument_after_attempt_in_doubt_is_outcome_unknown(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """Validity can depend on state: a transaction's reads may be too large only because it was applied."""
    invalid = Refusal(grpc.StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT", {"field": "key"})
    cluster.leader_of("k").faults.append(Fault(before=OUTCOME_UNKNOWN))
    reject_writes(cluster, invalid)
    with pytest.raises(errors.OutcomeUnknown):
        await kv.put("k", "v")


async def test_eventual_write_with_lost_response_is_outcome_unknown_and_not_retried(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """An eventual write has no request id, so a retry could apply it twice."""
    for node in cluster.nodes.values():
        node.faults.append(Fault(lose_response=True))
    with pytest.raises(errors.OutcomeUnknown) as caught:
        await kv.put("k", "v", consistency="eventual")
    assert caught.value.cause is not None
    assert caught.value.cause.reason == "CONNECTION_LOST"
    assert cluster.calls("Put") == 1
    assert cluster.request_ids == [None]


@every_write
async def test_expired_session_is_renewed_and_the_write_retried_immediately(
    cluster: FakeCluster, kv: kvclient.AsyncClient, write: Write
) -> None:
    """The client starts a new session with a start time after the servers' expiry threshold."""
    horizon = 77 << 40
    for shard in cluster.shards:
        shard.sessions.forget_all(horizon)
    await write(kv)
    first, second = cluster.request_ids
    assert first is not None
    assert second is not None
    assert first.session != second.session
    assert (second.sequence, second.acknowledged) == (1, 0)
    assert second.started > horizon
    assert await version_of(kv) == 1
    leader = cluster.leader_of("k")
    assert sum(leader.calls[name] for name in ("Put", "Txn")) == 2  # The retry goes to the same node.


async def test_concurrent_writes_share_one_new_session_after_expiry(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    for shard in cluster.shards:
        shard.sessions.forget_all(77 << 40)
    await asyncio.gather(*(kv.put(f"k{number}", "v") for number in range(30)))
    assert len({request_id.session for request_id in cluster.request_ids if request_id is not None}) == 2


async def test_repeated_session_expiry_raises_a_definite_error(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    reject_writes(cluster, expired(5))
    with pytest.raises(errors.RequestIdExpired) as caught:
        await kv.put("k", "v")
    assert caught.value.definite
    assert caught.value.clock == 5
    assert len(cluster.request_ids) == 1 + RENEWALS_MAX


@every_write
async def test_session_expiry_after_attempt_in_doubt_is_outcome_unknown(
    cluster: FakeCluster, kv: kvclient.AsyncClient, write: Write
) -> None:
    """The first attempt may have been applied, so a retry in a new session could apply the write twice."""
    cluster.leader_of("k").faults.append(Fault(before=OUTCOME_UNKNOWN))
    reject_writes(cluster, expired(5))
    with pytest.raises(errors.OutcomeUnknown) as caught:
        await write(kv)
    assert isinstance(caught.value.cause, errors.RequestIdExpired)
    assert len({request_id.session for request_id in cluster.request_ids if request_id is not None}) == 1


@pytest.mark.parametrize("clock", ["", "-1", "nonsense", str(1 << 64), "9" * 5_000])
def test_session_expired_error_ignores_an_invalid_clock(clock: str) -> None:
    """Only an unsigned 64-bit integer is a valid clock."""
    assert errors.RequestIdExpired("x", metadata={"clock": clock}).clock == 0
    assert errors.RequestIdExpired("x").clock == 0
    assert errors.RequestIdExpired("x", metadata={"clock": str((1 << 64) - 1)}).clock == (1 << 64) - 1


async def test_request_id_start_time_follows_the_cluster_clock(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The client estimates the clock from the cluster map, from responses and from SESSION_EXPIRED errors."""
    first = cluster.hlc
    for _ in range(50):
        await kv.put("a", "v")
    assert cluster.request_ids[-1] is not None
    lowest = cluster.request_ids[-1].started
    assert 0 < lowest < first + (60_000 << 16)
    cluster.leader_of("a").faults.append(Fault(before=expired(7 << 16)))
    await kv.put("a", "v")
    assert cluster.request_ids[-1] is not None
    assert 7 <= cluster.request_ids[-1].started >> 16 < 60_007

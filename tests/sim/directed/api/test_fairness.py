"""Tests that one caller's waiting requests, renewals and watches cannot starve other callers.

They cover invariants 21 and 39.
"""

from __future__ import annotations

import asyncio
import contextlib
import tracemalloc
from collections import Counter

import grpc
import pytest

from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvclient import AsyncClient
from kvnode import limits
from kvnode.api import admission
from kvnode.errors import KvnodeError, Unavailable
from kvnode.grpc_status import from_rpc_error
from kvnode.protocol.raft import leader
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.routing import session
from kvnode.runtime.request_context import RequestContext
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.steps import KEY, advance, future_session, outcome
from tests.sim.workloads.revocation import PREFIX, SESSION, Admin
from tests.support.node_services import dispatch

PUT = kv_pb2.PutRequest(key=b"other", value=b"v")


@pytest.fixture(autouse=True)
def _small_admission_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "IN_FLIGHT_LIMIT_MIN", 8)
    monkeypatch.setattr(admission, "WAIT_S_MAX", 0.0)


async def waiting_get(cluster: SimulatedCluster) -> kv_pb2.GetRequest:
    """Return a session read that blocks until `advance` is called."""
    return kv_pb2.GetRequest(key=KEY, consistency=SESSION, session=await future_session(cluster))


@pytest.mark.parametrize("node", ["n1", "n2"])
@on_simulated_cluster()
async def test_waiting_reads_do_not_starve_writes(
    cluster: SimulatedCluster, kv: AsyncClient, node: str
) -> None:
    """Single reads and batches wait, either on the leader or after a follower has forwarded them."""
    get = await waiting_get(cluster)
    stub = cluster.stub(node)
    calls = []
    for _ in range(10):
        calls += [
            stub.Get(get, timeout=20),
            stub.Batch(kv_pb2.BatchRequest(operations=[{"get": get}]), timeout=20),
        ]
        await asyncio.sleep(0.05)
    for _ in range(2):
        assert await outcome(stub.Put(PUT, timeout=1)) == "OK"
        await asyncio.sleep(6)
    await advance(kv)
    assert {await outcome(call) for call in calls} == {"OK"}
    assert cluster.node(node).kv.admission.parked.total == cluster.node(node).kv.in_flight == 0


@on_simulated_cluster()
async def test_writes_waiting_for_a_down_replica_do_not_starve_other_writes(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write beyond the limit of waiting operations is already stored, so its error is not definite."""
    monkeypatch.setattr(limits, "PARKED_MAX", 12)
    cluster.nodes["n3"].kill()
    stub = cluster.stub("n1")
    calls = []
    for _ in range(13):
        calls.append(
            stub.Put(kv_pb2.PutRequest(key=KEY, consistency=kv_pb2.CONSISTENCY_EVENTUAL, acks=3), timeout=20)
        )
        await asyncio.sleep(0.2)
    assert await outcome(stub.Put(PUT, timeout=1)) == "OK"
    assert await outcome(calls.pop()) == "OUTCOME_UNKNOWN"
    cluster.nodes["n3"].start()
    assert {await outcome(call) for call in calls} == {"OK"}


def batch_of(*gets: kv_pb2.GetRequest) -> kv_pb2.BatchRequest:
    return kv_pb2.BatchRequest(operations=[kv_pb2.BatchOperation(get=get) for get in gets])


def reasons(response: kv_pb2.BatchResponse) -> Counter[str]:
    """Count the outcomes of a batch's operations."""
    return Counter(result.error.reason or "OK" for result in response.results)


@on_simulated_cluster(nodes=4)
async def test_forwarded_session_reads_do_not_block_other_forwarded_requests(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The waiting reads outnumber the forwarding limit. n4 has no replica, and callers are anonymous."""
    monkeypatch.setattr(limits, "FORWARDS_IN_FLIGHT_MAX", 4)
    stub = cluster.stub("n4")
    batch = stub.Batch(batch_of(*1_024 * [await waiting_get(cluster)]), timeout=20)
    await asyncio.sleep(0.2)
    written = await stub.Put(PUT, timeout=1)
    read = kv_pb2.GetRequest(key=PUT.key, consistency=SESSION, session=written.served.session)
    assert await outcome(stub.Get(read, timeout=1)) == "OK"
    await advance(kv)
    assert reasons(await batch) == {"OK": 1_024}


@on_simulated_cluster()
async def test_forwarded_reads_in_a_contention_queue_count_as_parked(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reads that wait for a reservation do not count against the limit of forwarded requests."""
    monkeypatch.setattr(limits, "FORWARDS_IN_FLIGHT_MAX", 4)
    greedy = await Admin(cluster).add_user("greedy", write=[PREFIX])
    monkeypatch.setattr(limits, "PARKED_MAX", 6)
    gets = [
        kv_pb2.GetRequest(key=KEY, turn=kv_pb2.Turn(transaction=b"%016d" % number, wait=True))
        for number in range(8)
    ]
    batch = cluster.stub("n2").Batch(batch_of(*gets), metadata=greedy.metadata, timeout=20)
    await asyncio.sleep(0.2)
    assert await outcome(cluster.stub("n2").Put(PUT, timeout=1)) == "OK"
    assert sum("operations that wait" in result.error.message for result in (await batch).results) == 2


@pytest.mark.parametrize(
    ("limit", "node"),
    [("FORWARDS_IN_FLIGHT_MAX", "n2"), ("LOCK_WAITERS_PER_SHARD_MAX", "n1")],
    ids=["forwards", "locks"],
)
@on_simulated_cluster()
async def test_user_keeps_a_reserve_while_the_writes_of_another_wait_for_a_lock(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, limit: str, node: str
) -> None:
    """The busy user gets the whole limit, and the other user gets a reserve of one eighth.

    An anonymous lease renewal still succeeds.
    """
    monkeypatch.setattr(limits, limit, 32)
    admin = Admin(cluster)
    tokens = [await admin.add_user(user, write=[PREFIX]) for user in ("busy", "modest")]
    lease = await grant(cluster)
    local = cluster.node("n1").serving.local
    holder = local.locks.new_priority()
    await local.locks.until_free(local.replicas[0], Locks(writes=(KEY,)), RequestContext(0.0), holder, holder)
    monkeypatch.setattr(admission, "IN_FLIGHT_LIMIT_MIN", 64)
    monkeypatch.setattr(cluster.node("n1").kv.admission, "limit", 64)
    stub = cluster.stub(node)
    batches = []
    for token in tokens:
        request = kv_pb2.BatchRequest(operations=40 * [{"put": {"key": KEY}}])
        batches.append(stub.Batch(request, metadata=token.metadata, timeout=20))
        await asyncio.sleep(0.2)
    assert await outcome(stub.Renew(kv_pb2.RenewRequest(leases=[lease]), timeout=1)) == "OK"
    local.locks.claims.release(local.replicas[0], holder)
    assert [reasons(await batch) for batch in batches] == [
        {"OK": 32, "OVERLOADED": 8},
        {"OK": 4, "OVERLOADED": 36},
    ]


EXCESSIVE_TIMEOUT_S = 2 * limits.DEADLINE_S_MAX
"""A timeout in seconds that the node replaces with its default."""
LARGE = kv_pb2.GetRequest(key=PREFIX + b"large", consistency=kv_pb2.CONSISTENCY_EVENTUAL)


@pytest.mark.parametrize(
    ("timeout", "consistency"),
    [(20, LARGE.consistency), (20, SESSION), (EXCESSIVE_TIMEOUT_S, LARGE.consistency)],
)
@on_simulated_cluster()
async def test_waiting_batch_buffers_its_results_once_and_counts_them(
    cluster: SimulatedCluster, kv: AsyncClient, timeout: float, consistency: kv_pb2.Consistency
) -> None:
    """The results nearly fill the response. With one more, the waiting read would fail (test_batch.py)."""
    await kv.put(LARGE.key, bytes(1_000_000))
    gets = 8 * [kv_pb2.GetRequest(key=LARGE.key, consistency=consistency)]
    request = batch_of(await waiting_get(cluster), *gets)
    tracemalloc.start()
    try:
        batch = cluster.stub("n1").Batch(request, timeout=timeout)
        await asyncio.sleep(0.2)
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < 12_000_000
    assert (
        7_900_000 < cluster.node("n1").kv.admission.parked_bytes.total < limits.BATCH_RESPONSE_SIZE_BYTES_MAX
    )
    batch.cancel()
    await cluster.until(lambda: cluster.node("n1").kv.admission.parked_bytes.total == 0)


@pytest.mark.parametrize("timeout", [20, EXCESSIVE_TIMEOUT_S])
@on_simulated_cluster()
async def test_waiting_requests_hold_a_limited_number_of_bytes(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, timeout: float
) -> None:
    """Both requests and their results count against the byte limit.

    Small requests may still wait, and batches that do not wait are not affected.
    """
    monkeypatch.setattr(limits, "PARKED_SIZE_BYTES_MAX", 250_000)
    await kv.put(LARGE.key, bytes(100_000))
    get = await waiting_get(cluster)
    stub = cluster.stub("n1")
    with_large_request = batch_of(get)
    with_large_request.operations.add().delete.key = bytes(100_000)
    batches = []
    for request in (
        batch_of(LARGE, LARGE, get),
        batch_of(LARGE, get),
        batch_of(get, LARGE),
        with_large_request,
        batch_of(get),
    ):
        batches.append(stub.Batch(request, timeout=timeout))
        await asyncio.sleep(0.1)
    assert reasons(await stub.Batch(batch_of(LARGE, LARGE, LARGE), timeout=timeout)) == {"OK": 3}
    await advance(kv)
    assert [reasons(await batch)["OVERLOADED"] for batch in batches] == [0, 1, 1, 1, 0]
    assert cluster.node("n1").kv.admission.parked_bytes.total == 0


@on_simulated_cluster()
async def test_user_has_a_limited_number_of_waiting_operations(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each operation of a batch counts. The error names the setting, and other users are not affected."""
    admin = Admin(cluster)
    greedy = await admin.add_user("greedy", read=[PREFIX])
    modest = await admin.add_user("modest", read=[PREFIX])
    get = await waiting_get(cluster)
    node = cluster.node("n1")
    monkeypatch.setattr(limits, "PARKED_MAX", 16)
    stub = cluster.stub("n1")
    batch = stub.Batch(
        kv_pb2.BatchRequest(operations=16 * [{"get": get}]), metadata=greedy.metadata, timeout=20
    )
    other = stub.Get(get, metadata=modest.metadata, timeout=20)
    await cluster.until(lambda: node.kv.in_flight == 2)
    with pytest.raises(grpc.RpcError, match=r"16 operations that wait .* node\.memory_bytes") as rejected:
        await stub.Get(get, metadata=greedy.metadata, timeout=20)
    assert getattr(from_rpc_error(rejected.value), "retry_after_ms", None)
    await advance(kv)
    assert [await outcome(batch), await outcome(other)] == ["OK", "OK"]
    again = stub.Get(await waiting_get(cluster), metadata=greedy.metadata, timeout=20)
    await advance(kv)
    assert await outcome(again) == "OK"


@on_simulated_cluster()
async def test_user_with_few_requests_is_admitted_while_another_fills_the_node(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reserve for other users does not reduce the busy user's share of the admission limit."""
    monkeypatch.setattr(admission, "IN_FLIGHT_LIMIT_MIN", 16)
    cluster.node("n1").kv.admission.limit = 16
    admin = Admin(cluster)
    busy = await admin.add_user("busy", write=[b""])
    modest = await admin.add_user("modest", write=[b""])
    stub = cluster.stub("n1")
    await stub.Put(PUT, timeout=5)
    cluster.network.slow("n1", "n2", 200)
    cluster.network.slow("n1", "n3", 200)
    flood = [stub.Put(PUT, metadata=busy.metadata, timeout=5) for _ in range(20)]
    delete = stub.Delete(kv_pb2.DeleteRequest(key=b"other"), metadata=modest.metadata, timeout=5)
    put = stub.Put(PUT, metadata=modest.metadata, timeout=5)
    assert [await outcome(put), await outcome(delete)] == ["OK", "OK"]
    assert Counter([await outcome(call) for call in flood]) == {"OK": 16, "OVERLOADED": 4}


@pytest.mark.slow
@on_simulated_cluster()
async def test_server_limits_the_wait_and_the_sdk_retries(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The client's deadline is far later than the server's maximum wait."""
    get = await waiting_get(cluster)
    raw = [cluster.stub("n1").Get(get, timeout=3_000)]
    raw.append(cluster.stub("n1").Batch(kv_pb2.BatchRequest(operations=[{"get": get}]), timeout=3_000))
    patient = asyncio.ensure_future(kv.session(get.session).get(KEY, timeout=3_000))
    await asyncio.sleep(limits.REQUEST_WAIT_S_MAX + 1)
    assert [call.done() for call in raw] == [True, True]
    await advance(kv)
    assert (await patient).text == "new"


@on_simulated_cluster()
async def test_long_waiting_read_is_not_woken_by_every_write(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Waking thousands of waiting reads would multiply the cost of each write."""
    request = kv_pb2.GetRequest(key=KEY, consistency=SESSION, session=await future_session(cluster, 10_000))
    call = cluster.stub("n1").Get(request, timeout=20)
    await asyncio.sleep(5)
    checks: list[object] = []
    is_served_by = session.is_served_by
    monkeypatch.setattr(session, "is_served_by", lambda *args: checks.append(args) or is_served_by(*args))  # type: ignore[func-returns-value]
    await advance(kv)
    assert len(checks) < 5
    call.cancel()


@on_simulated_cluster()
async def test_user_with_few_watches_gets_one_while_another_holds_all(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reserve for other users does not reduce the busy user's share of the watch limit."""
    monkeypatch.setattr(limits, "WATCHES_MAX", 10)
    admin = Admin(cluster)
    watches = cluster.node("n1").serving.watches
    calls = []
    for user, expected in (("busy", 10), ("modest", 11)):
        token = await admin.add_user(user, read=[PREFIX])
        calls.append(cluster.stub("n1").Watch(metadata=token.metadata))
        for number in range(12):
            await calls[-1].write(kv_pb2.WatchRequest(watch=number + 1, key=KEY))
        await asyncio.sleep(0.5)
        assert watches.count == expected


@on_simulated_cluster()
async def test_user_gets_a_watch_while_another_holds_all_filters_under_a_prefix(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reserve for other users does not reduce the busy user's share of the filter limit."""
    monkeypatch.setattr(limits, "WATCH_FILTERS_PER_PREFIX_MAX", 16)
    admin = Admin(cluster)
    calls = []
    for user, expected in (("busy", 16), ("modest", 18)):
        token = await admin.add_user(user, read=[PREFIX])
        calls.append(cluster.stub("n1").Watch(metadata=token.metadata))
        for number in range(18):
            start = PREFIX + f"{user}{number}".encode()
            await calls[-1].write(kv_pb2.WatchRequest(watch=number + 1, start=start, end=PREFIX + b"z"))
        await asyncio.sleep(0.5)
        assert cluster.node("n1").serving.watches.count == expected


# Lease renewals


async def grant(cluster: SimulatedCluster, node: str = "n1") -> int:
    """Grant a lease through `node` and return its id."""
    return int(
        (await cluster.stub(node).Grant(kv_pb2.GrantRequest(key=KEY, ttl_ms=600_000), timeout=5)).lease
    )


@on_simulated_cluster()
async def test_renewal_does_not_log_unknown_or_duplicate_leases(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The response reports the unknown leases as ended."""
    lease = await grant(cluster)
    unknown = [lease + (number << 20) for number in range(1, 2_000)]
    size_before = cluster.node("n1").core.wal.size_bytes
    for leases in (unknown, [*unknown, *2_000 * [lease]]):
        response = await cluster.stub("n1").Renew(kv_pb2.RenewRequest(leases=leases), timeout=5)
        assert list(response.ended) == unknown
    assert cluster.node("n1").core.wal.size_bytes - size_before < 2_048


@on_simulated_cluster()
async def test_deposed_leader_does_not_report_a_newer_lease_as_ended(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The old leader has not yet noticed that another node was elected."""
    cluster.cut_off("n1")
    cluster.nodes["n1"].group.pause()  # type: ignore[union-attr]
    await cluster.until(lambda: cluster.leader().name != "n1")
    lease = await grant(cluster, cluster.leader().name)
    old = cluster.node("n1")
    assert old.replicas[0].is_leader
    renewal = asyncio.ensure_future(
        dispatch(old.kv, kv_pb2.RenewRequest(leases=[lease]), RequestContext(old.loop.time() + 5))
    )
    await asyncio.sleep(0.1)
    cluster.network.heal()
    cluster.nodes["n1"].group.resume()  # type: ignore[union-attr]
    with contextlib.suppress(KvnodeError):
        assert not (await renewal).ended


@on_simulated_cluster()
async def test_new_leader_renews_a_lease_whose_grant_it_has_not_applied_yet(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The renewal waits until the first entry of the new term is applied."""
    lease = await grant(cluster)
    cluster.nodes["n1"].kill()
    cluster.network.slow("n2", "n3", 100)
    cluster.network.slow("n3", "n2", 100)
    await cluster.until(lambda: any(cluster.node(name).replicas[0].is_leader for name in ("n2", "n3")))
    node = cluster.node(cluster.leader().name)
    assert lease not in node.replicas[0].machine.expiry.leases.active
    response = await cluster.stub(node.me.node).Renew(kv_pb2.RenewRequest(leases=[lease]), timeout=5)
    assert not response.ended
    assert response.served.revision > node.replicas[0].raft.term_start_index


@on_simulated_cluster()
async def test_renewal_waits_for_a_leader_when_the_forwarding_limit_is_reached(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A put is rejected in the same situation."""
    request = kv_pb2.RenewRequest(leases=[await grant(cluster)])
    monkeypatch.setattr(limits, "FORWARDS_IN_FLIGHT_MAX", 0)
    cluster.nodes["n1"].kill()
    cluster.network.slow("n2", "n3", 100)
    cluster.network.slow("n3", "n2", 100)
    await cluster.until(lambda: not cluster.node("n2").serving.router.leader_of(0))
    calls = [cluster.stub("n2").Put(PUT, timeout=5), cluster.stub("n2").Renew(request, timeout=5)]
    assert [await outcome(call) for call in calls] == ["OVERLOADED", "OK"]


@on_simulated_cluster(shards=3)
async def test_renewal_counts_against_its_caller_until_all_shards_have_responded(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One shard's leader fails immediately, and another shard's leader responds slowly."""
    monkeypatch.setattr(limits, "RENEWALS_PER_CALLER_MAX", 4 * limits.RENEW_CALL_WEIGHT)
    for shard, name in ((1, "n2"), (2, "n3")):
        leader.start_transfer(cluster.node("n1").replicas[shard].raft, name, cluster.loop.now)
    await cluster.until(
        lambda: (
            [cluster.node("n1").serving.router.leader_of(shard) for shard in range(3)] == ["n1", "n2", "n3"]
        )
    )
    stub = cluster.stub("n1")
    grants = [
        await stub.Grant(kv_pb2.GrantRequest(key=b"%d" % key, ttl_ms=600_000), timeout=5) for key in range(12)
    ]
    assert {granted.served.node for granted in grants} == {"n1", "n2", "n3"}
    request = kv_pb2.RenewRequest(leases=[granted.lease for granted in grants])

    def fail(*_: object) -> None:
        raise Unavailable("the leader fails")

    monkeypatch.setattr(cluster.node("n3").kv._leases.router, "renew", fail)
    cluster.network.slow("n1", "n2", 200)
    first = stub.Renew(request, timeout=5)
    await asyncio.sleep(0.1)
    assert await outcome(stub.Renew(request, timeout=5)) == "OVERLOADED"
    assert await outcome(first) == "UNAVAILABLE"


@pytest.mark.parametrize("authenticated", [False, True])
@on_simulated_cluster()
async def test_renewal_flood_is_limited_and_does_not_starve_other_callers(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, authenticated: bool
) -> None:
    """The limit applies to a user, or to a connection if the caller is anonymous."""
    monkeypatch.setattr(limits, "RENEWALS_PER_CALLER_MAX", 20 * (limits.RENEW_CALL_WEIGHT + 2))
    admin = Admin(cluster)
    metadata = (await admin.add_user("greedy", write=[b""])).metadata if authenticated else ()
    request = kv_pb2.RenewRequest(leases=[await grant(cluster)])
    greedy = kv_pb2_grpc.KVStub(admin.channel("n1", "greedy"))
    other = cluster.stub("n1")
    await asyncio.gather(other.Put(PUT, timeout=5), greedy.Put(PUT, timeout=5))
    cluster.network.slow("n1", "n2", 200)
    cluster.network.slow("n1", "n3", 200)
    flood = [greedy.Renew(request, metadata=metadata, timeout=5) for _ in range(30)]
    await asyncio.sleep(0.01)
    others = [other.Put(PUT, timeout=5), other.Renew(request, timeout=5)]
    assert [await outcome(call) for call in others] == ["OK", "OK"]
    assert Counter([await outcome(call) for call in flood]) == {"OK": 20, "OVERLOADED": 10}
    assert await outcome(greedy.Renew(request, metadata=metadata, timeout=5)) == "OK"

"""Invariants 15 and 21: one caller's waiting requests, renewals and watches leave room for the other callers."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter

import grpc
import pytest

from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvclient import AsyncClient
from kvnode import limits
from kvnode.api import overload
from kvnode.error_status import from_rpc_error
from kvnode.errors import KvnodeError
from kvnode.routing import session
from kvnode.routing.context import RequestContext
from tests.sim.access import PREFIX, SESSION, Admin
from tests.sim.stand import Stand, on_a_stand
from tests.unit.security.test_revocation import KEY, advance, future_session, outcome

PUT = kv_pb2.PutRequest(key=b"other", value=b"v")


@pytest.fixture(autouse=True)
def _small_admission_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overload, "UNDER_WAY_MIN", 8)
    monkeypatch.setattr(overload, "WAIT_S_MAX", 0.0)


async def waiting_get(stand: Stand) -> kv_pb2.GetRequest:
    """Return a read that waits until `advance` is called."""
    return kv_pb2.GetRequest(key=KEY, consistency=SESSION, session=await future_session(stand))


@pytest.mark.parametrize("node", ["n1", "n2"])
@on_a_stand()
async def test_waiting_reads_do_not_keep_writes_out(stand: Stand, kv: AsyncClient, node: str) -> None:
    """This holds for single reads and batches, and also after a follower has forwarded them to the leader."""
    get = await waiting_get(stand)
    stub = stand.stub(node)
    calls = []
    for _ in range(10):
        calls += [stub.Get(get, timeout=20), stub.Batch(kv_pb2.BatchRequest(operations=[{"get": get}]), timeout=20)]
        await asyncio.sleep(0.05)
    for _ in range(2):
        assert await outcome(stub.Put(PUT, timeout=1)) == "OK"
        await asyncio.sleep(6)
    await advance(kv)
    assert {await outcome(call) for call in calls} == {"OK"}
    assert stand.node(node).kv.overload.parked == stand.node(node).kv.in_flight == 0


@on_a_stand()
async def test_writes_that_wait_for_a_missing_replica_do_not_keep_others_out(
    stand: Stand, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write above the limit of waiting operations is stored already, so its error is not a definite one."""
    monkeypatch.setattr(limits, "PARKED_MAX", 12)
    stand.nodes["n3"].kill()
    stub = stand.stub("n1")
    calls = []
    for _ in range(13):
        calls.append(stub.Put(kv_pb2.PutRequest(key=KEY, consistency=kv_pb2.CONSISTENCY_EVENTUAL, acks=3), timeout=20))
        await asyncio.sleep(0.2)
    assert await outcome(stub.Put(PUT, timeout=1)) == "OK"
    assert await outcome(calls.pop()) == "OUTCOME_UNKNOWN"
    stand.nodes["n3"].start()
    assert {await outcome(call) for call in calls} == {"OK"}


@on_a_stand()
async def test_forwarded_session_reads_leave_room_on_the_connection_to_the_peer(
    stand: Stand, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reads above the limit are rejected, and a write is still forwarded."""
    monkeypatch.setattr(limits, "SESSION_FORWARDS_PER_PEER_MAX", 3)
    monkeypatch.setattr(limits, "FORWARDS_IN_FLIGHT_MAX", 4)
    get = await waiting_get(stand)
    calls = [stand.stub("n2").Get(get, timeout=4) for _ in range(5)]
    await stand.until(lambda: stand.node("n2").router.forwards_in_flight >= 3)
    assert await outcome(stand.stub("n2").Put(PUT, timeout=1)) == "OK"
    await advance(kv)
    assert Counter([await outcome(call) for call in calls]) == {"OK": 3, "OVERLOADED": 2}


@on_a_stand()
async def test_user_has_a_limited_number_of_waiting_operations(stand: Stand, kv: AsyncClient) -> None:
    """Each operation of a batch counts. The error names the setting, and other users are not affected."""
    admin = Admin(stand)
    greedy = await admin.add_user("greedy", read=[PREFIX])
    modest = await admin.add_user("modest", read=[PREFIX])
    get = await waiting_get(stand)
    node = stand.node("n1")
    security = node.config.security.model_copy(update={"waiting_per_user_max": 5})
    node.config = node.config.model_copy(update={"security": security})
    stub = stand.stub("n1")
    batch = stub.Batch(kv_pb2.BatchRequest(operations=5 * [{"get": get}]), metadata=greedy.metadata, timeout=20)
    other = stub.Get(get, metadata=modest.metadata, timeout=20)
    await stand.until(lambda: node.kv.in_flight == 2)
    with pytest.raises(grpc.RpcError, match=r"user greedy has 5 .* security\.waiting_per_user_max") as refused:
        await stub.Get(get, metadata=greedy.metadata, timeout=20)
    assert getattr(from_rpc_error(refused.value), "retry_after_ms", None)
    await advance(kv)
    assert [await outcome(batch), await outcome(other)] == ["OK", "OK"]
    again = stub.Get(await waiting_get(stand), metadata=greedy.metadata, timeout=20)
    await advance(kv)
    assert await outcome(again) == "OK"


@on_a_stand()
async def test_user_with_few_requests_is_admitted_while_another_fills_the_node(
    stand: Stand, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The busy user still gets the node's whole limit."""
    monkeypatch.setattr(overload, "RESERVED_PER_USER", 2)
    admin = Admin(stand)
    busy = await admin.add_user("busy", write=[b""])
    modest = await admin.add_user("modest", write=[b""])
    stub = stand.stub("n1")
    await stub.Put(PUT, timeout=5)
    stand.network.slow("n1", "n2", 200)
    stand.network.slow("n1", "n3", 200)
    flood = [stub.Put(PUT, metadata=busy.metadata, timeout=5) for _ in range(12)]
    delete = stub.Delete(kv_pb2.DeleteRequest(key=b"other"), metadata=modest.metadata, timeout=5)
    put = stub.Put(PUT, metadata=modest.metadata, timeout=5)
    assert [await outcome(put), await outcome(delete)] == ["OK", "OK"]
    assert Counter([await outcome(call) for call in flood]) == {"OK": 8, "OVERLOADED": 4}


@on_a_stand()
async def test_server_bounds_a_wait_and_the_sdk_asks_again(stand: Stand, kv: AsyncClient) -> None:
    """The caller's deadline is far later than the bound."""
    get = await waiting_get(stand)
    raw = [stand.stub("n1").Get(get, timeout=3_000)]
    raw.append(stand.stub("n1").Batch(kv_pb2.BatchRequest(operations=[{"get": get}]), timeout=3_000))
    patient = asyncio.ensure_future(kv.session(get.session).get(KEY, timeout=3_000))
    await asyncio.sleep(limits.REQUEST_WAIT_S_MAX + 1)
    assert [call.done() for call in raw] == [True, True]
    await advance(kv)
    assert (await patient).text == "new"


@on_a_stand()
async def test_read_that_has_waited_long_is_not_woken_by_every_write(
    stand: Stand, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise thousands of waiting reads would multiply the cost of each write."""
    request = kv_pb2.GetRequest(key=KEY, consistency=SESSION, session=await future_session(stand, 10_000))
    call = stand.stub("n1").Get(request, timeout=20)
    await asyncio.sleep(5)
    checks: list[object] = []
    is_served_by = session.is_served_by
    monkeypatch.setattr(session, "is_served_by", lambda *args: checks.append(args) or is_served_by(*args))  # type: ignore[func-returns-value]
    await advance(kv)
    assert len(checks) < 5
    call.cancel()


@on_a_stand()
async def test_user_with_few_watches_gets_one_while_another_holds_all(
    stand: Stand, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The busy user still gets the node's whole limit."""
    monkeypatch.setattr(limits, "WATCHES_MAX", 10)
    monkeypatch.setattr(limits, "WATCHES_RESERVED_PER_USER", 2)
    admin = Admin(stand)
    watches = stand.node("n1").watches
    calls = []
    for user, expected in (("busy", 10), ("modest", 11)):
        token = await admin.add_user(user, read=[PREFIX])
        calls.append(stand.stub("n1").Watch(metadata=token.metadata))
        for number in range(12):
            await calls[-1].write(kv_pb2.WatchRequest(watch=number + 1, key=KEY))
        await asyncio.sleep(0.5)
        assert watches.count == expected


# ---- renewals -------------------------------------------------------------------------------------------------------


async def grant(stand: Stand, node: str = "n1") -> int:
    """Return the id of a new lease."""
    return int((await stand.stub(node).Grant(kv_pb2.GrantRequest(key=KEY, ttl_ms=600_000), timeout=5)).lease)


@on_a_stand()
async def test_unknown_and_repeated_leases_take_no_room_in_the_log(stand: Stand, kv: AsyncClient) -> None:
    """The unknown leases are reported as ended."""
    lease = await grant(stand)
    unknown = [lease + (number << 20) for number in range(1, 2_000)]
    size_before = stand.node("n1").log.size_bytes
    for leases in (unknown, [*unknown, *2_000 * [lease]]):
        response = await stand.stub("n1").Renew(kv_pb2.RenewRequest(leases=leases), timeout=5)
        assert list(response.ended) == unknown
    assert stand.node("n1").log.size_bytes - size_before < 2_048


@on_a_stand()
async def test_deposed_leader_does_not_report_a_newer_lease_as_ended(stand: Stand, kv: AsyncClient) -> None:
    """The old leader has not yet noticed that another node leads."""
    stand.cut_off("n1")
    stand.nodes["n1"].group.pause()  # type: ignore[union-attr]
    await stand.until(lambda: stand.leader().name != "n1")
    lease = await grant(stand, stand.leader().name)
    old = stand.node("n1")
    assert old.replicas[0].is_leader
    renewal = asyncio.ensure_future(old.kv.renew(kv_pb2.RenewRequest(leases=[lease]), RequestContext(old.loop.time() + 5)))
    await asyncio.sleep(0.1)
    stand.network.heal()
    stand.nodes["n1"].group.resume()  # type: ignore[union-attr]
    with contextlib.suppress(KvnodeError):
        assert not (await renewal).ended


@on_a_stand()
async def test_new_leader_renews_a_lease_whose_grant_it_has_not_applied_yet(stand: Stand, kv: AsyncClient) -> None:
    """The renewal waits for the first entry of the new term."""
    lease = await grant(stand)
    stand.nodes["n1"].kill()
    stand.network.slow("n2", "n3", 100)
    stand.network.slow("n3", "n2", 100)
    await stand.until(lambda: any(stand.node(name).replicas[0].is_leader for name in ("n2", "n3")))
    node = stand.node(stand.leader().name)
    assert lease not in node.replicas[0].machine.expiry.leases.living
    response = await stand.stub(node.me.node).Renew(kv_pb2.RenewRequest(leases=[lease]), timeout=5)
    assert not response.ended
    assert response.served.revision > node.replicas[0].raft.term_start_index


@pytest.mark.parametrize("authenticated", [False, True])
@on_a_stand()
async def test_flood_of_renewals_is_limited_and_keeps_nobody_else_out(
    stand: Stand, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, authenticated: bool
) -> None:
    """The limit applies to a user, or to a connection if the caller is anonymous."""
    monkeypatch.setattr(limits, "RENEWALS_PER_CALLER_MAX", 20 * (limits.RENEW_CALL_WEIGHT + 2))
    admin = Admin(stand)
    metadata = (await admin.add_user("greedy", write=[b""])).metadata if authenticated else ()
    request = kv_pb2.RenewRequest(leases=[await grant(stand)])
    greedy = kv_pb2_grpc.KVStub(admin.channel("n1", "greedy"))
    other = stand.stub("n1")
    await asyncio.gather(other.Put(PUT, timeout=5), greedy.Put(PUT, timeout=5))
    stand.network.slow("n1", "n2", 200)
    stand.network.slow("n1", "n3", 200)
    flood = [greedy.Renew(request, metadata=metadata, timeout=5) for _ in range(30)]
    await asyncio.sleep(0.01)
    others = [other.Put(PUT, timeout=5), other.Renew(request, timeout=5)]
    assert [await outcome(call) for call in others] == ["OK", "OK"]
    assert Counter([await outcome(call) for call in flood]) == {"OK": 20, "OVERLOADED": 10}
    assert await outcome(greedy.Renew(request, metadata=metadata, timeout=5)) == "OK"

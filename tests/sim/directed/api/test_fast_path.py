"""Tests the fast path for puts, gets and batches, and its admission control.

The fast path must respond like the slow path, and fall back to it whenever a request has to wait.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.api.admission import IN_FLIGHT_LIMIT_MIN, WAIT_S_MAX, WINDOW, AdmissionController
from kvnode.errors import Corrupt
from kvnode.runtime.request_context import RequestContext
from kvnode.server import build_fast_path
from tests.support.in_memory_cluster import InMemoryCluster, on_in_memory_cluster
from tests.support.node_services import dispatch
from tests.support.state_machine import part, put, txn, txn_to_proto

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
DEADLINE_S = 5.0


class FakeCall:
    """A fake `kvwire.ServerCall` with the members that an inline handler uses."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, metadata: tuple[Any, ...] = (), timeout: float = DEADLINE_S
    ) -> None:
        self.head = SimpleNamespace(metadata=metadata)
        self.protocol = SimpleNamespace(peer="ipv4:127.0.0.1:5555")
        self.deadline = loop.time() + timeout
        self.ended: asyncio.Future[tuple[int, bytes, str]] = loop.create_future()
        self.handed_over = False

    @property
    def done(self) -> bool:
        return self.ended.done()

    def respond(self, data: bytes) -> None:
        self.ended.set_result((0, data, ""))

    def finish(self, code: int, details: str = "", metadata: Any = ()) -> None:
        self.ended.set_result((code, b"", details))

    def shed_connection(self, ending: bytes, is_wanted: Any) -> None:
        self.sheds = is_wanted

    def serve(self) -> None:
        self.handed_over = True

    def add_done_callback(self, callback: Any) -> None:
        self.ended.add_done_callback(callback)


def method_of(request: Any) -> str:
    """Return the method name for a request, such as "put" for a `PutRequest`."""
    return type(request).__name__.removesuffix("Request").lower()


async def call_fast_path(node: Any, request: Any, **options: Any) -> FakeCall:
    """Send a request through the fast path, and return the call when it has completed."""
    call = FakeCall(node.loop, **options)
    assert getattr(build_fast_path(node), method_of(request))(call, request.SerializeToString())
    await call.ended
    return call


def leader_of(nodes: InMemoryCluster, key: bytes) -> Any:
    """Return the node that leads the key's shard."""
    return nodes.leader(nodes.nodes["n1"].core.shard_map.shard_of(key))


@on_in_memory_cluster
async def test_fast_path_responses_match_the_slow_path(nodes: InMemoryCluster) -> None:
    """The comparison leaves out the values that change between two calls, such as timestamps."""
    node = leader_of(nodes, b"k")
    requests = [
        kv_pb2.PutRequest(key=b"k", value=b"v"),
        kv_pb2.PutRequest(key_text="k", value_text="w"),
        kv_pb2.PutRequest(key=b"k", value=b"v", consistency=EVENTUAL),
        kv_pb2.GetRequest(key=b"k"),
        kv_pb2.GetRequest(key=b"k", consistency=EVENTUAL),
        kv_pb2.GetRequest(key=b"nothing"),
    ]
    for request in requests:
        method = method_of(request)
        served_by = leader_of(nodes, request.key or b"k")
        fast = type(getattr(kv_pb2, f"{method.capitalize()}Response")()).FromString(
            (await call_fast_path(served_by, request)).ended.result()[1]
        )
        context = RequestContext(node.loop.time() + DEADLINE_S)
        slow = await dispatch(served_by.kv, type(request).FromString(request.SerializeToString()), context)
        assert {field.name for field, _ in fast.ListFields()} == {
            field.name for field, _ in slow.ListFields()
        }
        assert (fast.served.node, fast.served.role) == (slow.served.node, slow.served.role)
        assert fast.served.consistency == slow.served.consistency
        if method == "get":
            assert (fast.found, fast.value, fast.revision) == (
                slow.found,
                slow.value,
                slow.revision,
            )


@on_in_memory_cluster
async def test_fast_path_declines_unsupported_requests(nodes: InMemoryCluster) -> None:
    """The call stays open, so that the slow path can serve it."""
    leader = leader_of(nodes, b"k")
    follower = next(node for node in nodes.nodes.values() if node is not leader)
    put = kv_pb2.PutRequest(key=b"k", value=b"v")
    get = kv_pb2.GetRequest(key=b"k")
    for node, request, options in (
        (follower, put, {}),
        (follower, get, {}),
        (leader, kv_pb2.PutRequest(), {}),
        (leader, kv_pb2.PutRequest(key=b"k", request={}), {}),
        (
            leader,
            kv_pb2.PutRequest(key=b"k", consistency=EVENTUAL, request={"session": bytes(16), "sequence": 1}),
            {},
        ),
        (leader, kv_pb2.PutRequest(key=b"k", session=b"nonsense"), {}),
        (leader, kv_pb2.PutRequest(key=b"k", consistency=EVENTUAL, acks=2), {}),
        (leader, kv_pb2.GetRequest(key=b"k", text=True), {}),
        (leader, kv_pb2.GetRequest(key=b"k", consistency=kv_pb2.CONSISTENCY_SESSION), {}),
        (leader, put, {"metadata": (("kvnode-hops", "1"),)}),
        (leader, put, {"metadata": (("x-kvnode-timing", "1"),)}),
        (leader, put, {"timeout": 0.1}),
    ):
        call = FakeCall(node.loop, **options)
        assert not getattr(build_fast_path(node), method_of(request))(call, request.SerializeToString()), (
            request
        )
        assert not call.done
    assert not build_fast_path(leader).put(FakeCall(leader.loop), b"\xff")  # type: ignore[arg-type]


@on_in_memory_cluster
async def test_fast_path_falls_back_for_a_key_locked_by_a_transaction(nodes: InMemoryCluster) -> None:
    """A put and a get that follow a prepare entry in the log must not bypass the transaction's lock."""
    node = leader_of(nodes, b"k")
    shard = node.core.shard_map.shard_of(b"k")
    vote = replication_pb2.PrepareCommand(
        transaction=txn_to_proto(txn(1, 10)), anchor=shard, participants=[shard], part=part(put(b"k", b"new"))
    )
    context = RequestContext(node.loop.time() + DEADLINE_S)
    fast_path = build_fast_path(node)
    voting = asyncio.ensure_future(
        node.serving.local.propose(node.replicas[shard], replication_pb2.Command(prepare=vote), context)
    )
    await asyncio.sleep(0)
    assert not voting.done()
    writing = FakeCall(node.loop)
    reading = FakeCall(node.loop)
    assert fast_path.put(writing, kv_pb2.PutRequest(key=b"k", value=b"v").SerializeToString())  # type: ignore[arg-type]
    await voting
    assert fast_path.get(reading, kv_pb2.GetRequest(key=b"k").SerializeToString())  # type: ignore[arg-type]
    await nodes.until(lambda: all(call.done or call.handed_over for call in (writing, reading)))
    assert [(call.handed_over, call.done) for call in (writing, reading)] == [(True, False)] * 2
    assert not fast_path.put(FakeCall(node.loop), kv_pb2.PutRequest(key=b"k", value=b"v").SerializeToString())  # type: ignore[arg-type]


@on_in_memory_cluster
async def test_uncommitted_write_fails_with_unknown_outcome_at_its_deadline(nodes: InMemoryCluster) -> None:
    """The error is the same as on the slow path, and is sent shortly before the client's deadline."""
    leader = leader_of(nodes, b"k")
    nodes.cut_off |= set(nodes.nodes)
    began = leader.loop.time()
    call = await call_fast_path(leader, kv_pb2.PutRequest(key=b"k", value=b"v"), timeout=0.23)
    assert leader.loop.time() - began == pytest.approx(0.207, abs=0.006)
    code, _, details = call.ended.result()
    assert (code, "may or may not take effect" in details) == (14, True)
    outcomes = leader.core.telemetry.recorder.outcomes
    assert outcomes["put", STRONG, "OUTCOME_UNKNOWN"] == 1


@on_in_memory_cluster
async def test_batch_returns_a_result_for_each_operation(nodes: InMemoryCluster) -> None:
    """The batch mixes local, forwarded and invalid operations."""
    keys = [b"key-%d" % number for number in range(12)]
    request = kv_pb2.BatchRequest()
    for key in keys:
        request.operations.add(put=kv_pb2.PutRequest(key=key, value=key))
    request.operations.add(put=kv_pb2.PutRequest())
    request.operations.add(range=kv_pb2.RangeRequest(prefix=b"key-"))
    request.operations.add()
    node = leader_of(nodes, keys[0])
    call = await call_fast_path(node, request)
    response = kv_pb2.BatchResponse.FromString(call.ended.result()[1])
    kinds = [result.WhichOneof("result") for result in response.results]
    assert kinds == ["put"] * len(keys) + ["error", "range", "error"]
    assert node.kv.in_flight == 0
    got = kv_pb2.BatchRequest(
        operations=[kv_pb2.BatchOperation(get=kv_pb2.GetRequest(key=key)) for key in keys]
    )
    answer = kv_pb2.BatchResponse.FromString((await call_fast_path(node, got)).ended.result()[1])
    assert [result.get.value for result in answer.results] == keys


@on_in_memory_cluster
async def test_cancelled_put_is_counted_and_gets_no_response(nodes: InMemoryCluster) -> None:
    """The write still takes effect."""
    leader = leader_of(nodes, b"k")
    call = FakeCall(leader.loop)
    assert build_fast_path(leader).put(call, kv_pb2.PutRequest(key=b"k", value=b"v").SerializeToString())  # type: ignore[arg-type]
    call.finish(1)
    await nodes.until(lambda: leader.kv.in_flight == 0)
    assert leader.core.telemetry.recorder.outcomes["put", STRONG, "CANCELLED"] == 1
    found = await leader.kv.get(kv_pb2.GetRequest(key=b"k"), RequestContext(leader.loop.time() + DEADLINE_S))
    assert found.value == b"v"


@on_in_memory_cluster
async def test_error_while_building_a_response_fails_only_that_call(nodes: InMemoryCluster) -> None:
    """After a corrupt row or an unexpected exception, the node keeps serving later requests."""
    node = leader_of(nodes, b"k")
    store: Any = node.env.store

    def failing_get(shard: int, key: bytes) -> Any:
        if key.endswith(b"k"):
            raise Corrupt("a row")
        raise ValueError("a bug")

    store.get = failing_get
    for consistency in (STRONG, EVENTUAL):
        call = FakeCall(node.loop)
        accepted = build_fast_path(node).get(
            call, kv_pb2.GetRequest(key=b"k", consistency=consistency).SerializeToString()
        )  # type: ignore[arg-type]
        if accepted:
            assert (await call.ended)[0] == Corrupt.code
    fast_path = build_fast_path(node)
    calls = [FakeCall(node.loop) for _ in range(100)]
    with capture_logs() as logs:
        for call in calls:
            assert fast_path.get(
                call, kv_pb2.GetRequest(key=b"other", consistency=EVENTUAL).SerializeToString()
            )  # type: ignore[arg-type]
        assert {(await call.ended)[0] for call in calls} == {13}
    assert len(logs) == len(calls)
    del store.get
    assert (await call_fast_path(node, kv_pb2.GetRequest(key=b"k"))).ended.result()[0] == 0


@on_in_memory_cluster
async def test_batch_counts_as_one_request_in_flight(nodes: InMemoryCluster) -> None:
    """A large batch therefore does not cause other requests to be rejected."""
    node = leader_of(nodes, b"k")
    batch = kv_pb2.BatchRequest(
        operations=[kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=b"k", value=b"v"))] * 1_000
    )
    call = FakeCall(node.loop)
    assert build_fast_path(node).batch(call, batch.SerializeToString())  # type: ignore[arg-type]
    assert node.kv.in_flight == 1
    await call.ended
    assert node.kv.in_flight == 0


@on_in_memory_cluster
async def test_rejected_connection_is_shed_to_leave_capacity_for_others(nodes: InMemoryCluster) -> None:
    """The node sheds and counts the connection's calls until half of the admission limit is free.

    Other connections are served as soon as there is any capacity.
    """
    node = leader_of(nodes, b"k")
    get = kv_pb2.GetRequest(key=b"k")
    node.kv.admission.in_flight = IN_FLIGHT_LIMIT_MIN
    rejected = await call_fast_path(node, get)
    node.kv.admission.in_flight = IN_FLIGHT_LIMIT_MIN // 2
    assert rejected.sheds(node.loop.time())
    assert (await call_fast_path(node, get)).ended.result()[0] == 0
    node.kv.admission.in_flight = 0
    assert not rejected.sheds(node.loop.time())
    assert node.core.telemetry.recorder.series["get", 0].outcomes == {"OVERLOADED": 2}


@on_in_memory_cluster
async def test_rejected_peer_connection_is_not_shed(nodes: InMemoryCluster) -> None:
    """A peer forwards the requests of all its clients, including those that send few."""
    node = leader_of(nodes, b"k")
    node.kv.admission.in_flight = IN_FLIGHT_LIMIT_MIN
    rejected = await call_fast_path(node, kv_pb2.GetRequest(key=b"k"), metadata=(("kvnode-hops", "1"),))
    assert not hasattr(rejected, "sheds")


def test_admission_rejects_requests_that_cannot_complete_in_time() -> None:
    """The limit is the number of requests that complete in `WAIT_S_MAX`, but never below a minimum."""
    overload = AdmissionController("n1", lambda: 1)
    for _ in range(IN_FLIGHT_LIMIT_MIN):
        assert not overload.should_reject(0.0)
        overload.begin()
    assert overload.should_reject(0.01)
    for number in range(int(20 * WINDOW * 10_000)):  # Complete 10,000 requests per second.
        now = number / 10_000
        overload.end()
        overload.begin()
        overload.should_reject(now)
    assert not overload.should_reject(now)
    assert not overload.should_reject(now, waiting=int(WAIT_S_MAX * 9_000) - IN_FLIGHT_LIMIT_MIN)
    assert overload.should_reject(now, waiting=int(WAIT_S_MAX * 6_000) - IN_FLIGHT_LIMIT_MIN, is_flood=True)
    assert overload.should_reject(now, waiting=int(WAIT_S_MAX * 11_000) - IN_FLIGHT_LIMIT_MIN)

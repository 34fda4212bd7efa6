"""Tests a `KV` request from its admission to its response: queueing, deadlines, locks and cancellation."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode import limits
from kvnode.api.admission import IN_FLIGHT_LIMIT_MIN, WAIT_S_MAX, WINDOW, AdmissionController
from kvnode.api.client_calls import WireCall
from kvnode.errors import Corrupt, InvalidRequest, KvnodeError, OutcomeUnknown, Overloaded
from kvnode.memory_budget import MemoryBudget
from kvnode.node import Node
from kvnode.protocol.raft import leader as raft_leader
from kvnode.routing import coroutines
from kvnode.runtime.request_context import RequestContext
from tests.support.in_memory_cluster import InMemoryCluster, on_in_memory_cluster
from tests.support.messages import to_generated
from tests.support.node_services import KV_METHODS, PEER, serve
from tests.support.state_machine import part, put, txn, txn_to_proto

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
SESSION = kv_pb2.CONSISTENCY_SESSION
PUT = kv_pb2.PutRequest(key=b"k", value=b"v")
GET = kv_pb2.GetRequest(key=b"k")


def shard_of(nodes: InMemoryCluster, key: bytes) -> int:
    return nodes.nodes["n1"].core.shard_map.shard_of(key)


def leader_of(nodes: InMemoryCluster, key: bytes) -> Node:
    """Return the node that leads the key's shard."""
    return nodes.leader(shard_of(nodes, key))


def follower_of(nodes: InMemoryCluster, key: bytes) -> Node:
    """Return a node that does not lead the key's shard."""
    return next(node for node in nodes.nodes.values() if node is not leader_of(nodes, key))


def start(node: Node, request: Any) -> asyncio.Task[Any]:
    """Serve a request in a task, which starts in the next loop iteration."""
    return asyncio.ensure_future(serve(node.kv, request))


async def propose(node: Node, shard: int, **command: Any) -> None:
    """Propose a command to the shard's log, as a remote coordinator's request would."""
    generated = to_generated(replication_pb2.Command(**command))
    await coroutines.propose(
        node.serving.kv.services, node.replicas[shard], generated, RequestContext(node.loop.time() + 5)
    )


@on_in_memory_cluster
async def test_leader_and_follower_serve_every_kind_of_put_and_get(nodes: InMemoryCluster) -> None:
    """A follower forwards a strong put, and serves everything else itself."""
    leader = leader_of(nodes, b"k")
    for node in (leader, follower_of(nodes, b"k")):
        me = node.config.node.name
        written = await serve(node.kv, kv_pb2.PutRequest(key_text="k", value_text=me))
        assert (written.served.node, written.served.consistency) == (leader.config.node.name, STRONG)
        for consistency in (STRONG, SESSION, EVENTUAL):
            get = kv_pb2.GetRequest(
                key=b"k", consistency=consistency, session=written.served.session, text=True
            )
            found = await serve(node.kv, get)
            assert (found.found, found.value_text, found.revision) == (True, me, written.revision)
            assert (found.served.node, found.served.consistency) == (me, consistency)
            assert (found.served.role == written.served.role) == (node is leader)
        assert not (await serve(node.kv, kv_pb2.GetRequest(key=b"nothing"))).found
        for acks in (1, 2):
            accepted = await serve(node.kv, kv_pb2.PutRequest(key=b"e", consistency=EVENTUAL, acks=acks))
            assert (accepted.served.node, accepted.served.consistency) == (me, EVENTUAL)
            assert accepted.operation_id
            assert accepted.acks >= acks


@on_in_memory_cluster
async def test_invalid_put_is_rejected_and_leaves_nothing_in_flight(nodes: InMemoryCluster) -> None:
    node = leader_of(nodes, b"k")
    for request in (
        kv_pb2.PutRequest(),
        kv_pb2.PutRequest(key=b"k", request={}),
        kv_pb2.PutRequest(key=b"k", consistency=EVENTUAL, request={"session": bytes(16), "sequence": 1}),
        kv_pb2.PutRequest(key=b"k", session=b"nonsense"),
    ):
        with pytest.raises(InvalidRequest):
            await serve(node.kv, request)
    with pytest.raises(InvalidRequest, match="cannot be parsed"):
        KV_METHODS["Put"].parse(b"\xff")
    assert node.kv.in_flight == 0
    assert not (await serve(node.kv, GET)).found


@on_in_memory_cluster
async def test_requests_wait_for_a_key_locked_by_a_transaction(nodes: InMemoryCluster) -> None:
    """The first put follows the prepare entry in the log, so it finds the lock only when it is applied."""
    node = leader_of(nodes, b"k")
    shard = shard_of(nodes, b"k")
    transaction = txn_to_proto(txn(1, 10))
    vote = replication_pb2.PrepareCommand(
        transaction=transaction, anchor=shard, participants=[shard], part=part(put(b"k", b"new"))
    )
    voting = asyncio.ensure_future(propose(node, shard, prepare=vote))
    early = start(node, PUT)
    await asyncio.sleep(0)
    assert len(node.replicas[shard].proposals) == 2
    await voting
    reading = start(node, GET)
    late = start(node, PUT)
    await nodes.until(lambda: node.serving.local.locks.waiting(shard) == 3)
    assert not any(call.done() for call in (early, reading, late))
    decision = replication_pb2.DecideCommand(transaction=transaction, commit=True, succeeded=True)
    await propose(node, shard, decide=decision)
    decided_at = node.replicas[shard].applied
    assert (await reading).value == b"new"
    assert decided_at < (await early).revision < (await late).revision


@on_in_memory_cluster
async def test_uncommitted_write_fails_with_unknown_outcome_at_its_deadline(nodes: InMemoryCluster) -> None:
    """The error is sent shortly before the client's deadline."""
    leader = leader_of(nodes, b"k")
    nodes.cut_off |= set(nodes.nodes)
    began = leader.loop.time()
    with pytest.raises(OutcomeUnknown, match="may or may not take effect"):
        await serve(leader.kv, PUT, 0.23)
    assert leader.loop.time() - began == pytest.approx(0.207, abs=0.006)
    assert leader.core.telemetry.recorder.outcomes["put", STRONG, "OUTCOME_UNKNOWN"] == 1


@on_in_memory_cluster
async def test_requests_that_arrive_during_a_leadership_transfer_succeed(nodes: InMemoryCluster) -> None:
    """The old leader holds a put until the transfer ends, and then forwards it to its successor."""
    old = leader_of(nodes, b"k")
    successor = follower_of(nodes, b"k").config.node.name
    await serve(old.kv, PUT)
    shard = shard_of(nodes, b"k")
    raft_leader.start_transfer(old.replicas[shard].raft, successor, old.loop.time())
    old.serving.local.driver.wake(shard)
    writing = start(old, PUT)
    reads = [start(node, GET) for node in nodes.nodes.values()]
    assert (await writing).served.node == successor
    assert [(await read).value for read in reads] == 3 * [b"v"]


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
    response = await serve(node.kv, request)
    kinds = [result.WhichOneof("result") for result in response.results]
    assert kinds == ["put"] * len(keys) + ["error", "range", "error"]
    assert node.kv.in_flight == 0
    answer = await serve(node.kv, kv_pb2.BatchRequest(operations=[{"get": {"key": key}} for key in keys]))
    assert [result.get.value for result in answer.results] == keys


@on_in_memory_cluster
async def test_cancelled_put_is_counted_and_still_takes_effect(nodes: InMemoryCluster) -> None:
    leader = leader_of(nodes, b"k")
    call = start(leader, PUT)
    await asyncio.sleep(0)
    assert leader.kv.in_flight == 1
    call.cancel()
    await nodes.until(lambda: leader.kv.in_flight == 0)
    assert leader.core.telemetry.recorder.outcomes["put", STRONG, "CANCELLED"] == 1
    assert (await serve(leader.kv, GET)).value == b"v"


@on_in_memory_cluster
async def test_burst_starts_in_groups_and_in_order(nodes: InMemoryCluster) -> None:
    """A put that is cancelled while it is queued is never proposed."""
    leader = leader_of(nodes, b"k")
    log = leader.replicas[shard_of(nodes, b"k")].raft.log
    before = log.last_index
    calls = [start(leader, PUT) for _ in range(128)]
    await asyncio.sleep(0)
    assert leader.kv.in_flight == len(calls)
    assert 16 < log.last_index - before <= 40
    calls.pop().cancel()
    assert [(await call).revision for call in calls] == list(range(before + 1, before + 1 + len(calls)))
    assert (leader.kv.in_flight, log.last_index - before) == (0, len(calls))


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
        with pytest.raises(KvnodeError) as failure:
            await serve(node.kv, kv_pb2.GetRequest(key=b"k", consistency=consistency))
        assert failure.value.code == Corrupt.code
    with capture_logs() as logs:
        calls = [start(node, kv_pb2.GetRequest(key=b"other", consistency=EVENTUAL)) for _ in range(100)]
        errors: list[Any] = await asyncio.gather(*calls, return_exceptions=True)
    assert {error.code for error in errors} == {KvnodeError.code}
    assert len(logs) == len(calls)
    del store.get
    assert not (await serve(node.kv, GET)).found


@on_in_memory_cluster
async def test_batch_counts_as_one_request_in_flight(nodes: InMemoryCluster) -> None:
    """A large batch therefore does not cause other requests to be rejected."""
    node = leader_of(nodes, b"k")
    call = start(node, kv_pb2.BatchRequest(operations=[kv_pb2.BatchOperation(put=PUT)] * 1_000))
    await asyncio.sleep(0)
    assert node.kv.in_flight == 1
    await call
    assert node.kv.in_flight == 0


class FakeServerCall:
    """A fake `kvwire.ServerCall` with the members that a rejection uses."""

    def __init__(self) -> None:
        self.head = SimpleNamespace(metadata=())
        self.protocol = SimpleNamespace(peer=PEER, auth_context={})
        self.deadline = None

    def finish(self, code: int, details: str = "", metadata: Any = ()) -> None:
        self.code = code

    def shed_connection(self, ending: bytes, is_wanted: Any) -> None:
        self.sheds = is_wanted


@on_in_memory_cluster
async def test_rejected_flow_is_shed_while_others_are_served(nodes: InMemoryCluster) -> None:
    """The node counts the calls that it sheds."""
    node = leader_of(nodes, b"k")
    rejected: Any = FakeServerCall()
    call = WireCall(rejected)
    node.kv.admission.direct.add("flood", IN_FLIGHT_LIMIT_MIN)
    node.kv.serve(KV_METHODS["Get"], call, "", "flood", b"", lambda _: pytest.fail("the request was parsed"))
    assert rejected.code == Overloaded.code
    assert rejected.sheds(node.loop.time())
    await serve(node.kv, GET)
    node.kv.admission.direct.release("flood")
    assert not rejected.sheds(node.loop.time())
    assert node.core.telemetry.recorder.series["get", 0].outcomes == {"OVERLOADED": 2}


@on_in_memory_cluster
async def test_forwarded_request_keeps_its_flow(nodes: InMemoryCluster) -> None:
    """A peer forwards the requests of all its clients, including those that send few."""
    leader_of(nodes, b"k").kv.admission.forwarded.add(
        "heavy", limits.FORWARDS_IN_FLIGHT_MAX + limits.PARKED_MAX
    )
    follower = follower_of(nodes, b"k")
    with pytest.raises(Overloaded):
        await serve(follower.kv, PUT, flow="heavy")
    assert (await serve(follower.kv, PUT, flow="light")).revision


def test_admission_rejects_requests_that_cannot_complete_in_time() -> None:
    """The limit is the number of requests that complete in `WAIT_S_MAX`, but never below a minimum."""
    overload = AdmissionController("n1", MemoryBudget())
    for _ in range(IN_FLIGHT_LIMIT_MIN):
        assert overload.admits("flow", 0, 0.0)
        overload.direct.add("flow")
    assert not overload.admits("flow", 0, 0.01)
    for number in range(int(20 * WINDOW * 10_000)):  # Complete 10,000 requests per second.
        overload.done += 1
        overload.admits("flow", 0, number / 10_000)
    assert overload.limit == pytest.approx(WAIT_S_MAX * 10_000, rel=0.01)


def test_light_flow_is_admitted_while_the_limit_falls() -> None:
    overload = AdmissionController("n1", MemoryBudget())
    overload.admits("heavy", 0, 1.0)
    overload.done = 10_000
    assert overload.admits("heavy", 0, 1.0 + WINDOW)
    overload.direct.add("heavy", overload.limit)
    for window in range(2, 10):
        now = 1.0 + window * WINDOW
        assert (overload.admits("heavy", 0, now), overload.admits("light", 0, now)) == (False, True)
    assert overload.limit == IN_FLIGHT_LIMIT_MIN

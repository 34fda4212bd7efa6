"""The short way of puts and gets: the same answers as the ordinary one, and the ordinary one wherever something must be waited
for."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.api.admission import UNDER_WAY_MIN, WAIT_S_MAX, WINDOW, AdmissionController
from kvnode.api.fast_path import FastPath
from kvnode.errors import Corrupt
from kvnode.runtime.request_context import RequestContext
from tests.support.in_memory_cluster import InMemoryCluster, on_in_memory_cluster
from tests.support.node_services import dispatch
from tests.support.state_machine import named, part, put, txn

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
DEADLINE_S = 5.0


class Call:
    """As much of `kvwire.ServerCall` as a prompt needs."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, metadata: tuple[Any, ...] = (), timeout: float = DEADLINE_S
    ) -> None:
        self.head = SimpleNamespace(metadata=metadata)
        self.link = SimpleNamespace(peer="ipv4:127.0.0.1:5555")
        self.deadline = loop.time() + timeout
        self.ended: asyncio.Future[tuple[int, bytes, str]] = loop.create_future()
        self.handed_over = False

    @property
    def is_over(self) -> bool:
        return self.ended.done()

    def respond(self, data: bytes) -> None:
        self.ended.set_result((0, data, ""))

    def finish(self, code: int, details: str = "", metadata: Any = ()) -> None:
        self.ended.set_result((code, b"", details))

    def shed_alike(self, ending: bytes, is_wanted: Any) -> None:
        self.sheds = is_wanted

    def serve(self) -> None:
        self.handed_over = True

    def add_done_callback(self, callback: Any) -> None:
        self.ended.add_done_callback(callback)


def method_of(request: Any) -> str:
    """ "put" of a `PutRequest`."""
    return type(request).__name__.removesuffix("Request").lower()


async def shortly(node: Any, request: Any, **options: Any) -> Call:
    """A request that is taken by the short way, once it is answered."""
    call = Call(node.loop, **options)
    assert getattr(FastPath(node.kv), method_of(request))(call, request.SerializeToString())
    await call.ended
    return call


def leader_of(nodes: InMemoryCluster, key: bytes) -> Any:
    """The node that leads the key's shard."""
    return nodes.leader(nodes.nodes["n1"].core.shard_map.shard_of(key))


@on_in_memory_cluster
async def test_answers_are_those_of_the_ordinary_way(nodes: InMemoryCluster) -> None:
    """All but the clock's stamp and what has been written between the two."""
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
        short = type(getattr(kv_pb2, f"{method.capitalize()}Response")()).FromString(
            (await shortly(served_by, request)).ended.result()[1]
        )
        context = RequestContext(node.loop.time() + DEADLINE_S)
        ordinary = await dispatch(
            served_by.kv, type(request).FromString(request.SerializeToString()), context
        )
        assert {field.name for field, _ in short.ListFields()} == {
            field.name for field, _ in ordinary.ListFields()
        }
        assert (short.served.node, short.served.role) == (ordinary.served.node, ordinary.served.role)
        assert short.served.consistency == ordinary.served.consistency
        if method == "get":
            assert (short.found, short.value, short.revision) == (
                ordinary.found,
                ordinary.value,
                ordinary.revision,
            )


@on_in_memory_cluster
async def test_whatever_is_unusual_is_left_to_the_ordinary_way(nodes: InMemoryCluster) -> None:
    """Before anything has changed."""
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
        call = Call(node.loop, **options)
        assert not getattr(FastPath(node.kv), method_of(request))(call, request.SerializeToString()), request
        assert not call.is_over
    assert not FastPath(leader.kv).put(Call(leader.loop), b"\xff")  # type: ignore[arg-type]


@on_in_memory_cluster
async def test_key_that_a_transaction_locks_is_left_to_the_ordinary_way(nodes: InMemoryCluster) -> None:
    """A put whose lock came before it in the log, and a get behind the vote: neither is answered by what stood there before."""
    node = leader_of(nodes, b"k")
    shard = node.core.shard_map.shard_of(b"k")
    vote = replication_pb2.PrepareCommand(
        transaction=named(txn(1, 10)), anchor=shard, participants=[shard], part=part(put(b"k", b"new"))
    )
    context = RequestContext(node.loop.time() + DEADLINE_S)
    way = FastPath(node.kv)
    voting = asyncio.ensure_future(
        way.local.propose(way.local.replicas[shard], replication_pb2.Command(prepare=vote), context)
    )
    await asyncio.sleep(0)
    assert not voting.done()
    writing = Call(node.loop)
    reading = Call(node.loop)
    assert way.put(writing, kv_pb2.PutRequest(key=b"k", value=b"v").SerializeToString())  # type: ignore[arg-type]
    await voting
    assert way.get(reading, kv_pb2.GetRequest(key=b"k").SerializeToString())  # type: ignore[arg-type]
    await nodes.until(lambda: all(call.is_over or call.handed_over for call in (writing, reading)))
    assert [(call.handed_over, call.is_over) for call in (writing, reading)] == [(True, False)] * 2
    assert not way.put(Call(node.loop), kv_pb2.PutRequest(key=b"k", value=b"v").SerializeToString())  # type: ignore[arg-type]


@on_in_memory_cluster
async def test_write_that_nobody_confirms_is_unknown_when_its_time_is_over(nodes: InMemoryCluster) -> None:
    """A moment before its caller gives up, in the words of the ordinary way."""
    leader = leader_of(nodes, b"k")
    nodes.cut_off |= set(nodes.nodes)
    began = leader.loop.time()
    call = await shortly(leader, kv_pb2.PutRequest(key=b"k", value=b"v"), timeout=0.23)
    assert leader.loop.time() - began == pytest.approx(0.207, abs=0.006)
    code, _, details = call.ended.result()
    assert (code, "may or may not take effect" in details) == (14, True)
    outcomes = leader.env.telemetry.recorder.outcomes
    assert outcomes["put", STRONG, "OUTCOME_UNKNOWN"] == 1


@on_in_memory_cluster
async def test_batch_has_the_outcome_of_each_operation(nodes: InMemoryCluster) -> None:
    """Those that this node can serve, those that it must forward, and those that are wrong."""
    keys = [b"key-%d" % number for number in range(12)]
    request = kv_pb2.BatchRequest()
    for key in keys:
        request.operations.add(put=kv_pb2.PutRequest(key=key, value=key))
    request.operations.add(put=kv_pb2.PutRequest())
    request.operations.add(range=kv_pb2.RangeRequest(prefix=b"key-"))
    request.operations.add()
    node = leader_of(nodes, keys[0])
    call = await shortly(node, request)
    response = kv_pb2.BatchResponse.FromString(call.ended.result()[1])
    kinds = [result.WhichOneof("result") for result in response.results]
    assert kinds == ["put"] * len(keys) + ["error", "range", "error"]
    assert node.kv.in_flight == 0
    got = kv_pb2.BatchRequest(
        operations=[kv_pb2.BatchOperation(get=kv_pb2.GetRequest(key=key)) for key in keys]
    )
    answer = kv_pb2.BatchResponse.FromString((await shortly(node, got)).ended.result()[1])
    assert [result.get.value for result in answer.results] == keys


@on_in_memory_cluster
async def test_caller_that_has_gone_is_counted_and_not_answered(nodes: InMemoryCluster) -> None:
    """The write takes effect all the same."""
    leader = leader_of(nodes, b"k")
    call = Call(leader.loop)
    assert FastPath(leader.kv).put(call, kv_pb2.PutRequest(key=b"k", value=b"v").SerializeToString())  # type: ignore[arg-type]
    call.finish(1)
    await nodes.until(lambda: leader.kv.in_flight == 0)
    assert leader.env.telemetry.recorder.outcomes["put", STRONG, "CANCELLED"] == 1
    found = await leader.kv.get(kv_pb2.GetRequest(key=b"k"), RequestContext(leader.loop.time() + DEADLINE_S))
    assert found.value == b"v"


@on_in_memory_cluster
async def test_answer_that_cannot_be_made_fails_its_caller_alone(nodes: InMemoryCluster) -> None:
    """A damaged row, or a bug: the node goes on, and so do the requests behind it."""
    node = leader_of(nodes, b"k")
    store: Any = node.env.store

    def damaged(shard: int, key: bytes) -> Any:
        if key.endswith(b"k"):
            raise Corrupt("a row")
        raise ValueError("a bug")

    store.get = damaged
    for consistency in (STRONG, EVENTUAL):
        call = Call(node.loop)
        taken = FastPath(node.kv).get(
            call, kv_pb2.GetRequest(key=b"k", consistency=consistency).SerializeToString()
        )  # type: ignore[arg-type]
        if taken:
            assert (await call.ended)[0] == Corrupt.code
    way = FastPath(node.kv)
    calls = [Call(node.loop) for _ in range(100)]
    with capture_logs() as logs:
        for call in calls:
            assert way.get(call, kv_pb2.GetRequest(key=b"other", consistency=EVENTUAL).SerializeToString())  # type: ignore[arg-type]
        assert {(await call.ended)[0] for call in calls} == {13}
    assert len(logs) == len(calls)
    del store.get
    assert (await shortly(node, kv_pb2.GetRequest(key=b"k"))).ended.result()[0] == 0


@on_in_memory_cluster
async def test_batch_counts_as_one_request_under_way(nodes: InMemoryCluster) -> None:
    """However many operations it has: others are not refused for it."""
    node = leader_of(nodes, b"k")
    batch = kv_pb2.BatchRequest(
        operations=[kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=b"k", value=b"v"))] * 1_000
    )
    call = Call(node.loop)
    assert FastPath(node.kv).batch(call, batch.SerializeToString())  # type: ignore[arg-type]
    assert node.kv.in_flight == 1
    await call.ended
    assert node.kv.in_flight == 0


@on_in_memory_cluster
async def test_connection_that_was_refused_leaves_room_for_others(nodes: InMemoryCluster) -> None:
    """Its calls are shed, and counted, until half of the room is free; the others' are served as soon as there is any."""
    node = leader_of(nodes, b"k")
    get = kv_pb2.GetRequest(key=b"k")
    node.kv.overload.under_way = UNDER_WAY_MIN
    refused = await shortly(node, get)
    node.kv.overload.under_way = UNDER_WAY_MIN // 2
    assert refused.sheds(node.loop.time())
    assert (await shortly(node, get)).ended.result()[0] == 0
    node.kv.overload.under_way = 0
    assert not refused.sheds(node.loop.time())
    assert node.env.telemetry.recorder.series["get", 0].outcomes == {"OVERLOADED": 2}


@on_in_memory_cluster
async def test_peer_that_was_refused_is_not_taken_for_a_flood(nodes: InMemoryCluster) -> None:
    """It forwards for all its callers, also for those who ask for little."""
    node = leader_of(nodes, b"k")
    node.kv.overload.under_way = UNDER_WAY_MIN
    refused = await shortly(node, kv_pb2.GetRequest(key=b"k"), metadata=(("kvnode-hops", "1"),))
    assert not hasattr(refused, "sheds")


def test_overloaded_node_refuses_what_it_could_not_answer_in_time() -> None:
    """As many as it gets done in a while may wait, and some in any case."""
    overload = AdmissionController("n1", lambda: 1)
    for _ in range(UNDER_WAY_MIN):
        assert not overload.refuses(0.0)
        overload.begin()
    assert overload.refuses(0.01)
    for number in range(int(20 * WINDOW * 10_000)):  # Ten thousand a second.
        now = number / 10_000
        overload.end()
        overload.begin()
        overload.refuses(now)
    assert not overload.refuses(now)
    assert not overload.refuses(now, waiting=int(WAIT_S_MAX * 9_000) - UNDER_WAY_MIN)
    assert overload.refuses(now, waiting=int(WAIT_S_MAX * 6_000) - UNDER_WAY_MIN, is_flood=True)
    assert overload.refuses(now, waiting=int(WAIT_S_MAX * 11_000) - UNDER_WAY_MIN)

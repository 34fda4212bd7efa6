"""Fuzz tests of client requests: each must get a response or an error, and replicas must not diverge."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from google.protobuf import message_factory
from hypothesis import example, given
from hypothesis import strategies as st

from kvapi.v1 import cluster_pb2, keyspaces_pb2, kv_pb2
from kvnode.errors import InvalidRequest
from kvnode.routing import session
from kvnode.shard.superseded import operation_id, parse_operation_id
from tests.fuzz.cluster import NODES, Cluster, run_in_cluster
from tests.sim.cluster import simulated_cluster
from tests.support.hypothesis_profile import fuzz
from tests.support.node_services import cluster_service, serve
from tests.support.protobuf_strategies import keys, messages, names, numbers_64


def requests_of(file: Any, service: str) -> list[Any]:
    """Return the request types of a service."""
    return [
        message_factory.GetMessageClass(method.input_type)
        for method in file.DESCRIPTOR.services_by_name[service].methods
    ]


KV = requests_of(kv_pb2, "KV")
ADMIN = requests_of(cluster_pb2, "Cluster")
KV.remove(kv_pb2.WatchRequest)  # Watch is a streaming call and has its own test.
small = st.sampled_from((0, 0, 1, 2, 3))
request_ids = messages(
    kv_pb2.RequestId,
    {
        "session": st.sampled_from((b"c" * 16, b"d" * 16)),
        "sequence": small | numbers_64,
        "acknowledged": small,
        "started": numbers_64,
    },
)
plausible = {
    "consistency": st.sampled_from((0, 0, 0, 1, 1, 2, 3, 4)),
    "key": keys,
    "key_text": st.just(""),
    "value_text": st.just(""),
    "acks": small,
    "shard": st.integers(0, 1),
    "if_revision": small | numbers_64,
    "max_staleness_ms": st.sampled_from((0, 0, 1, 1000, 2**64 - 1)),
    "RequestId": request_ids,
    "ttl_ms": st.sampled_from((0, 0, 0, 100, 5_000, 2**64 - 1)),
    "lease": st.sampled_from((0, 0, 0, 0, 1_024, 2**63 - 1_024)),
    "sequential": st.sampled_from((False, False, False, True)),
}
in_transactions = {
    **plausible,
    "RangeRequest.start": st.just(b""),
    "RangeRequest.end": st.just(b""),
    "RangeRequest.shard": st.just(0),
    **{name: st.just(0) for name in ("consistency", "acks", "max_staleness_ms", "if_revision")},
    **{f"{name}Request.session": st.just(b"") for name in ("Put", "Get", "Delete", "Range")},
    **{f"{name}Request.request": st.just(kv_pb2.RequestId()) for name in ("Put", "Delete")},
}
requests = st.one_of(
    st.sampled_from(KV).flatmap(messages),
    st.sampled_from([*KV, *KV]).flatmap(lambda kind: messages(kind, plausible)),
    messages(kv_pb2.TxnRequest, in_transactions),
)


@pytest.mark.slow
@given(sent=st.lists(st.tuples(st.sampled_from(NODES), requests, st.integers(0, 3)), min_size=4, max_size=24))
@fuzz(12)
def test_arbitrary_client_requests_leave_replicas_equal(
    sent: list[tuple[str, Any, int]],
) -> None:
    """Every `KV` request gets a response or a documented error, on any node and with any hop count."""

    async def send(cluster: Cluster) -> None:
        for to, request, hops in sent:
            cluster.to_kv(to, request, hops)
            await cluster.world.sleep(0.002 * hops)

    run_in_cluster(send)


keyspace_requests = messages(
    keyspaces_pb2.KeyspaceRequest,
    {
        **dict.fromkeys(("key", "range_end"), st.sampled_from((b"a", b"b", b"c", b"\0")) | keys),
        **dict.fromkeys(
            ("ID", "TTL", "lease", "revision", "start_revision", "mod_revision", "limit", "list_shard"), small
        ),
        "keyspace": st.sampled_from(("active", "active", "following", "missing")),
        "importing": st.sampled_from((False, False, True)),
        "RequestId": request_ids,
    },
) | messages(keyspaces_pb2.KeyspaceRequest, {"keyspace": st.just("active")})


@pytest.mark.slow
@given(sent=st.lists(st.tuples(st.sampled_from(NODES), keyspace_requests), min_size=8, max_size=24))
@fuzz(12)
def test_arbitrary_keyspace_requests_leave_replicas_equal(sent: list[tuple[str, Any]]) -> None:
    async def send(cluster: Cluster) -> None:
        for name in ("active", "following"):
            create = keyspaces_pb2.KeyspaceRequest(keyspace=name, create={"following": name == "following"})
            await serve(cluster.node("n1").kv, create)
        for to, request in sent:
            cluster.to_kv(to, request)
            await cluster.world.sleep(0.005)

    run_in_cluster(send)


# ChangeMembers is excluded because removing a node legitimately stops it.
admin = st.sampled_from([item for item in ADMIN if item is not cluster_pb2.ChangeMembersRequest]).flatmap(
    lambda kind: messages(kind, {"shard": small, "to": st.sampled_from(NODES) | names})
)


@pytest.mark.slow
@given(sent=st.lists(st.tuples(st.sampled_from(NODES), admin | requests), min_size=4, max_size=16))
@fuzz(6)
def test_arbitrary_admin_requests_stop_no_node(sent: list[tuple[str, Any]]) -> None:
    """Every `Cluster` request, interleaved with client requests, gets a response or a documented error."""

    async def send(cluster: Cluster) -> None:
        for to, request in sent:
            if type(request) in KV:
                cluster.to_kv(to, request)
                continue
            service = cluster_service(cluster.node(to))
            handlers: dict[str, Any] = {
                "LocateRequest": service.topology.locate,
                "TopologyRequest": service.topology.topology,
                "MembersRequest": service.topology.members,
                "NodesRequest": service.members.nodes,
                "SplitStatusRequest": service.splits.status,
                "StatusRequest": service.status.status,
                "CompactRequest": service.status.compact,
                "TransferLeadershipRequest": service.shards.transfer_leadership,
                "SupersededRequest": service.shards.superseded,
                "QuarantinedRequest": service.quarantine.read,
                "DiscardQuarantinedRequest": service.quarantine.discard,
                "EventsRequest": service.diagnostics.events,
                "TransactionsRequest": service.transactions.list,
                "ResolveTransactionRequest": service.transactions.resolve,
                "StatsRequest": service.diagnostics.stats,
                "LatencyRequest": service.diagnostics.latency,
                "AvailabilityRequest": service.diagnostics.availability,
                "TracesRequest": service.diagnostics.traces,
                "HistoryRequest": service.diagnostics.past,
                "ActivityRequest": service.activity.report,
            }
            cluster.spawn(to, request, handlers[request.DESCRIPTOR.name])
            await cluster.world.sleep(0.01)

    run_in_cluster(send)


tokens = st.binary(max_size=200) | messages(kv_pb2.SessionToken).map(lambda token: token.SerializeToString())


positions = messages(
    kv_pb2.SessionPosition, {"shard": st.integers(0, 1), "revision": small | numbers_64, "history": small}
)
resumed = st.lists(positions, max_size=2).map(
    lambda some: kv_pb2.SessionToken(positions=some).SerializeToString()
)
watches = messages(kv_pb2.WatchRequest) | st.builds(
    kv_pb2.WatchRequest,
    **dict.fromkeys(("prefix", "start", "end"), st.just(b"") | keys),
    **dict.fromkeys(("snapshot", "resync", "previous", "text", "combine"), st.booleans()),
    **dict.fromkeys(("resume", "session"), resumed),
    consistency=plausible["consistency"],
    credit=small,
)


@pytest.mark.slow
@given(
    sent=st.lists(st.tuples(watches, keys.filter(lambda key: 0 < len(key) <= 4096)), min_size=8, max_size=24)
)
@fuzz(10)
def test_arbitrary_watches_stop_no_node_and_do_not_leak(sent: list[tuple[Any, bytes]]) -> None:
    """The watches are opened between writes, on a node that hosts one of the two shards."""

    async def send() -> None:
        name = next(name for name in simulated.nodes if len(simulated.node(name).replicas) == 1)
        calls = [simulated.stub(name).Watch() for _ in sent]
        for call, (request, key) in zip(calls, sent, strict=True):
            await call.write(request)
            await simulated.stub(name).Put(
                kv_pb2.PutRequest(key=key, value=key, consistency=1 + len(key) % 2)
            )
        await asyncio.sleep(1)
        for call in calls:
            call.cancel()
        await simulated.until(
            lambda: not any(simulated.node(name).serving.watches.count for name in simulated.nodes), within=1
        )

    with simulated_cluster(nodes=4, shards=2) as simulated:
        simulated.loop.run_until_complete(send())


@pytest.mark.slow
@given(parts=st.lists(tokens, max_size=4))
@fuzz(200)
def test_arbitrary_session_tokens_are_decoded_or_rejected(parts: list[bytes]) -> None:
    """Decoding raises only `InvalidRequest`, and a merged token is at least as new as each of its parts."""
    try:
        decoded = [item for part in parts for item in session.decode(part).positions]
    except InvalidRequest:
        return
    joined = session.decode(session.merge(parts))
    shards = [position.shard for position in joined.positions]
    assert len(shards) == len(dict.fromkeys(shards))
    for item in decoded:
        known = session.position(joined, item.shard)
        assert known is not None
        assert known.revision >= item.revision
        assert known.hlc >= item.hlc


@given(
    text=st.text(max_size=60)
    | st.from_regex(r"[0-9-]{1,5}\.[a-z.]{0,4}\.[0-9_+]{1,5}\.[0-9]{1,5}", fullmatch=True)
)
@example(text="1." + "n1" + "." + "9" * 5000 + ".1")
@fuzz(300)
def test_arbitrary_operation_ids_round_trip_or_raise_value_error(text: str) -> None:
    """An operation id has only one spelling. Request validation turns the ValueError into a rejection."""
    try:
        shard, origin, sequence = parse_operation_id(text)
    except ValueError:
        return
    assert operation_id(shard, origin, sequence) == text

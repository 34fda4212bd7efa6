"""Fuzz tests of peer requests: each must get a response or an error, and the cluster must stay healthy."""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf import message_factory
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import (
    election_pb2,
    failure_detection_pb2,
    gossip_pb2,
    kv_pb2,
    members_pb2,
    message_pb2,
    relay_pb2,
    replication_pb2,
    two_phase_commit_pb2,
)
from kvnode import cluster_version
from tests.fuzz.byzantine_fields import without_byzantine_fields
from tests.fuzz.cluster import NODES, Cluster, run_in_cluster
from tests.fuzz.test_fuzz_clients import requests as client_requests
from tests.support.cluster_map import GENERATION
from tests.support.hypothesis_profile import fuzz
from tests.support.messages import method_name
from tests.support.protobuf_strategies import keys, messages, names, numbers_64

FILES = (failure_detection_pb2, gossip_pb2, election_pb2, members_pb2, replication_pb2, two_phase_commit_pb2)
REQUESTS: list[Any] = [
    message_factory.GetMessageClass(method.input_type)
    for file in FILES
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if method.name != "InstallSnapshot"
]
"""The request types of all peer services, except for the streaming InstallSnapshot and Relay."""
requests = st.sampled_from(REQUESTS).flatmap(
    lambda kind: messages(kind, {"Message": st.just(message_pb2.Message())})
)
small = st.sampled_from((0, 1, 1, 1, 2, 2, 3, 4, 5, 8))
terms = st.integers(0, 5).flatmap(lambda n: numbers_64 if n == 0 else small)
"""Terms and indexes, mostly in the range that the test cluster has reached."""
parts = messages(
    two_phase_commit_pb2.TransactionPart,
    {
        "consistency": st.just(0),
        "if_revision": st.just(0),
        "acks": st.just(0),
        "RequestId": st.just(kv_pb2.RequestId()),
        "key": keys,
    },
)
gossip_records = st.builds(
    lambda version, **fields: gossip_pb2.MemberRecord(
        version=version, suspected_by="n1" * (version % 2), state=message_pb2.NODE_STATE_ACTIVE, **fields
    ),
    name=st.sampled_from(NODES) | names,
    incarnation=terms,
    version=terms,
)
plausible = {
    "Message": st.just(message_pb2.Message()),
    "term": terms,
    "previous_index": terms,
    "previous_term": terms,
    "last_log_index": terms,
    "last_log_term": terms,
    "LogEntry.kind": st.just(1),
    "ShardAppend.shard": st.integers(0, 1),
    "ShardHeartbeat.shard": st.integers(0, 1),
    "EventualBatch.shard": st.integers(0, 1),
    "EventualBatch.node": st.sampled_from(NODES),
    "EventualWrite.node": st.sampled_from(NODES),
    "incarnation": st.sampled_from((0, 1, 2, 2, 2, 2**64 - 1)),
    "sequence": terms,
    "sequenced": small,
    "committed_at": terms,
    "hlc": terms,
    "TransactionId.id": st.sampled_from((b"i" * 16, b"j" * 16)),
    "TransactionId.start": terms,
    "TransactionPart": parts,
    "MemberRecord": gossip_records,
    "key": keys,
    "shard": st.integers(0, 1),
    "anchor": st.integers(0, 1),
}
HEAVY = ("Append", "ReplicateEventual", "Prepare", "Decide", "Resolve", "Heartbeat")
likely = st.sampled_from(
    [*REQUESTS, *(kind for kind in REQUESTS if kind.DESCRIPTOR.name.startswith(HEAVY) for _ in (1, 2))]
).flatmap(lambda kind: messages(kind, plausible))
"""Requests with plausible fields, which pass more of the validation."""
routes = st.tuples(st.sampled_from(NODES), st.sampled_from(NODES)).filter(lambda route: route[0] != route[1])


@pytest.mark.slow
@given(
    sent=st.lists(
        st.tuples(routes, likely | likely | requests, st.sampled_from((0.0, 0.01, 1.0))),
        min_size=4,
        max_size=24,
    )
)
@fuzz(12)
def test_arbitrary_peer_requests_stop_no_node(
    sent: list[tuple[tuple[str, str], Any, float]],
) -> None:
    """Each request has a valid header from a member, and arbitrary content."""

    async def send(cluster: Cluster) -> None:
        for (sender, to), request, pause in sent:
            request.message.CopyFrom(cluster.header(sender, to))
            cluster.to_peer(to, without_byzantine_fields(cluster.node(to), request))
            await cluster.world.sleep(pause)

    run_in_cluster(send)


relayed_requests = client_requests | st.sampled_from(
    [kind for kind in REQUESTS if kind.DESCRIPTOR.file is two_phase_commit_pb2.DESCRIPTOR]
    + [replication_pb2.ReadIndexRequest]
).flatmap(lambda kind: messages(kind, plausible))


@st.composite
def relay_calls(draw: st.DrawFn) -> Any:
    """Draw a call whose request may be truncated, corrupted, or meant for another method."""
    request = draw(relayed_requests)
    data = request.SerializeToString()
    method = method_name(request)
    flaw = draw(st.sampled_from(("none", "none", "none", "truncated", "corrupted", "other method")))
    at = draw(st.integers(0, len(data)))
    if flaw == "truncated":
        data = data[:at]
    elif flaw == "corrupted":
        data = data[:at] + draw(st.binary(min_size=1, max_size=4)) + data[at + 1 :]
    elif flaw == "other method":
        method = draw(
            st.sampled_from(("Put", "Txn", "Batch", "Renew", "Prepare", "Decide", "Append")) | names
        )
    fields = {
        "id": small | numbers_64,
        "timeout_us": st.just(2_000_000) | numbers_64,
        "hops": st.sampled_from((0, 1, 1, 2, 3, 2**32 - 1)),
    }
    call = draw(messages(relay_pb2.RelayCall, fields))
    call.method = method
    call.request = data
    return call


relay_messages = st.builds(
    relay_pb2.RelayRequest,
    calls=st.lists(relay_calls(), max_size=6),
    cancelled=st.lists(small | numbers_64, max_size=2),
    access_epoch=numbers_64,
    sent_bytes=numbers_64,
)


@pytest.mark.slow
@given(sent=st.lists(st.tuples(routes, relay_messages), min_size=2, max_size=6))
@fuzz(12)
def test_every_call_of_arbitrary_relay_messages_gets_a_result(
    sent: list[tuple[tuple[str, str], Any]],
) -> None:
    """Each message has a valid header from a member. Its calls may be malformed and may share their ids."""

    async def send(cluster: Cluster) -> None:
        for (sender, to), message in sent:
            message.message.CopyFrom(cluster.header(sender, to))
            cluster.to_peer(to, message)
            await cluster.world.sleep(0.01)

    run_in_cluster(send)


headers = messages(
    message_pb2.Message,
    {
        "from_node": st.sampled_from(NODES) | names,
        "to_node": st.sampled_from(NODES) | names,
        "cluster_id": st.just("sim") | names,
        "from_uid": st.sampled_from(("", "n1-disk1", "n2-disk1", "n3-disk1")) | names,
        "protocol_version": st.just(cluster_version.MAX_SUPPORTED) | st.integers(0, 2**32 - 1),
        "rules_digest": st.just(cluster_version.digest_of(cluster_version.MAX_SUPPORTED)) | st.just(0),
        "history": st.just(GENERATION) | st.integers(0, 2**64 - 1),
    },
)


@pytest.mark.slow
@given(sent=st.lists(st.tuples(st.sampled_from(NODES), headers, likely), min_size=1, max_size=12))
@fuzz(8)
def test_peer_requests_with_arbitrary_headers_stop_no_node(sent: list[tuple[str, Any, Any]]) -> None:
    """Requests from non-members must be rejected, and a forged header must not displace a member."""

    async def send(cluster: Cluster) -> None:
        for to, header, request in sent:
            request.message.CopyFrom(header)
            cluster.to_peer(to, without_byzantine_fields(cluster.node(to), request))
            await cluster.world.sleep(0.01)

    run_in_cluster(send)


@given(seed=st.integers(0, 2**32 - 1))
@fuzz(2)
def test_cluster_checks_pass_without_forged_requests(seed: int) -> None:
    """This control shows that a healthy cluster can satisfy the checks."""

    async def send_valid_get(cluster: Cluster) -> None:
        cluster.to_kv("n2", kv_pb2.GetRequest(key=b"a"))

    run_in_cluster(send_valid_get, seed)

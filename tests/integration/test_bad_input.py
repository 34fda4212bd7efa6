"""Tests that invalid input from clients and peers gets a clear error and does not harm the node."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2

from kvapi.v1 import (
    cluster_pb2,
    election_pb2,
    election_pb2_grpc,
    failure_detection_pb2,
    failure_detection_pb2_grpc,
    kv_pb2,
    message_pb2,
    replication_pb2,
    replication_pb2_grpc,
    two_phase_commit_pb2,
)
from kvctl.playground.cluster import Playground
from tests.integration.peers import RELAYED, RelayStream, peer_header, relay_call
from tests.support import harness

MIB = 1024 * 1024
MALFORMED = b"\x0a\xff\xff\xff\xff\x0f broken"
SENTINELS = {f"sentinel/{number}".encode(): os.urandom(64) for number in range(8)}


@pytest.fixture
async def node(cluster: Playground) -> AsyncIterator[harness.NodeStubs]:
    """Connect to the first node. After the test, check that no node has crashed and no data is lost."""
    before = {member.name: member.pid for member in cluster.nodes}
    log_sizes = {member.name: member.log_path.stat().st_size for member in cluster.nodes}
    async with harness.connect_node(cluster.endpoints[0]) as stubs:
        for key, value in SENTINELS.items():
            await stubs.kv.Put(kv_pb2.PutRequest(key=key, value=value), timeout=10)
        yield stubs
        for key, value in SENTINELS.items():
            assert (await stubs.kv.Get(kv_pb2.GetRequest(key=key), timeout=30)).value == value
    assert {member.name: member.pid for member in cluster.nodes} == before
    for name in cluster.names:
        lines = cluster.node(name).log_path.read_bytes()[log_sizes[name] :].splitlines()
        critical = [line for line in lines if b'"level":"critical"' in line]
        assert not critical, critical


async def _rpc_error(call: Any) -> grpc.RpcError:
    with pytest.raises(grpc.RpcError) as failed:
        await call
    return failed.value


@pytest.mark.parametrize(
    ("request_", "field", "words"),
    [
        (kv_pb2.PutRequest(value=b"x"), "key", "empty"),
        (kv_pb2.PutRequest(key=b"k" * 4097, value=b"x"), "key", "4097 bytes, but the limit is 4096"),
        (
            kv_pb2.PutRequest(key=b"k", value=bytes(3 * MIB // 2 + 1)),
            "value",
            "1572865 bytes, but the limit is 1572864",
        ),
        (kv_pb2.PutRequest(key=b"k", key_text="k", value=b"x"), "key_text", "key is also set"),
        (
            kv_pb2.PutRequest(key=b"k", value=b"x", consistency=kv_pb2.CONSISTENCY_SESSION),
            "consistency",
            "3 is not valid for",
        ),
        (kv_pb2.PutRequest(key=b"k", value=b"x", consistency=99), "consistency", "99 is not valid for"),  # type: ignore[arg-type]
        (kv_pb2.PutRequest(key=b"k", value=b"x", acks=2), "acks", "only for eventual"),
        (
            kv_pb2.PutRequest(key=b"k", consistency=kv_pb2.CONSISTENCY_EVENTUAL, if_revision=1),
            "if_revision",
            "only strong writes",
        ),
        (kv_pb2.GetRequest(), "key", "empty"),
        (
            kv_pb2.GetRequest(key=b"k", consistency=kv_pb2.CONSISTENCY_BOUNDED),
            "max_staleness_ms",
            "for a bounded read",
        ),
        (
            kv_pb2.GetRequest(key=b"k", consistency=kv_pb2.CONSISTENCY_SESSION, session=b"\xff\xff"),
            "session",
            "token",
        ),
        (kv_pb2.DeleteRequest(), "key", "empty"),
        (kv_pb2.RangeRequest(start=b"b", end=b"a"), "end", "greater than start"),
        (kv_pb2.RangeRequest(limit=1001), "limit", "1001"),
        (kv_pb2.RangeRequest(shard=8), "shard", "no shard 8"),
        (kv_pb2.BatchRequest(operations=[kv_pb2.BatchOperation()] * 1025), "operations", "1025"),
        (kv_pb2.OperationRequest(operation_id="nonsense"), "operation_id", "nonsense"),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
async def test_invalid_request_is_rejected_with_field_name(
    node: harness.NodeStubs, request_: Any, field: str, words: str
) -> None:
    """The message states the problem and the limit, and ErrorInfo and BadRequest identify it for programs."""
    method = getattr(node.kv, type(request_).__name__.removesuffix("Request"))
    error = await _rpc_error(method(request_, timeout=10))
    assert error.code() is grpc.StatusCode.INVALID_ARGUMENT, error  # type: ignore[attr-defined]
    status, info = harness.error_info(error)
    assert info.domain == "kvnode"
    assert info.reason == "INVALID_ARGUMENT"
    assert words in status.message
    bad = error_details_pb2.BadRequest()
    assert any(detail.Unpack(bad) for detail in status.details)
    assert bad.field_violations[0].field == field


async def test_batch_over_four_mebibytes_is_rejected_entirely(node: harness.NodeStubs) -> None:
    """Each value is within its limit, but the batch is not, so none of its operations is applied."""
    puts = [kv_pb2.PutRequest(key=f"huge/{number}".encode(), value=os.urandom(MIB)) for number in range(5)]
    batch = kv_pb2.BatchRequest(operations=[kv_pb2.BatchOperation(put=put) for put in puts])
    error = await _rpc_error(node.kv.Batch(batch, timeout=10))
    assert error.code() in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.RESOURCE_EXHAUSTED)  # type: ignore[attr-defined]
    assert any(number in error.details().replace(",", "") for number in ("4194304", "4 MiB")), error.details()  # type: ignore[attr-defined]
    left = await node.kv.Range(kv_pb2.RangeRequest(prefix=b"huge/", count_only=True), timeout=10)
    assert left.count == 0


async def test_request_over_max_message_size_is_rejected(node: harness.NodeStubs) -> None:
    """A request that exceeds even the limit for peer messages never reaches the service."""
    error = await _rpc_error(node.kv.Put(kv_pb2.PutRequest(key=b"k", value=bytes(20 * MIB)), timeout=20))
    assert error.code() in (grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.INVALID_ARGUMENT)  # type: ignore[attr-defined]


async def test_largest_key_and_value_round_trip(node: harness.NodeStubs) -> None:
    key = b"k" * 4096
    value = os.urandom(3 * MIB // 2)
    await node.kv.Put(kv_pb2.PutRequest(key=key, value=value), timeout=10)
    assert (await node.kv.Get(kv_pb2.GetRequest(key=key), timeout=10)).value == value
    await node.kv.Delete(kv_pb2.DeleteRequest(key=key), timeout=10)


async def test_request_with_unknown_fields_is_served(node: harness.NodeStubs) -> None:
    """The node ignores fields that a newer client may send."""
    raw = (
        kv_pb2.PutRequest(key=b"unknown/field", value=b"1").SerializeToString()
        + b"\xc2\x3e\x03new"
        + b"\xc8\x3e\x07"
    )
    put = node.channel.unary_unary("/kvapi.v1.KV/Put", response_deserializer=kv_pb2.PutResponse.FromString)
    assert (await put(raw, timeout=10)).revision > 0
    assert (await node.kv.Get(kv_pb2.GetRequest(key=b"unknown/field"), timeout=10)).value == b"1"


@pytest.mark.parametrize(
    "method",
    [
        "KV/Put",
        "KV/Batch",
        "Cluster/Status",
        "Election/RequestVote",
        "Replication/ReplicateEventual",
        "Gossip/Exchange",
    ],
)
async def test_malformed_protobuf_is_rejected(node: harness.NodeStubs, method: str) -> None:
    call = node.channel.unary_unary(f"/kvapi.v1.{method}")
    error = await _rpc_error(call(MALFORMED, timeout=10))
    assert error.code() is grpc.StatusCode.INVALID_ARGUMENT, error  # type: ignore[attr-defined]
    assert "cannot be parsed" in harness.error_info(error)[0].message


@pytest.mark.parametrize("method", ["KV/Batch", "KV/Renew", "KV/Watch", "Cluster/Status", "Access/WhoAmI"])
async def test_request_with_too_many_fields_is_rejected(node: harness.NodeStubs, method: str) -> None:
    stream = node.channel.stream_stream(f"/kvapi.v1.{method}")(timeout=30)
    await stream.write(b"\xc8\x3e\x07" * 200_000)
    await stream.done_writing()
    assert "too many" in harness.error_info(await _rpc_error(stream.read()))[0].message


async def test_malformed_protobuf_closes_only_its_stream(node: harness.NodeStubs) -> None:
    """Other calls on the same connection still succeed."""
    for method in ("FailureDetection/Heartbeat", "Replication/Append", "Relay/Relay"):
        stream = node.channel.stream_stream(f"/kvapi.v1.{method}")(timeout=10)
        await stream.write(MALFORMED)
        assert "cannot be parsed" in harness.error_info(await _rpc_error(stream.read()))[0].message
        assert (
            await node.kv.Put(kv_pb2.PutRequest(key=b"after/broken", value=b"1"), timeout=10)
        ).revision > 0


async def test_unknown_method_is_unimplemented(node: harness.NodeStubs) -> None:
    """A newer client uses this code to detect an older server."""
    error = await _rpc_error(node.channel.unary_unary("/kvapi.v1.KV/Nonsense")(b"", timeout=10))
    assert error.code() is grpc.StatusCode.UNIMPLEMENTED  # type: ignore[attr-defined]


# Invalid peer messages.


INVALID_HEADERS = [
    ({"cluster_id": "another-cluster"}, "belongs to cluster"),
    ({"cluster_id": ""}, "belongs to cluster"),
    ({"protocol_version": 9}, "uses cluster version 9"),
    ({"history": 1}, "another generation of cluster"),
    ({"from_node": "n9"}, "'n9' is not a peer"),
    ({"from_node": "n1"}, "'n1' is not a peer"),
    ({"to_node": "n3"}, "received a message for 'n3'"),
    ({"from_uid": "0" * 32}, "data directory"),
]


@pytest.mark.parametrize(
    ("changes", "words"), INVALID_HEADERS, ids=lambda value: str(value) if isinstance(value, dict) else ""
)
async def test_peer_message_with_invalid_header_is_rejected_without_effect(
    node: harness.NodeStubs, changes: dict[str, Any], words: str
) -> None:
    """Every peer service rejects a wrong cluster, version, generation, sender, recipient or data directory.

    The high term in the rejected messages must not raise the node's term, and the relayed put must not run.
    """
    message = await peer_header(node, "n2", "n1", **changes)
    vote = election_pb2.RequestVoteRequest(
        message=message, shard=0, term=1_000_000, last_log_index=10**9, last_log_term=10**6
    )
    index = relay_call(replication_pb2.ReadIndexRequest(shard=0))
    put = relay_call(kv_pb2.PutRequest(key=b"sentinel/0", value=b"forged"), id=2)
    calls = [
        election_pb2_grpc.ElectionStub(node.channel).RequestVote(vote, timeout=10),
        RelayStream(node.channel, message).results(index, put),
    ]
    for call in calls:
        status, info = harness.error_info(await _rpc_error(call))
        assert info.reason == "WRONG_CLUSTER"
        assert words in status.message
    streams = [
        failure_detection_pb2_grpc.FailureDetectionStub(node.channel).Heartbeat(timeout=10),
        replication_pb2_grpc.ReplicationStub(node.channel).Append(timeout=10),
    ]
    requests = [
        failure_detection_pb2.HeartbeatRequest(message=message),
        replication_pb2.AppendRequest(
            message=message, appends=[replication_pb2.ShardAppend(shard=0, term=1_000_000, commit=10**6)]
        ),
    ]
    for stream, request in zip(streams, requests, strict=True):
        await stream.write(request)
        status, info = harness.error_info(await _rpc_error(stream.read()))
        assert info.reason == "WRONG_CLUSTER"
    part = replication_pb2.InstallSnapshotRequest(
        message=message, shard=0, term=1_000_000, last_index=10**9, done=True
    )
    install = replication_pb2_grpc.ReplicationStub(node.channel).InstallSnapshot(iter([part]), timeout=10)
    _, info = harness.error_info(await _rpc_error(install))
    assert info.reason == "WRONG_CLUSTER"
    status_now = await node.cluster.Status(cluster_pb2.StatusRequest(), timeout=10)
    assert all(shard.term < 1_000_000 for shard in status_now.shards)


async def test_peer_message_for_unknown_shard_is_rejected(node: harness.NodeStubs) -> None:
    message = await peer_header(node, "n2", "n1")
    election = election_pb2_grpc.ElectionStub(node.channel)
    replication = replication_pb2_grpc.ReplicationStub(node.channel)
    calls = [
        election.RequestVote(election_pb2.RequestVoteRequest(message=message, shard=99, term=1), timeout=10),
        election.TimeoutNow(election_pb2.TimeoutNowRequest(message=message, shard=99, term=1), timeout=10),
        replication.ReplicateEventual(
            replication_pb2.ReplicateEventualRequest(
                message=message, batches=[replication_pb2.EventualBatch(shard=99)]
            ),
            timeout=10,
        ),
    ]
    for call in calls:
        _, info = harness.error_info(await _rpc_error(call))
        assert info.reason == "WRONG_SHARD"
    relay = RelayStream(node.channel, message)
    transaction = two_phase_commit_pb2.TransactionId(start=1, id=bytes(16))
    for request in (
        replication_pb2.ReadIndexRequest(shard=99),
        two_phase_commit_pb2.ResolveRequest(shard=99, transaction=transaction),
        two_phase_commit_pb2.CollectRequest(shard=99),
    ):
        assert (await relay.error(request)).reason == "WRONG_SHARD", request


async def test_header_of_every_relay_message_is_checked(node: harness.NodeStubs) -> None:
    """A valid first message does not vouch for the rest of its stream."""
    relay = RelayStream(node.channel, await peer_header(node, "n2", "n1"))
    assert (await relay.response(kv_pb2.GetRequest(key=b"sentinel/0"))).found
    relay.header.from_node = "n9"
    error = await _rpc_error(relay.response(kv_pb2.DeleteRequest(key=b"sentinel/0")))
    assert harness.error_info(error)[1].reason == "WRONG_CLUSTER"


async def test_invalid_relayed_call_fails_without_affecting_its_message(node: harness.NodeStubs) -> None:
    """The calls have a malformed request, an invalid request, or a method that cannot be relayed."""
    get = kv_pb2.GetRequest(key=b"sentinel/0")
    prepare = two_phase_commit_pb2.PrepareRequest(shard=0, anchor=1, participants=[0])
    invalid = [
        *((relay_call(get, method=name, request=MALFORMED), "cannot be parsed") for name in RELAYED),
        *(
            (relay_call(get, method=name), "cannot be called through the relay")
            for name in ("", "Watch", "Append", "ChangeAccess", "Relay", "get", "x" * 100_000)
        ),
        (relay_call(kv_pb2.PutRequest(value=b"x")), "key: must not be empty"),
        (relay_call(prepare), "participants"),
    ]
    calls = [*(call for call, _ in invalid), relay_call(get)]
    for number, call in enumerate(calls):
        call.id = number
    *failed, served = await RelayStream(node.channel, await peer_header(node, "n2", "n1")).results(*calls)
    for result, (call, words) in zip(failed, invalid, strict=True):
        assert result.error.reason == "INVALID_ARGUMENT", call.method
        assert words in result.error.message
        assert len(result.error.message) < 1_000
    assert kv_pb2.GetResponse.FromString(served.response).value == SENTINELS[b"sentinel/0"]


@pytest.mark.parametrize("field", ["id", "timeout_us", "hops"])
async def test_relayed_call_with_largest_number_gets_a_result(node: harness.NodeStubs, field: str) -> None:
    """The read is eventual, so the node can serve it without forwarding it again."""
    relay = RelayStream(node.channel, await peer_header(node, "n2", "n1"))
    await relay.send(cancelled=[0, 7, 2**64 - 1])  # No such calls exist.
    get = kv_pb2.GetRequest(key=b"sentinel/0", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    largest = 2**32 - 1 if field == "hops" else 2**64 - 1
    assert (await relay.response(get, traceparent="nonsense", **{field: largest})).served.node == "n1"


async def test_relayed_call_that_repeats_a_running_id_is_not_started(node: harness.NodeStubs) -> None:
    relay = RelayStream(node.channel, await peer_header(node, "n2", "n1"))
    increment = kv_pb2.IncrementRequest(key=b"relayed/twice")
    await relay.results(relay_call(increment), relay_call(increment))
    assert (await relay.response(increment, id=2)).value == 2


async def test_relayed_methods_of_peers_cannot_be_called_directly(node: harness.NodeStubs) -> None:
    """A direct call would bypass the checks of the relay stream."""
    for method in RELAYED.values():
        if method.containing_service.name != "KV":
            call = node.channel.unary_unary(f"/{method.containing_service.full_name}/{method.name}")
            error = await _rpc_error(call(b"", timeout=10))
            assert error.code() is grpc.StatusCode.UNIMPLEMENTED, method.name  # type: ignore[attr-defined]


async def test_peer_timestamp_from_the_future_does_not_advance_clock(node: harness.NodeStubs) -> None:
    """The peer's timestamp is an hour ahead, and the node's timestamps must stay close to its own clock."""
    future = (time.time_ns() // 1_000_000 + 3_600_000) << 16
    message = await peer_header(node, "n2", "n1", sent_at=future, type=message_pb2.MESSAGE_TYPE_CONTROL)
    probe = failure_detection_pb2.ProbeRequest(message=message, target="n1")
    try:
        await failure_detection_pb2_grpc.FailureDetectionStub(node.channel).Probe(probe, timeout=10)
    except grpc.RpcError as refused:
        harness.error_info(refused)
    served = (await node.kv.Get(kv_pb2.GetRequest(key=b"sentinel/0"), timeout=10)).served
    assert abs((served.hlc >> 16) - time.time_ns() // 1_000_000) < 600_000


# Bytes that are not gRPC.


def _garbage() -> Iterator[bytes]:
    yield b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"
    yield os.urandom(4096)
    yield b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + os.urandom(4096)
    yield (
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        + bytes.fromhex("000000040000000000")
        + b"\x00\xff\xff\x01\x05"
        + bytes(100)
    )
    yield b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + os.urandom(200)
    yield b""


async def test_garbage_on_port_affects_only_its_connection(
    cluster: Playground, node: harness.NodeStubs
) -> None:
    """The node keeps serving while connections send HTTP/1, TLS, random bytes, broken HTTP/2 or nothing."""
    open_sockets: list[socket.socket] = []
    try:
        for address in cluster.endpoints:
            host, _, port = address.rpartition(":")
            for garbage in _garbage():
                connection = await asyncio.to_thread(socket.create_connection, (host, int(port)), 5)
                open_sockets.append(connection)
                connection.setblocking(False)
                try:
                    await asyncio.get_running_loop().sock_sendall(connection, garbage)
                except ConnectionError:
                    pass
            async with harness.connect_node(address) as stubs:
                put = await stubs.kv.Put(
                    kv_pb2.PutRequest(key=b"garbage", value=address.encode()), timeout=10
                )
                assert put.revision > 0
    finally:
        for connection in open_sockets:
            connection.close()


async def test_node_keeps_serving_after_cancelled_and_expired_calls(node: harness.NodeStubs) -> None:
    calls = [node.kv.Put(kv_pb2.PutRequest(key=b"cancelled", value=b"x")) for _ in range(50)]
    for call in calls:
        call.cancel()
    expired = [
        node.kv.Put(kv_pb2.PutRequest(key=b"expired", value=b"x"), timeout=0.000_001) for _ in range(50)
    ]
    for call in expired:
        assert (await _rpc_error(call)).code() is grpc.StatusCode.DEADLINE_EXCEEDED  # type: ignore[attr-defined]
    assert (await node.kv.Put(kv_pb2.PutRequest(key=b"cancelled", value=b"y"), timeout=10)).revision > 0

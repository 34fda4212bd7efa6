"""Tests that every transport counts the responses that its clients do not read (invariants 15 and 40)."""

from __future__ import annotations

import asyncio
import gzip
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from kvapi.v1 import etcd_pb2, kv_pb2
from kvctl.playground.cluster import Playground
from tests.integration.launcher import node_command
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.wire import frames as h2
from tests.wire import raw

pytestmark = pytest.mark.any_transport

VALUE = bytes(1_000_000)
GET = {"get": {"key": b"large"}}
BATCH = kv_pb2.BatchRequest(operations=[GET] * 8)
RANGE = etcd_pb2.EtcdRangeRequest(key=b"a", range_end=b"z")
"""The responses to these two requests have 8 MB."""
CONNECTIONS = 10
"""The connections whose responses of 8 MB exceed twice the limit."""


@pytest.fixture(scope="module")
def kvwire_node() -> Iterator[Playground]:
    """Run one node on kvwire, whichever transport the other tests use."""
    with start_cluster(nodes=1, shards=1, transport="kvwire", etcd=True) as node:
        with grpc.insecure_channel(node.etcd_endpoints[0]) as channel:
            put: Any = channel.unary_unary("/etcdserverpb.KV/Put")
            for number in range(8):
                put(etcd_pb2.EtcdPutRequest(key=b"k%d" % number, value=VALUE).SerializeToString(), timeout=30)
        yield node


@pytest.fixture(scope="module")
def grpcio_node() -> Iterator[Playground]:
    """Run one node on grpcio, whichever transport the other tests use."""
    with start_cluster(nodes=1, shards=1, transport="grpcio") as node:
        yield node


@pytest.fixture(scope="module")
def node_without_room_for_replies() -> Iterator[Playground]:
    """Run one node on which a watch stream may queue only its reserved replies."""
    command = node_command("limits.WATCH_REPLIES_MAX = 0")
    with start_cluster(nodes=1, shards=1, transport="kvwire", command=command, etcd=True) as node:
        yield node


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    """Close the connections at the end of the test."""
    async with AsyncExitStack() as stack:
        yield stack


async def put_large(node: Playground) -> None:
    async with harness.connect(node) as client:
        await client.put("large", VALUE)


async def connect(stack: AsyncExitStack, address: str) -> raw.Peer:
    """Open a connection that takes only the first 64 KiB of its responses."""
    peer = await stack.enter_async_context(raw.connect(address))
    peer.refills = False
    return peer


async def call(peer: raw.Peer, stream: int, path: str, request: Any, is_compressed: bool = False) -> h2.Frame:
    """Start a call, and return the headers of its response."""
    body = request.SerializeToString()
    message = h2.message(gzip.compress(body), flag=1) if is_compressed else h2.message(body)
    headers = h2.request(stream, path, [("grpc-encoding", "gzip")] if is_compressed else ())
    await peer.send(headers, h2.data(stream, message, end=True))
    return await peer.take(h2.HEADERS, stream)


@pytest.mark.parametrize(
    ("path", "is_compressed"),
    [
        ("/kvapi.v1.KV/Batch", False),
        ("/kvapi.v1.KV/Batch", True),
        ("/etcdserverpb.KV/Range", True),
        ("/etcdserverpb.KV/RangeStream", False),
    ],
)
async def test_unread_responses_on_many_connections_are_cancelled(
    kvwire_node: Playground, stack: AsyncExitStack, path: str, is_compressed: bool
) -> None:
    await put_large(kvwire_node)
    is_etcd = "etcd" in path
    address = (kvwire_node.etcd_endpoints if is_etcd else kvwire_node.endpoints)[0]
    peers = [await connect(stack, address) for _ in range(CONNECTIONS)]
    for peer in peers:
        await call(peer, 1, path, RANGE if is_etcd else BATCH, is_compressed)
    await peers[0].take(h2.RST_STREAM, 1)
    async with harness.connect_node(kvwire_node.endpoints[0]) as node:
        assert (await node.kv.Get(kv_pb2.GetRequest(key=b"large"), timeout=30)).value == VALUE


async def test_gateway_closes_connections_with_unread_responses(
    kvwire_node: Playground, stack: AsyncExitStack
) -> None:
    loop = asyncio.get_running_loop()
    host, port = kvwire_node.etcd_endpoints[0].split(":")
    body = b'{"key":"YQ==","range_end":"eg=="}'
    request = b"POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    # No more than 16 anonymous connections get room, so the last response shows that others were discarded.
    clients = [stack.enter_context(socket.socket()) for _ in range(17)]
    async with asyncio.timeout(30):
        for client in clients:
            client.setblocking(False)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
            await loop.sock_connect(client, (host, int(port)))
            await loop.sock_sendall(client, request)
            assert (await loop.sock_recv(client, 12)).endswith(b"200")
        received = 0
        while data := await loop.sock_recv(clients[0], 1 << 20):
            received += len(data)
            assert received < 8 * len(VALUE)


async def test_unread_watch_streams_on_many_connections_are_cancelled(
    kvwire_node: Playground, stack: AsyncExitStack
) -> None:
    peers = [await connect(stack, kvwire_node.endpoints[0]) for _ in range(80)]
    for peer in peers:
        await call(peer, 1, "/kvapi.v1.KV/Watch", kv_pb2.WatchRequest(watch=1, key=b"large"))
    await put_large(kvwire_node)
    async with asyncio.timeout(30):
        while not any(frame.type == h2.RST_STREAM for peer in peers for frame in peer.seen):
            await asyncio.sleep(0.05)
    for peer in peers:  # The streams that had to wait are served now.
        await peer.take(lambda frame: frame.type == h2.DATA and len(frame.payload) > 1_000)


async def test_large_read_on_grpcio_waits_until_unread_responses_are_gone(
    grpcio_node: Playground, stack: AsyncExitStack
) -> None:
    await put_large(grpcio_node)
    peers = [await connect(stack, grpcio_node.endpoints[0]) for _ in range(16)]
    for peer in peers:
        await call(peer, 1, "/kvapi.v1.KV/Batch", kv_pb2.BatchRequest(operations=[GET] * 5))
    async with harness.connect_node(grpcio_node.endpoints[0]) as node:
        with pytest.raises(grpc.aio.AioRpcError, match=r"have not read|Deadline"):
            await node.kv.Get(kv_pb2.GetRequest(key=b"large"), timeout=1)
        await peers[0].close()
        assert (await node.kv.Get(kv_pb2.GetRequest(key=b"large"), timeout=30)).value == VALUE


async def test_grpcio_is_not_given_unlimited_responses_to_writes(
    grpcio_node: Playground, stack: AsyncExitStack
) -> None:
    await put_large(grpcio_node)
    peer = await connect(stack, grpcio_node.endpoints[0])
    write = kv_pb2.TxnRequest(then=[GET, {"put": {"key": b"other", "value": b"1"}}])
    for stream in range(1, 2 * 140, 2):
        status = dict((await call(peer, stream, "/kvapi.v1.KV/Txn", write)).fields or ()).get("grpc-status")
    assert status == str(grpc.StatusCode.INTERNAL.value[0])


@pytest.mark.parametrize(
    ("path", "invalid"),
    [
        ("/kvapi.v1.KV/Watch", kv_pb2.WatchRequest(watch=1, key=b"k", mark_ms=1)),
        (
            "/etcdserverpb.Watch/Watch",
            etcd_pb2.EtcdWatchRequest(create_request={"key": b"z", "range_end": b"a"}),
        ),
    ],
    ids=["native", "etcd"],
)
async def test_watch_stream_ends_when_the_node_holds_too_many_unread_replies(
    node_without_room_for_replies: Playground, path: str, invalid: Any
) -> None:
    node = node_without_room_for_replies
    address = (node.etcd_endpoints if "etcd" in path else node.endpoints)[0]
    async with raw.connect(address, settings={h2.INITIAL_WINDOW_SIZE: 0}) as peer:
        request = h2.message(invalid.SerializeToString())
        await peer.send(h2.request(1, path), h2.data(1, request))
        await peer.take(h2.HEADERS, 1)
        await peer.send(h2.data(1, request * 200))
        # The node takes turns between streams, so it has handled those requests when it has answered these.
        await peer.send(h2.request(3, path), h2.window_update(3, 1 << 20))
        for _ in range(200):
            await peer.send(h2.data(3, request))
            await peer.take(h2.DATA, 3)
        await peer.send(h2.window_update(1, 1 << 20))
        assert "replies on watch streams are unread" in ((await peer.answer(1)).get("grpc-message") or "")

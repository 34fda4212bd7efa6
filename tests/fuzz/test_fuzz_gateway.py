"""Feeds arbitrary and hostile input to etcd's JSON gateway, in virtual time and without sockets.

The handlers are replaced by ones that return their requests, so a response shows what was parsed.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from google.protobuf import json_format
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import etcd_pb2
from kvnode.errors import KeyspaceError, Unauthenticated
from kvnode.etcd import gateway, gateway_json
from kvnode.memory_budget import MemoryBudget
from kvnode.runtime import http_server
from tests.support.http_client import Client
from tests.support.hypothesis_profile import fuzz
from tests.support.virtual_time import in_virtual_time

PUT = b'{"key":"YQ==","lease":"7"}'
REQUESTS = [method.request for method in gateway.ROUTES.values()]
NAMES = sorted({f.name for kind in etcd_pb2.DESCRIPTOR.message_types_by_name.values() for f in kind.fields})
SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(),
    st.sampled_from(["YQ==", "MOD", "-1", '"\\}', "\ud800", 2**63, 2**31]),
)


async def echo(session: Any, message: bytes) -> bytes:
    return message


async def echo_stream(session: Any, messages: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    async for message in messages:
        yield message


@pytest.fixture(scope="module", autouse=True)
def echoing() -> Iterator[None]:
    routes = {
        path: method._replace(
            handler=echo_stream if method.request_streaming else echo,
            response=method.request,
            response_streaming=method.request_streaming,
        )
        for path, method in gateway.ROUTES.items()
    }
    with mock.patch.dict(gateway.ROUTES, routes):
        yield


def new_server() -> http_server.HttpServer:
    def authenticate(connection: Any, metadata: Any, peer: str) -> None:
        if ("authorization", "Bearer good") not in metadata:
            raise Unauthenticated("the token is unknown")

    authorizer = SimpleNamespace(authenticate=authenticate, audit_denial=lambda error, peer: error)
    backend: Any = SimpleNamespace(authorizer=authorizer, memory=MemoryBudget())
    return http_server.HttpServer(asyncio.get_running_loop(), gateway.Gateway(backend).serve, MemoryBudget())


def post(body: bytes, path: str = "kv/put", token: str = "good", size: int = 0) -> bytes:
    head = f"POST /v3/{path} HTTP/1.1\r\nHost: x\r\nAuthorization: {token}\r\n"
    return f"{head}Content-Length: {size or len(body)}\r\n\r\n".encode() + body


def chunked(path: str, *chunks: bytes) -> bytes:
    head = f"POST /v3/{path} HTTP/1.1\r\nHost: x\r\nToken: good\r\nTransfer-Encoding: chunked\r\n\r\n"
    return head.encode() + b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in chunks)


@pytest.mark.slow
@fuzz(150)
@given(
    st.sampled_from(REQUESTS),
    st.recursive(
        SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(NAMES), inner), max_leaves=8
    ),
    st.integers(1, 9),
)
def test_any_json_is_refused_or_means_the_same_to_protobuf(kind: Any, value: Any, step: int) -> None:
    members = {field.name: value for field in kind.DESCRIPTOR.fields[step % 3 :][:1]}
    text = json.dumps(members).encode()
    splitter = gateway_json.Splitter(len(text))
    found = []
    for start in range(0, len(text), step):
        splitter.feed(text[start : start + step])
        found.append(splitter.next_object())
    assert found == [None] * (len(found) - 1) + [text]
    with suppress(KeyspaceError):
        message = kind.FromString(gateway_json.parse(kind, text))
        assert message == json_format.ParseDict(members, kind(), ignore_unknown_fields=True)
        rendered = json.loads(b"".join(gateway_json.render(message)))
        assert rendered == json_format.MessageToDict(message, preserving_proto_field_name=True)


@pytest.mark.slow
@fuzz(200)
@given(st.lists(st.tuples(st.integers(0, 500), st.integers(0, 4), st.binary(max_size=4)), max_size=4))
def test_a_corrupt_conversation_ends_without_an_internal_error(edits: list[tuple[int, int, bytes]]) -> None:
    data = bytearray(
        post(PUT)
        + chunked("watch", b'{"create_request":{"key"', b':"YQ==","filters":["NOPUT"]}} {}', b"")
        + post(b'{"name":"a","password":"b"}', "auth/authenticate")
        + b"HEAD /version HTTP/1.1\r\nHost: x\r\n\r\n"
    )
    for position, size, replacement in edits:
        data[position : position + size] = replacement

    @in_virtual_time
    async def converse() -> None:
        server = new_server()
        client = Client(server, bytes(data))
        await asyncio.sleep(2 * http_server.IDLE_TIMEOUT)
        assert edits or client.received.count(b"HTTP/1.1 200") == 4
        assert client.is_closed or b"/v3/watch" in data  # An open stream has no time limit.
        client.connection.connection_lost(None)
        await server.stop(0)
        assert (server.connections, server.buffered_bytes) == ({}, 0)

    with mock.patch.object(http_server.logger, "exception") as internal_error:
        converse()
    internal_error.assert_not_called()


@pytest.mark.parametrize(
    ("data", "status", "text"),
    [
        (post(b"", token="bad", size=1000), 401, "invalid auth token"),
        (post(b"", "auth/authenticate", size=1025), 400, "too large"),
        (chunked("auth/authenticate", b" " * 1025), 400, "too large"),
        (chunked("watch", b'{"a":"' + b"a" * gateway.REQUEST_SIZE_BYTES_MAX), 400, "too large"),
        (post(b'{"a":' + b"[" * 100), 400, "nested"),
        (post(b'{"a":[' + b"1," * gateway_json.TOKENS_MAX), 400, "commas"),
        (post(PUT + PUT), 400, "exactly one"),
        (post(PUT + b'{"a', size=1000), 400, "exactly one"),
        (post(b'{"a":0.' + b"1" * 40 + b"}"), 400, "a number has more"),
        (post(b'{"a":' + b"1" * 40 + b"}"), 400, "a number has more"),
        (post(b'{"compare":[{"target":"mod"}]}', "kv/txn"), 400, "unknown value"),
        (post(PUT).replace(b"Host", b"Origin: x\r\nHost"), 403, "permission denied"),
        (post(PUT).replace(b"Host", b"Transfer-Encoding: chunked\r\nHost"), 400, "both"),
        (b"GET /version HTTP/2.0\r\n\r\n", 400, "malformed"),
        (b"GET / HTTP/1.1\r\nA: " + b"a" * 40_000, 431, "too large"),
    ],
    ids=lambda value: "" if isinstance(value, bytes) else str(value),
)
def test_a_bad_request_is_refused_without_waiting_for_its_end(data: bytes, status: int, text: str) -> None:
    @in_virtual_time
    async def send() -> None:
        server = new_server()
        client = Client(server, data)
        await asyncio.sleep(1)
        assert client.received.startswith(b"HTTP/1.1 %d" % status)
        assert text.encode() in client.received
        assert server.buffered_bytes == 0
        await server.stop(0)

    send()


@in_virtual_time
async def test_slow_and_idle_clients_are_disconnected_but_a_quiet_stream_is_not() -> None:
    server = new_server()
    head, body, reader, idle, stream = (
        Client(server, data)
        for data in (b"POST /v3", post(b"{", size=9), post(PUT), post(PUT), chunked("watch", b"{}"))
    )
    reader.connection.pause_writing()
    waiting = [head, body, reader, idle, stream]
    for seconds in (9, 20, 30, 240, 10_000):
        await asyncio.sleep(seconds)
        assert [client for client in (head, body, reader, idle, stream) if not client.is_closed] == waiting
        waiting.pop(0)
    await server.stop(0)


@in_virtual_time
async def test_the_connection_limit_closes_unauthenticated_connections_and_then_idle_ones() -> None:
    server = new_server()
    with mock.patch.object(http_server, "CONNECTIONS_MAX", 2):
        clients = []
        closed = []
        for data in (post(PUT), b"GET", *[chunked("watch", b"{}")] * 3):
            clients.append(Client(server, data))
            await asyncio.sleep(1)
            closed.append([number for number, client in enumerate(clients) if client.is_closed])
    assert closed == [[], [], [1], [0, 1], [0, 1, 4]]
    await server.stop(0)


@in_virtual_time
async def test_the_memory_quota_closes_the_largest_connection() -> None:
    server = new_server()
    with mock.patch.object(http_server, "BUFFERED_BYTES_MAX", 10_000):
        clients = []
        for size in (2_000, 6_000, 3_000):
            clients.append(Client(server, post(b'{"key":"' + b"a" * size, size=9_000)))
            await asyncio.sleep(1)
    assert [client.is_closed for client in clients] == [False, True, False]
    await server.stop(0)

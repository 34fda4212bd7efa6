"""Tests of invalid calls: unknown methods, too many or too few messages, and failing serializers.

Where grpcio leaves the client waiting or returns None as the response, kvwire fails the call. Those tests
assert both behaviours.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from tests.wire.pairs import (
    FOREVER_S,
    GRPCIO,
    Context,
    Rig,
    collect,
    path,
    rpc_error,
    service,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
    unary_unary,
)

StatusCode = grpc.StatusCode


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def fails(message: Any) -> bytes:
    raise ValueError("no form")


async def echo(request: bytes, context: Context) -> bytes:
    return request


async def twice(request: bytes, context: Context) -> AsyncIterator[bytes]:
    yield request
    yield request


async def count(requests: AsyncIterator[bytes], context: Context) -> bytes:
    return str(len(await collect(requests))).encode()


async def copy(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
    async for request in requests:
        yield request


@pytest.mark.parametrize(
    "unknown", ["/wire.test.Service/Nope", "/other.Service/Echo", "/wire.test.Service/", "/", "//", "noslash"]
)
async def test_unknown_method_of_any_kind_is_unimplemented(rig: Rig, unknown: str) -> None:
    """The connection remains usable afterwards."""
    channel = await rig.open(Echo=unary_unary(echo))
    requests = [b"a", b"b"]
    for call in (
        channel.unary_unary(unknown)(b""),
        collect(channel.unary_stream(unknown)(b"")),
        channel.stream_unary(unknown)(requests),
        collect(channel.stream_stream(unknown)(requests)),
    ):
        code = (await rpc_error(call)).code()
        # A grpcio client reports INTERNAL if the call ended before it could send a request.
        lost = rig.pair.client.name == GRPCIO and code is StatusCode.INTERNAL
        assert code is StatusCode.UNIMPLEMENTED or lost
    assert await soon(channel.unary_unary(path("Echo"))(b"still here")) == b"still here"


async def test_server_without_services_returns_unimplemented(rig: Rig) -> None:
    channel = rig.connect(await rig.serve())
    assert (await rpc_error(channel.unary_unary(path("Echo"))(b""))).code() is StatusCode.UNIMPLEMENTED


async def test_first_matching_generic_handler_serves_the_call(rig: Rig) -> None:

    async def other(request: bytes, context: Context) -> bytes:
        return b"other"

    first = service(A=unary_unary(echo))
    second = service(A=unary_unary(other), B=unary_unary(other))
    channel = rig.connect(await rig.serve(first, second))
    assert await soon(channel.unary_unary(path("A"))(b"echo")) == b"echo"
    assert await soon(channel.unary_unary(path("B"))(b"echo")) == b"other"


async def test_serializers_apply_to_every_message_on_both_sides(rig: Rig) -> None:
    both = {
        "request_deserializer": lambda raw: int(raw) * 2,
        "response_serializer": lambda number: b"%d" % (number + 1),
    }

    async def total(requests: AsyncIterator[int], context: Context) -> int:
        return sum(await collect(requests))

    channel = await rig.open(
        U=unary_unary(echo, **both),
        G=unary_stream(twice, **both),
        C=stream_unary(total, **both),
        B=stream_stream(copy, **both),
    )
    sides = (lambda number: b"%d" % number, lambda raw: [int(raw)])
    assert await soon(channel.unary_unary(path("U"), *sides)(5)) == [11]
    assert await soon(collect(channel.unary_stream(path("G"), *sides)(5))) == [[11], [11]]
    assert await soon(channel.stream_unary(path("C"), *sides)([5, 6])) == [23]
    assert await soon(collect(channel.stream_stream(path("B"), *sides)([5, 6]))) == [[11], [13]]


async def test_server_serializer_failure_ends_call_with_unknown(rig: Rig) -> None:
    channel = await rig.open(
        UIn=unary_unary(echo, request_deserializer=fails),
        UOut=unary_unary(echo, response_serializer=fails),
        USort=unary_unary(echo, response_serializer=lambda message: "no bytes"),
        GIn=unary_stream(twice, request_deserializer=fails),
        GOut=unary_stream(twice, response_serializer=fails),
        CIn=stream_unary(count, request_deserializer=fails),
        COut=stream_unary(count, response_serializer=fails),
        BIn=stream_stream(copy, request_deserializer=fails),
        BOut=stream_stream(copy, response_serializer=fails),
    )
    calls = {
        "U": lambda name: channel.unary_unary(name)(b"a"),
        "G": lambda name: collect(channel.unary_stream(name)(b"a")),
        "C": lambda name: channel.stream_unary(name)([b"a"]),
        "B": lambda name: collect(channel.stream_stream(name)([b"a"])),
    }
    for method in ("UIn", "UOut", "USort", "GIn", "GOut", "CIn", "COut", "BIn", "BOut"):
        error = await rpc_error(calls[method[0]](path(method)))
        assert error.code() is StatusCode.UNKNOWN, method


async def test_client_deserializer_failure_ends_call_with_internal(rig: Rig) -> None:
    """grpcio instead logs the error and returns None. The connection remains usable."""
    channel = await rig.open(U=unary_unary(echo), G=unary_stream(twice))
    unary = channel.unary_unary(path("U"), None, fails)(b"a")
    stream = channel.unary_stream(path("G"), None, fails)(b"a")
    if rig.pair.client.name == GRPCIO:
        assert await soon(unary) is None
        assert await soon(collect(stream)) == [None, None]
    else:
        assert (await rpc_error(unary)).code() is StatusCode.INTERNAL
        assert (await rpc_error(collect(stream))).code() is StatusCode.INTERNAL
    assert await soon(channel.unary_unary(path("U"))(b"on")) == b"on"


@pytest.mark.parametrize(
    "request_", ["text", 5, bytearray(b"x"), object()], ids=["str", "int", "bytearray", "object"]
)
async def test_non_bytes_request_without_serializer_raises_type_error(rig: Rig, request_: Any) -> None:
    """Nothing reaches the server."""
    called: list[bytes] = []

    async def handler(request: bytes, context: Context) -> bytes:
        called.append(request)
        return request

    call = await rig.unary_unary(handler)
    with pytest.raises(TypeError):
        await soon(call(request_))
    assert await soon(call(b"on")) == b"on"
    assert called == [b"on"]


async def test_second_request_to_unary_method_is_rejected(rig: Rig) -> None:
    """kvwire returns UNIMPLEMENTED without running the handler. grpcio ignores the second request."""
    called: list[bytes] = []

    async def handler(request: bytes, context: Context) -> bytes:
        called.append(request)
        return request

    async def stream(request: bytes, context: Context) -> AsyncIterator[bytes]:
        called.append(request)
        yield request

    channel = await rig.open(U=unary_unary(handler), G=unary_stream(stream))
    unary = channel.stream_unary(path("U"))([b"a", b"b"], timeout=FOREVER_S)
    streamed = collect(channel.stream_stream(path("G"))([b"a", b"b"], timeout=FOREVER_S))
    if rig.pair.server.name == GRPCIO:
        assert await soon(unary) == b"a"
        assert await soon(streamed) == [b"a"]
    else:
        assert (await rpc_error(unary)).code() is StatusCode.UNIMPLEMENTED
        assert (await rpc_error(streamed)).code() is StatusCode.UNIMPLEMENTED
        assert called == []


async def test_missing_request_to_unary_method_is_rejected(rig: Rig) -> None:
    """kvwire returns UNIMPLEMENTED. grpcio leaves the client waiting."""
    called: list[bytes] = []

    async def handler(request: bytes, context: Context) -> bytes:
        called.append(request)
        return request

    async def stream(request: bytes, context: Context) -> AsyncIterator[bytes]:
        called.append(request)
        yield request

    channel = await rig.open(U=unary_unary(handler), G=unary_stream(stream))
    timeout_s = 0.1 if rig.pair.server.name == GRPCIO else FOREVER_S
    code = StatusCode.DEADLINE_EXCEEDED if rig.pair.server.name == GRPCIO else StatusCode.UNIMPLEMENTED
    assert (await rpc_error(channel.stream_unary(path("U"))([], timeout=timeout_s))).code() is code
    assert (await rpc_error(collect(channel.stream_stream(path("G"))([], timeout=timeout_s)))).code() is code
    assert called == []


async def test_second_response_to_unary_call_is_rejected(rig: Rig) -> None:
    """kvwire fails the call with UNIMPLEMENTED. grpcio waits until the deadline."""
    channel = await rig.open(G=unary_stream(twice))
    timeout_s = 0.1 if rig.pair.client.name == GRPCIO else FOREVER_S
    code = StatusCode.DEADLINE_EXCEEDED if rig.pair.client.name == GRPCIO else StatusCode.UNIMPLEMENTED
    assert (await rpc_error(channel.unary_unary(path("G"))(b"", timeout=timeout_s))).code() is code
    assert (await rpc_error(channel.stream_unary(path("G"))([b""], timeout=timeout_s))).code() is code


async def test_missing_response_to_unary_call_is_rejected(rig: Rig) -> None:
    """The server sends OK without a message. kvwire fails with UNIMPLEMENTED, and grpcio returns None."""

    async def nothing(request: bytes, context: Context) -> AsyncIterator[bytes]:
        return
        yield b""

    call = (await rig.open(G=unary_stream(nothing))).unary_unary(path("G"))(b"")
    if rig.pair.client.name == GRPCIO:
        assert await soon(call) is None
    else:
        assert (await rpc_error(call)).code() is StatusCode.UNIMPLEMENTED


async def test_request_iterator_that_raises_cancels_the_call(rig: Rig) -> None:
    """The call ends on both the client and the server."""
    reading = asyncio.Event()
    ended = asyncio.Event()

    async def handler(requests: AsyncIterator[bytes], context: Context) -> bytes:
        try:
            async for _ in requests:
                reading.set()
            return b""
        finally:
            ended.set()

    def synchronous() -> Any:
        yield b"a"
        raise KeyError("mine")

    async def asynchronous() -> AsyncIterator[bytes]:
        yield b"a"
        await reading.wait()
        raise KeyError("mine")

    method = await rig.stream_unary(handler)
    for requests in (synchronous(), asynchronous()):
        call = method(requests)
        with pytest.raises(asyncio.CancelledError):
            await soon(call)
        assert await call.code() is StatusCode.CANCELLED
        assert call.cancelled()
    await soon(ended.wait())

"""Tests of the status code that a client derives from HTTP statuses, trailers, resets and invalid frames."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

import grpc
import pytest

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.frames import (
    data,
    frame,
    headers,
    message,
    response,
    rst,
    trailers,
    trailers_only,
    window_update,
)
from tests.wire.pairs import FOREVER_S, Wire, path, soon

BROKEN = frozenset({"UNKNOWN", "INTERNAL", "UNAVAILABLE"})
"""The codes allowed after a protocol violation by the server. grpcio reports UNKNOWN for most."""


class Answer(NamedTuple):
    """A function that builds a server's frames for a stream id, and the status code that must result.

    `others` holds the codes allowed for kvwire where grpcio deviates from the specifications.
    """

    sent: Callable[[int], bytes]
    grpcio: str
    others: str | Collection[str] | None = None

    def expected(self, wire: Wire) -> frozenset[str]:
        """Return the codes that are correct for `wire`."""
        if wire.name == "grpcio" or self.others is None:
            return frozenset({self.grpcio})
        return frozenset({self.others}) if isinstance(self.others, str) else frozenset(self.others)


def only_status(status: int, *more: tuple[str, str]) -> Callable[[int], bytes]:
    """Return a builder of a response with only an HTTP status, as a proxy might send."""
    return lambda stream: headers(stream, h2.block([(":status", str(status)), *more]), end=True)


def page(status: int) -> Callable[[int], bytes]:
    """Return a builder of a response with an HTTP status and an HTML body."""
    return lambda stream: (
        headers(stream, h2.block([(":status", str(status))])) + data(stream, b"<html>", end=True)
    )


def status(value: str) -> Callable[[int], bytes]:
    """Return a builder of a response with one message and the given grpc-status."""
    return lambda stream: response(stream) + data(stream, message(b"a")) + trailers(stream, value)


def answer(*fields: tuple[str, str], body: bytes = message(b"a")) -> Callable[[int], bytes]:
    """Return a builder of a successful response with extra header fields or a custom body."""
    return lambda stream: response(stream, fields) + data(stream, body) + trailers(stream)


HTTP_CODES = {
    400: "INTERNAL",
    401: "UNAUTHENTICATED",
    403: "PERMISSION_DENIED",
    404: "UNIMPLEMENTED",
    429: "UNAVAILABLE",
    502: "UNAVAILABLE",
    503: "UNAVAILABLE",
    504: "UNAVAILABLE",
}
OTHER_HTTP = (204, 301, 302, 402, 405, 408, 409, 413, 415, 418, 431, 500, 501, 505, 599)
HTTP = {f"{code}": Answer(only_status(code), name) for code, name in HTTP_CODES.items()}
HTTP |= {f"{code}": Answer(only_status(code), "UNKNOWN") for code in OTHER_HTTP}
HTTP |= {
    "503 with a page": Answer(page(503), "UNAVAILABLE"),
    "404 with a page": Answer(page(404), "UNIMPLEMENTED"),
    "503 with a grpc-status": Answer(only_status(503, ("grpc-status", "5")), "NOT_FOUND"),
    "503, trailers later": Answer(
        lambda stream: response(stream, status="503") + trailers(stream, 9), "UNAVAILABLE"
    ),
    "503 with a message and success": Answer(
        lambda stream: response(stream, status="503") + data(stream, message(b"a")) + trailers(stream),
        "UNAVAILABLE",
    ),
    "not a number": Answer(
        lambda stream: headers(stream, h2.block([(":status", "abc")]), end=True), "INTERNAL", BROKEN
    ),
    "200 and nothing else": Answer(only_status(200, ("content-type", "text/html")), "UNKNOWN"),
    # RFC 9113 §8.1: interim responses are skipped. grpcio treats them as final.
    "interim responses first": Answer(
        lambda stream: headers(stream, h2.block([(":status", "103"), ("link", "x")])) + answer()(stream),
        "UNKNOWN",
        "OK",
    ),
}

RESETS = dict.fromkeys([*range(14), 14, 255], "INTERNAL")
RESETS |= {
    h2.REFUSED_STREAM: "UNAVAILABLE",
    h2.CANCEL: "CANCELLED",
    h2.ENHANCE_YOUR_CALM: "RESOURCE_EXHAUSTED",
    h2.INADEQUATE_SECURITY: "PERMISSION_DENIED",
}
RESET = {
    f"{code} at once": Answer(lambda stream, code=code: rst(stream, code), name)
    for code, name in RESETS.items()
    if code != h2.REFUSED_STREAM
}
RESET |= {
    f"{code} after a message": Answer(
        lambda s, code=code: response(s) + data(s, message(b"a")) + rst(s, code), RESETS[code]
    )
    for code in (h2.NO_ERROR, h2.INTERNAL_ERROR, h2.REFUSED_STREAM, h2.CANCEL, h2.ENHANCE_YOUR_CALM)
}
RESET |= {
    f"{code} after the trailers": Answer(lambda stream, code=code: answer()(stream) + rst(stream, code), "OK")
    for code in (h2.NO_ERROR, h2.INTERNAL_ERROR, h2.REFUSED_STREAM, h2.CANCEL)
}

STATUS = {
    "trailers only": Answer(lambda stream: trailers_only(stream, 5, "no"), "NOT_FOUND"),
    "leading zeros": Answer(status("007"), "PERMISSION_DENIED", {"PERMISSION_DENIED", "UNKNOWN", "INTERNAL"}),
    "17": Answer(status("17"), "UNKNOWN"),
    "99": Answer(status("99"), "UNKNOWN"),
    "a word": Answer(status("abc"), "INTERNAL", {"INTERNAL", "UNKNOWN"}),
    "nothing": Answer(status(""), "INTERNAL", {"INTERNAL", "UNKNOWN"}),
    "negative": Answer(status("-1"), "INTERNAL", {"INTERNAL", "UNKNOWN"}),
    "fraction": Answer(status("1.5"), "INTERNAL", {"INTERNAL", "UNKNOWN"}),
    "too large": Answer(status("4294967296"), "INTERNAL", {"INTERNAL", "UNKNOWN"}),
    "missing in the trailers": Answer(
        lambda stream: (
            response(stream) + data(stream, message(b"a")) + headers(stream, h2.block([("x", "y")]), end=True)
        ),
        "UNKNOWN",
    ),
    "missing, END_STREAM on DATA": Answer(
        lambda stream: response(stream) + data(stream, message(b"a"), end=True), "UNKNOWN"
    ),
    "missing, END_STREAM on HEADERS": Answer(
        only_status(200, ("content-type", "application/grpc")), "UNKNOWN"
    ),
    "trailers that do not end": Answer(
        lambda stream: response(stream) + headers(stream, h2.block([("grpc-status", "0")])), "UNKNOWN", BROKEN
    ),
    # The gRPC specification requires UNIMPLEMENTED for these violations. grpcio returns None.
    "success without a message": Answer(
        lambda stream: response(stream) + trailers(stream), "OK", {"INTERNAL", "UNIMPLEMENTED"}
    ),
    "success, trailers only": Answer(
        lambda stream: trailers_only(stream, 0), "OK", {"INTERNAL", "UNIMPLEMENTED"}
    ),
    "success with half a message": Answer(answer(body=message(b"a", length=5)), "OK", "INTERNAL"),
    "failure with half a message": Answer(
        lambda stream: response(stream) + data(stream, message(b"a", length=5)) + trailers(stream, 5),
        "NOT_FOUND",
    ),
}

FIELDS = {
    "content-type of text": Answer(
        lambda stream: (
            response(stream, content_type="text/html") + data(stream, message(b"a")) + trailers(stream)
        ),
        "OK",
        {"OK", "UNKNOWN"},
    ),
    "content-type of gRPC-Web": Answer(
        lambda stream: (
            response(stream, content_type="application/grpc-web+proto")
            + data(stream, message(b"a"))
            + trailers(stream)
        ),
        "OK",
        "UNKNOWN",
    ),
    "no content-type": Answer(
        lambda stream: response(stream, content_type=None) + data(stream, message(b"a")) + trailers(stream),
        "OK",
        {"OK", "UNKNOWN"},
    ),
    "field name in upper case": Answer(answer(("X-Up", "1")), "INTERNAL", BROKEN),
    "connection": Answer(answer(("connection", "close")), "OK", {"OK", *BROKEN}),
    "field value with a line feed": Answer(answer(("x", "a\nb")), "OK", BROKEN),
    "binary metadata, not base64": Answer(answer(("x-bin", "!!")), "INTERNAL", BROKEN),
    "header fields of 20 KB": Answer(
        lambda stream: b"".join(
            h2.cut(
                h2.block([(":status", "200"), ("content-type", "application/grpc"), ("x", "a" * 20_000)]),
                stream,
                9000,
            )
        ),
        "RESOURCE_EXHAUSTED",
    ),
    # Between its soft limit (8 KB) and hard limit (16 KB), grpcio rejects headers at random.
    "header fields of 4 KB": Answer(answer(("x", "a" * 4_000)), "OK"),
    "trailers of 22 KB": Answer(
        lambda stream: (
            response(stream)
            + data(stream, message(b"a"))
            + b"".join(
                h2.cut(
                    h2.block([("grpc-status", "0"), ("x", "a" * 16_000), ("y", "a" * 6_000)]),
                    stream,
                    9000,
                    end=True,
                )
            )
        ),
        "RESOURCE_EXHAUSTED",
    ),
    "flag without an encoding": Answer(answer(body=message(b"a", flag=1)), "INTERNAL"),
    "encoding unknown": Answer(answer(("grpc-encoding", "snappy"), body=message(b"a", flag=1)), "INTERNAL"),
    "invalid gzip": Answer(answer(("grpc-encoding", "gzip"), body=message(b"a", flag=1)), "INTERNAL"),
    "message longer than the limit": Answer(
        lambda stream: response(stream) + data(stream, message(b"a", length=5 << 20)), "RESOURCE_EXHAUSTED"
    ),
    "headers with priority": Answer(
        lambda stream: (
            headers(stream, bytes(5) + h2.block([(":status", "200")]), flags=h2.END_HEADERS | h2.PRIORITISED)
            + data(stream, message(b"a"))
            + trailers(stream)
        ),
        "OK",
    ),
    "padding": Answer(
        lambda s: response(s) + data(s, message(b"a"), padding=9) + trailers(s), "INTERNAL", "OK"
    ),
}

LENGTHS = {
    # RFC 9113 §8.1.1: a response is malformed if content-length differs from the total DATA length.
    "right": Answer(answer(("content-length", "6")), "OK"),
    "too small": Answer(answer(("content-length", "5")), "OK", "INTERNAL"),
    "too large": Answer(answer(("content-length", "7")), "OK", "INTERNAL"),
    "not a number": Answer(answer(("content-length", "six")), "OK", "INTERNAL"),
    "failure without content": Answer(
        lambda stream: trailers_only(stream, 5, extra=[("content-length", "0")]), "NOT_FOUND"
    ),
    "failure without the announced content": Answer(
        lambda stream: trailers_only(stream, 5, extra=[("content-length", "1")]), "NOT_FOUND", "INTERNAL"
    ),
    "truncated proxy page": Answer(only_status(503, ("content-length", "900")), "UNAVAILABLE"),
}

VIOLATIONS = {
    "header block that cannot be read": Answer(
        lambda stream: headers(stream, b"\xff\xff\x7f"), "INTERNAL", BROKEN
    ),
    "increment of 0 on the connection": Answer(lambda stream: window_update(0, 0), "UNKNOWN", BROKEN),
    "increment of 0 on the stream": Answer(lambda stream: window_update(stream, 0), "UNKNOWN", BROKEN),
    "SETTINGS of three bytes": Answer(lambda stream: frame(h2.SETTINGS, 0, 0, b"abc"), "UNKNOWN", BROKEN),
    "PING of three bytes": Answer(lambda stream: frame(h2.PING, 0, 0, b"abc"), "UNKNOWN", BROKEN),
    "frame longer than any limit": Answer(
        lambda stream: b"\xff\xff\xff\0\0\0\0\0" + bytes([stream]), "UNKNOWN", BROKEN
    ),
}

IGNORED_BY_GRPCIO = {
    "DATA on an idle stream": lambda stream: data(stream + 2, b"x"),
    "DATA on stream 0": lambda stream: data(0, b"x"),
    "HEADERS on a stream of the server": lambda stream: response(2),
    "PUSH_PROMISE": lambda stream: frame(
        h2.PUSH_PROMISE, h2.END_HEADERS, stream, b"\0\0\0\2" + h2.block([(":method", "GET")])
    ),
    "overflow of the connection's window": lambda stream: window_update(0, 0x7FFFFFFF) * 2,
}


async def outcome(wire: Wire, sent: Callable[[int], bytes]) -> str:
    """Return the status code of a unary call to which the server responds with `sent`."""
    async with raw.listen() as listener:
        channel = wire.insecure_channel(listener.address)
        try:
            call = channel.unary_unary(path("Method"))(b"question", timeout=FOREVER_S)
            waiting = asyncio.ensure_future(call.code())
            peer = await listener.accept()
            await peer.send(sent((await listener.request(peer)).stream))
            try:
                return (await soon(waiting)).name
            except TimeoutError:
                return "HANGS"
        finally:
            await channel.close()


async def mismatches(wire: Wire, answers: Mapping[str, Answer]) -> dict[str, str]:
    """Run all cases and return the unexpected status codes by case name."""
    found = {}
    for name, case in answers.items():
        code = await outcome(wire, case.sent)
        if code not in case.expected(wire):
            found[name] = f"{code}, not {' or '.join(sorted(case.expected(wire)))}"
    return found


async def test_http_status_maps_to_grpc_code(client_wire: Wire) -> None:
    """The mapping follows the gRPC specification. A grpc-status in the same block takes precedence."""
    assert await mismatches(client_wire, HTTP) == {}


async def test_rst_stream_error_maps_to_grpc_code(client_wire: Wire) -> None:
    """A reset after the trailers has no effect."""
    assert await mismatches(client_wire, RESET) == {}


async def test_refused_stream_fails_call_without_automatic_retry(client_wire: Wire) -> None:
    """REFUSED_STREAM means that the call was not processed, so the application may retry it."""
    async with raw.listen() as listener:
        channel = client_wire.insecure_channel(listener.address)
        try:
            call = channel.unary_unary(path("Method"))
            waiting = asyncio.ensure_future(call(b"question", timeout=FOREVER_S).code())
            peer = await listener.accept()
            await peer.send(rst((await listener.request(peer)).stream, h2.REFUSED_STREAM))
            assert await soon(waiting) is grpc.StatusCode.UNAVAILABLE
            again = asyncio.ensure_future(call(b"again", timeout=FOREVER_S).code())
            await peer.send(answer()((await listener.request(peer)).stream))
            assert await soon(again) is grpc.StatusCode.OK
            assert len([frame for frame in peer.seen if frame.type == h2.HEADERS]) == 2
        finally:
            await channel.close()


@pytest.mark.usefixtures("virtual_clock")
async def test_second_message_in_unary_response_is_rejected(client_wire: Wire) -> None:
    """The gRPC specification requires UNIMPLEMENTED."""
    async with raw.listen() as listener:
        channel = client_wire.insecure_channel(listener.address)
        try:
            waiting = asyncio.ensure_future(
                channel.unary_unary(path("Method"))(b"question", timeout=0.5).code()
            )
            peer = await listener.accept()
            stream = (await listener.request(peer)).stream
            await peer.send(answer(body=message(b"a") * 2)(stream))
            code = (await soon(waiting)).name
            assert code in ("INTERNAL", "UNIMPLEMENTED")
        finally:
            await channel.close()


async def test_missing_or_malformed_grpc_status_fails_the_call(client_wire: Wire) -> None:
    """The cases include unknown codes, and OK without the required message."""
    assert await mismatches(client_wire, STATUS) == {}


async def test_unusual_response_headers_or_bodies_give_expected_code(client_wire: Wire) -> None:
    assert await mismatches(client_wire, FIELDS) == {}


async def test_response_with_wrong_content_length_fails_the_call(client_wire: Wire) -> None:
    """A truncated response is an error even if its trailers report OK."""
    assert await mismatches(client_wire, LENGTHS) == {}


async def test_protocol_violation_in_response_fails_the_call(client_wire: Wire) -> None:
    assert await mismatches(client_wire, VIOLATIONS) == {}


@pytest.mark.parametrize("name", IGNORED_BY_GRPCIO)
async def test_server_frame_on_wrong_stream_is_a_connection_error(client_wire: Wire, name: str) -> None:
    """RFC 9113 requires a connection error, but grpcio ignores the frame."""
    async with raw.listen() as listener:
        channel = client_wire.insecure_channel(listener.address)
        try:
            call = channel.unary_unary(path("Method"))(b"question", timeout=FOREVER_S)
            waiting = asyncio.ensure_future(call.code())
            peer = await listener.accept()
            stream = (await listener.request(peer)).stream
            await peer.send(IGNORED_BY_GRPCIO[name](stream))
            if client_wire.name == "grpcio":
                await peer.send(answer()(stream))
                assert await soon(waiting) is grpc.StatusCode.OK
            else:
                assert (await soon(waiting)).name in BROKEN
                last = await peer.end()
                assert last is not None
                assert last.number in (h2.PROTOCOL_ERROR, h2.FLOW_CONTROL_ERROR)
        finally:
            await channel.close()


@pytest.mark.parametrize("name", [name for name in VIOLATIONS if "the stream" not in name])
async def test_client_reconnects_after_protocol_violation(client_wire: Wire, name: str) -> None:
    async with raw.listen() as listener:
        channel = client_wire.insecure_channel(
            listener.address, options=[("grpc.initial_reconnect_backoff_ms", 100)]
        )
        try:
            call = channel.unary_unary(path("Method"))(b"question", timeout=FOREVER_S)
            waiting = asyncio.ensure_future(call.code())
            peer = await listener.accept()
            await peer.send(VIOLATIONS[name].sent((await listener.request(peer)).stream))
            assert await soon(waiting) is not grpc.StatusCode.OK
            await peer.end()
            again = asyncio.ensure_future(
                channel.unary_unary(path("Method"))(
                    b"question", timeout=FOREVER_S, wait_for_ready=True
                ).code()
            )
            peer = await listener.accept()
            await peer.send(answer()((await listener.request(peer)).stream))
            assert await soon(again) is grpc.StatusCode.OK
        finally:
            await channel.close()

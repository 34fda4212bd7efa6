"""Tests of how a server handles raw requests: header fields, half-closes, timeouts and encodings."""

from __future__ import annotations

import pytest

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.frames import data, headers, message, request, request_fields
from tests.wire.outcomes import REFUSED, Case, mismatches
from tests.wire.pairs import Context, Wire, path, service, stream_unary, unary_unary
from tests.wire.serving import served

ECHO = path("Echo")
BODY = data(1, message(b"hi"), end=True)


async def echo(request: bytes, context: Context) -> bytes:
    return request


async def remaining(request: bytes, context: Context) -> bytes:
    return str(context.time_remaining()).encode()


async def count(requests: object, context: Context) -> bytes:
    return b"%d" % len([message async for message in requests])  # type: ignore[attr-defined]


METHODS = service(Echo=unary_unary(echo), Remaining=unary_unary(remaining), Count=stream_unary(count))


def with_exact_fields(*fields: tuple[str, str]) -> bytes:
    """Build a request with exactly these header fields."""
    return headers(1, h2.block(fields)) + BODY


def with_field(name: str, value: str) -> bytes:
    """Build a request with one extra header field."""
    return request(1, ECHO, [(name, value)]) + BODY


def with_changes(**changes: str | None) -> bytes:
    """Build a request with header fields changed or removed."""
    return request(1, ECHO, **changes) + BODY


BASIC = request_fields(ECHO)
PSEUDO = BASIC[:4]
REGULAR = BASIC[4:]

FIELDS = {
    "pseudo-header fields in another order": Case(with_exact_fields(*reversed(PSEUDO), *REGULAR), "OK"),
    "host instead of :authority": Case(
        request(1, ECHO, [("host", "localhost")], authority=None) + BODY, "OK"
    ),
    "https scheme": Case(with_changes(scheme="https"), "OK"),
    "unknown method": Case(request(1, path("Nothing")) + BODY, "12"),
    "unknown method, request still open": Case(request(1, path("Nothing")), "12"),
    "unknown service": Case(request(1, "/no.Such/Method", end=True), "12"),
    "path without a slash": Case(request(1, "Echo", end=True), "12", {"12", *REFUSED}),
    "empty path": Case(request(1, "", end=True), "12", {"12", *REFUSED}),
    "asterisk for a path": Case(request(1, "*", end=True), "12", {"12", *REFUSED}),
    "no path": Case(with_changes(path=None), "RST 2", REFUSED),
    "GET": Case(with_changes(method="GET"), "RST 2", {"HTTP 405", *REFUSED}),
    "PUT": Case(with_changes(method="PUT"), "RST 2", {"HTTP 405", *REFUSED}),
    "no method": Case(with_changes(method=None), "RST 2", REFUSED),
    "no scheme": Case(with_changes(scheme=None), "RST 2", REFUSED),
    "strange scheme": Case(with_changes(scheme="ftp"), "13", {"OK", *REFUSED}),
    "no authority": Case(with_changes(authority=None), "RST 2", {"OK", *REFUSED}),
    "content-type with a format": Case(with_changes(content_type="application/grpc+proto"), "OK"),
    "content-type with a parameter": Case(with_changes(content_type="application/grpc;charset=utf-8"), "OK"),
    # The specification says: "gRPC servers SHOULD respond with HTTP status of 415". grpcio ignores the field.
    "content-type of text": Case(with_changes(content_type="text/plain"), "OK", "HTTP 415"),
    "content-type of JSON": Case(with_changes(content_type="application/json"), "OK", "HTTP 415"),
    "no content-type": Case(with_changes(content_type=None), "OK", "HTTP 415"),
    "content-type of gRPC-Web": Case(
        with_changes(content_type="application/grpc-web+proto"), "OK", "HTTP 415"
    ),
    "content-type that only begins like gRPC's": Case(
        with_changes(content_type="application/grpcs"), "OK", "HTTP 415"
    ),
    "no te": Case(with_changes(te=None), "RST 2", {"OK", *REFUSED}),
    "te without trailers": Case(with_changes(te="gzip"), "13", {"OK", *REFUSED}),
    "field name in upper case": Case(with_field("X-Upper", "1"), "13", REFUSED),
    "field name with a space": Case(with_field("x y", "1"), "13", REFUSED),
    "empty field name": Case(with_field("", "1"), "13", REFUSED),
    "binary metadata, padded": Case(with_field("x-bin", "aGk="), "OK"),
    "binary metadata, unpadded": Case(with_field("x-bin", "aGk"), "OK"),
    "binary metadata, not base64": Case(with_field("x-bin", "!!!"), "13", REFUSED),
    # grpcio accepts most of the following, although RFC 9113 §8.2 and §8.3 call them malformed.
    "pseudo-header field after others": Case(
        with_exact_fields(*PSEUDO[:3], *REGULAR, PSEUDO[3]), "OK", REFUSED
    ),
    "pseudo-header field twice": Case(with_exact_fields(PSEUDO[0], *BASIC), "OK", REFUSED),
    "pseudo-header field of a response": Case(with_exact_fields((":status", "200"), *BASIC), "OK", REFUSED),
    "unknown pseudo-header field": Case(with_exact_fields((":unknown", "1"), *BASIC), "13", REFUSED),
    "connection": Case(with_field("connection", "keep-alive"), "OK", REFUSED),
    "transfer-encoding": Case(with_field("transfer-encoding", "chunked"), "OK", REFUSED),
    "field value with a line feed": Case(with_field("x", "a\nb"), "OK", REFUSED),
    "field value with a zero": Case(with_field("x", "a\0b"), "OK", REFUSED),
}

LENGTHS = {
    # RFC 9113 §8.1.1: a request is malformed if content-length differs from the total DATA length.
    "right": Case(with_field("content-length", "7"), "OK"),
    "right, in two frames with padding": Case(
        request(1, ECHO, [("content-length", "7")])
        + data(1, message(b"hi")[:3], padding=9)
        + data(1, message(b"hi")[3:], end=True),
        "RST 1",
        "OK",
    ),
    "duplicate": Case(request(1, ECHO, [("content-length", "7")] * 2) + BODY, "OK"),
    "too small": Case(with_field("content-length", "3"), "OK", REFUSED),
    "too large": Case(with_field("content-length", "8"), "OK", REFUSED),
    "too large, trailers": Case(
        request(1, ECHO, [("content-length", "8")])
        + data(1, message(b"hi"))
        + headers(1, h2.block([("x", "y")]), end=True),
        "OK",
        REFUSED,
    ),
    "no content": Case(request(1, path("Count"), [("content-length", "1")], end=True), "OK", REFUSED),
    "conflicting duplicates": Case(
        request(1, ECHO, [("content-length", "8"), ("content-length", "7")]) + BODY, "OK", REFUSED
    ),
    "not a number": Case(with_field("content-length", "+7"), "OK", REFUSED),
    "a number of 5,000 digits": Case(with_field("content-length", "7" * 5_000), "OK", REFUSED),
    "of a client stream": Case(
        request(1, path("Count"), [("content-length", "8")]) + data(1, message(b"hi")) + data(1, end=True),
        "OK",
        REFUSED,
    ),
}

ENCODINGS = {
    # The specification requires UNIMPLEMENTED and a list of the supported encodings.
    "encoding unknown": Case(
        request(1, ECHO, [("grpc-encoding", "snappy")]) + data(1, message(b"x", flag=1)), "13", {"12", "13"}
    ),
    "flag without an encoding": Case(request(1, ECHO) + data(1, message(b"hi", flag=1), end=True), "13"),
    "flag with identity": Case(
        request(1, ECHO, [("grpc-encoding", "identity")]) + data(1, message(b"hi", flag=1), end=True), "13"
    ),
    "flag of two": Case(request(1, ECHO) + data(1, message(b"hi", flag=2), end=True), "OK", "13"),
    "gzip, not compressed": Case(request(1, ECHO, [("grpc-encoding", "gzip")]) + BODY, "OK"),
    "invalid gzip": Case(
        request(1, ECHO, [("grpc-encoding", "gzip")]) + data(1, message(b"no gzip", flag=1), end=True), "13"
    ),
}

HALF_CLOSES = {
    "END_STREAM on the message": Case(request(1, ECHO) + BODY, "OK"),
    "END_STREAM on an empty DATA frame": Case(
        request(1, ECHO) + data(1, message(b"hi")) + data(1, end=True), "OK"
    ),
    "END_STREAM on HEADERS of a client stream": Case(request(1, path("Count"), end=True), "OK"),
    "trailers": Case(
        request(1, ECHO) + data(1, message(b"hi")) + headers(1, h2.block([("x", "y")]), end=True), "OK"
    ),
    "trailers that do not end": Case(
        request(1, ECHO) + data(1, message(b"hi")) + headers(1, h2.block([("x", "y")])), "CLOSED", REFUSED
    ),
    "message longer than any limit": Case(request(1, ECHO) + data(1, message(b"hi", length=1 << 30)), "8"),
    # The specification requires UNIMPLEMENTED for a wrong number of messages. Without one, grpcio waits.
    "no message": Case(request(1, ECHO, end=True), "IGNORED", {"12", "13"}),
    "no message, END_STREAM on DATA": Case(request(1, ECHO) + data(1, end=True), "IGNORED", {"12", "13"}),
    "two messages": Case(request(1, ECHO) + data(1, message(b"hi") * 2, end=True), "OK", "12"),
    "two messages in two frames": Case(
        request(1, ECHO) + data(1, message(b"hi")) + data(1, message(b"hi"), end=True), "OK", "12"
    ),
    "half a message": Case(request(1, ECHO) + data(1, message(b"hi", length=9), end=True), "IGNORED", "13"),
    "half a prefix": Case(request(1, ECHO) + data(1, b"\0\0", end=True), "IGNORED", "13"),
    "half a message of a client stream": Case(
        request(1, path("Count")) + data(1, message(b"hi", length=9), end=True), "OK", "13"
    ),
}

TIMEOUTS_REFUSED = ["S", "", "5", "5s", "5X", "-5S", "+5S", "5.0S", "1h"]
TIMEOUTS_ACCEPTED = {
    "1H": 3600,
    "1M": 60,
    "5S": 5,
    "5000m": 5,
    "50000000u": 50,
    "99999999n": 0.1,
    "00000005S": 5,
    "99999999S": 99_999_999,
    "99999999M": 99_999_999 * 60,
    "99999999H": 99_999_999 * 3600,
}
TIMEOUTS = {
    text: Case(request(1, ECHO, [("grpc-timeout", text)]) + BODY, "13", REFUSED) for text in TIMEOUTS_REFUSED
}
TIMEOUTS |= {
    "0S": Case(request(1, ECHO, [("grpc-timeout", "0S")]) + BODY, "4"),
    "0n": Case(request(1, ECHO, [("grpc-timeout", "0n")]) + BODY, "4"),
    # The specification allows eight digits.
    "100000000u": Case(request(1, ECHO, [("grpc-timeout", "100000000u")]) + BODY, "OK", {"OK", *REFUSED}),
    "18446744073709551617S": Case(
        request(1, ECHO, [("grpc-timeout", "18446744073709551617S")]) + BODY, "OK", {"OK", *REFUSED}
    ),
}


async def test_valid_request_headers_are_served_and_malformed_ones_rejected(server_wire: Wire) -> None:
    async with served(server_wire, METHODS) as address:
        assert await mismatches(server_wire, address, FIELDS) == {}


async def test_request_with_wrong_content_length_is_rejected(server_wire: Wire) -> None:
    """A request that was truncated or extended in transit must not be served as a different request."""
    async with served(server_wire, METHODS) as address:
        assert await mismatches(server_wire, address, LENGTHS) == {}


async def test_unknown_or_invalid_request_encoding_is_rejected(server_wire: Wire) -> None:
    async with served(server_wire, METHODS) as address:
        assert await mismatches(server_wire, address, ENCODINGS) == {}


async def test_request_half_closed_in_any_way_is_answered(server_wire: Wire) -> None:
    """END_STREAM may arrive on any frame, and a wrong number of messages must not hang the call."""
    async with served(server_wire, METHODS) as address:
        assert await mismatches(server_wire, address, HALF_CLOSES) == {}


async def test_malformed_or_expired_grpc_timeout_is_rejected(server_wire: Wire) -> None:
    """A malformed timeout gives INTERNAL, and a zero timeout gives DEADLINE_EXCEEDED."""
    async with served(server_wire, METHODS) as address:
        assert await mismatches(server_wire, address, TIMEOUTS) == {}


@pytest.mark.usefixtures("virtual_clock")
async def test_grpc_timeout_in_every_unit_reaches_the_handler(server_wire: Wire) -> None:
    async with served(server_wire, METHODS) as address, raw.connect(address) as peer:
        for number, (text, seconds) in enumerate(TIMEOUTS_ACCEPTED.items()):
            answer = await peer.call(1 + 2 * number, path("Remaining"), b"", [("grpc-timeout", text)])
            assert answer.status == 0, text
            assert float(answer.messages[0]) == pytest.approx(seconds, abs=0.001), text


async def test_unsupported_encoding_error_lists_supported_encodings(server_wire: Wire) -> None:
    """The client needs the list to retry with another encoding."""
    async with served(server_wire, METHODS) as address, raw.connect(address) as peer:
        answer = await peer.call(1, ECHO, b"", [("grpc-encoding", "snappy")])
        assert answer.status == 13 or "identity" in (answer.get("grpc-accept-encoding") or "")


async def test_unary_response_has_headers_message_and_trailers(server_wire: Wire) -> None:
    async with served(server_wire, METHODS) as address, raw.connect(address) as peer:
        answer = await peer.call(1, ECHO, b"hi")
        first, last = map(dict, answer.blocks)
        assert first[":status"] == "200"
        assert first["content-type"].startswith("application/grpc")
        assert last["grpc-status"] == "0"
        assert answer.data == message(b"hi")


async def test_immediate_failure_is_a_trailers_only_response(server_wire: Wire) -> None:
    async with served(server_wire, METHODS) as address, raw.connect(address) as peer:
        answer = await peer.call(1, path("Nothing"))
        fields = dict(answer.blocks[0])
        assert len(answer.blocks) == 1
        assert (fields[":status"], fields["grpc-status"], fields["content-type"]) == (
            "200",
            "12",
            "application/grpc",
        )

"""Rejects requests that are not valid gRPC or use unsupported features, before a handler is chosen."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvwire.core import compression
from kvwire.core.codes import DEADLINE_EXCEEDED, INTERNAL, RESOURCE_EXHAUSTED, UNIMPLEMENTED
from kvwire.core.headers import RequestHeaders, is_grpc
from kvwire.core.hpack import encode


class Rejection(NamedTuple):
    """The response to a rejected request: a gRPC status with extra header fields, or only an HTTP status."""

    code: int
    details: str
    fields: bytes = b""
    http_status: bytes = b""


METHOD_NOT_ALLOWED: Final = Rejection(0, "", http_status=b"405")
UNSUPPORTED_MEDIA_TYPE: Final = Rejection(0, "", http_status=b"415")
LIMIT_EXCEEDED: Final = Rejection(RESOURCE_EXHAUSTED, "Concurrent RPC limit exceeded!")
BAD_TIMEOUT: Final = Rejection(INTERNAL, "Error parsing 'grpc-timeout' metadata: expected a value like '10S'")
DEADLINE_EXPIRED: Final = Rejection(DEADLINE_EXCEEDED, "Deadline Exceeded")


def validate_request(headers: RequestHeaders) -> Rejection | None:
    """Return the rejection for these headers, or None if they are valid. The result can be cached."""
    if headers.method != b"POST":
        return METHOD_NOT_ALLOWED
    if not is_grpc(headers.content_type):
        return UNSUPPORTED_MEDIA_TYPE
    if headers.timeout_is_bad:
        return BAD_TIMEOUT
    if headers.timeout == 0:
        return DEADLINE_EXPIRED
    if not compression.is_supported(headers.encoding):
        details = f"Compression algorithm {headers.encoding.decode('latin-1')!r} is not supported"
        return Rejection(UNIMPLEMENTED, details, encode(b"grpc-accept-encoding", compression.ACCEPTED))
    return None

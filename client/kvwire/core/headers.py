"""Parses and validates the header lists of gRPC requests and responses (RFC 9113 §8).

The parsed fields never change, so the HPACK decoder caches these objects and shares them between calls. A
malformed header list is a stream error.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

from kvwire.core.codes import (
    INTERNAL,
    PERMISSION_DENIED,
    UNAUTHENTICATED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    UNKNOWN,
)
from kvwire.core.hpack import Field, list_size
from kvwire.core.metadata import Metadatum, decode_message, decode_metadata, decode_timeout

_CONNECTION_SPECIFIC: Final = frozenset(
    (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
)
_REQUEST_PSEUDO: Final = frozenset((b":method", b":scheme", b":path", b":authority"))

_NAME: Final = re.compile(rb":?[!#$%&'*+.^_`|~0-9a-z-]+")
_NOT_IN_VALUES: Final = re.compile(rb"[\x00\r\n]")

HTTP_STATUS_CODES: Final = {
    400: INTERNAL,
    401: UNAUTHENTICATED,
    403: PERMISSION_DENIED,
    404: UNIMPLEMENTED,
    429: UNAVAILABLE,
    502: UNAVAILABLE,
    503: UNAVAILABLE,
    504: UNAVAILABLE,
}
"""The gRPC status for a non-gRPC response ("HTTP to gRPC Status Code Mapping"). The default is UNKNOWN."""
_GRPC: Final = re.compile(rb"application/grpc($|[+;])")


def is_grpc(content_type: bytes) -> bool:
    """Return True for "application/grpc" with an optional subtype or parameters, but not for gRPC-Web."""
    return _GRPC.match(content_type) is not None


def _content_length(value: bytes, previous: int | None) -> int:
    """Parse a `content-length` value.

    Return -1, which matches no content, if the value is not a number or differs from the `previous` one.
    """
    length = int(value) if value.isdigit() and len(value) < 20 else -1
    return length if previous in (None, length) else -1


class RequestHeaders:
    """The parsed headers of a request, as the server receives them."""

    __slots__ = (
        "_metadata",
        "authority",
        "authorization",
        "content_length",
        "content_type",
        "encoding",
        "fields",
        "is_validated",
        "malformed",
        "method",
        "path",
        "rejection",
        "size",
        "timeout",
        "timeout_is_bad",
    )

    def __init__(self, fields: list[Field], prefix: RequestHeaders | None = None) -> None:
        """Parse `fields`. If `prefix` is given, they continue that list, which has all the pseudo-headers."""
        self.rejection: Any = None
        self.is_validated = False  # The server caches its validation result in `rejection`.
        self.malformed: str | None = None
        self._metadata: tuple[Metadatum, ...] | None = None
        scheme = b""
        seen = set[bytes]()
        is_regular = prefix is not None
        if prefix is None:
            self.fields, self.size = fields, list_size(fields)
            self.method = self.path = self.content_type = self.authority = b""
            self.authorization = b""
            self.encoding = b"identity"
            self.timeout: float | None = None
            self.timeout_is_bad = False
            self.content_length: int | None = None
        else:
            self.fields, self.size = prefix.fields + fields, prefix.size + list_size(fields)
            self.method = prefix.method
            self.path = prefix.path
            self.authority = prefix.authority
            self.authorization = prefix.authorization
            scheme = b"known"
            self.content_type = prefix.content_type
            self.encoding = prefix.encoding
            self.timeout = prefix.timeout
            self.timeout_is_bad = prefix.timeout_is_bad
            self.content_length = prefix.content_length
        for name, value in fields:
            if name[:1] == b":":
                if is_regular or name in seen or name not in _REQUEST_PSEUDO:
                    self.malformed = (
                        f"pseudo-header {name.decode('latin-1')!r} is unknown, repeated or out of order"
                    )
                seen.add(name)
                if name == b":path":
                    self.path = value
                elif name == b":method":
                    self.method = value
                elif name == b":scheme":
                    scheme = value
                else:
                    self.authority = value
                continue
            is_regular = True
            if name == b"content-type":
                self.content_type = value
            elif name == b"authorization":
                self.authorization = value
            elif name == b"grpc-timeout":
                self.timeout = decode_timeout(value)
                self.timeout_is_bad = self.timeout is None
            elif name == b"grpc-encoding":
                self.encoding = value
            elif name == b"content-length":
                self.content_length = _content_length(value, self.content_length)
            elif name in _CONNECTION_SPECIFIC or (name == b"te" and value != b"trailers"):
                self.malformed = f"header {name.decode('latin-1')!r} is not allowed in HTTP/2"
        if not (self.method and self.path and scheme):
            self.malformed = "a required pseudo-header (:method, :scheme or :path) is missing"
        self.malformed = self.malformed or _find_invalid_field(fields)

    @property
    def metadata(self) -> tuple[Metadatum, ...]:
        """The custom metadata, without the transport's own headers."""
        if self._metadata is None:
            self._metadata = decode_metadata(self.fields)
        return self._metadata


class ResponseHeaders:
    """The parsed initial metadata or trailers of a response, as the client receives them."""

    __slots__ = (
        "_metadata",
        "content_length",
        "content_type",
        "encoding",
        "fields",
        "http_status",
        "is_valid_initial",
        "malformed",
        "message",
        "ok_status",
        "size",
        "status",
    )

    def __init__(self, fields: list[Field]) -> None:
        self.fields = fields
        self.size = list_size(fields)
        self.is_valid_initial = False
        """True once these headers have been validated as initial metadata."""
        self.ok_status: Any = None
        """The cached OK status for these trailers, once a call has ended with them."""
        self.http_status: int | None = None
        self.status: int | None = None
        self.message = ""
        self.content_type = b""
        self.encoding = b"identity"
        self.content_length: int | None = None
        self.malformed: str | None = None
        self._metadata: tuple[Metadatum, ...] | None = None
        for name, value in fields:
            if name == b":status":
                self.http_status = int(value) if value.isdigit() and len(value) == 3 else 0
            elif name == b"grpc-status":
                self.status = int(value) if value.isdigit() and len(value) <= 9 else UNKNOWN
            elif name == b"grpc-message":
                self.message = decode_message(value)
            elif name == b"content-type":
                self.content_type = value
            elif name == b"grpc-encoding":
                self.encoding = value
            elif name == b"content-length":
                self.content_length = _content_length(value, self.content_length)
            elif name[:1] == b":":
                self.malformed = f"pseudo-header {name.decode('latin-1')!r} is not allowed in a response"
        self.malformed = self.malformed or _find_invalid_field(fields)

    @property
    def is_informational(self) -> bool:
        """True for an interim (1xx) response, which the final response follows."""
        return self.http_status is not None and 100 <= self.http_status < 200

    @property
    def metadata(self) -> tuple[Metadatum, ...]:
        """The custom metadata, without the transport's own headers."""
        if self._metadata is None:
            self._metadata = decode_metadata(self.fields)
        return self._metadata


def _find_invalid_field(fields: Iterable[Field]) -> str | None:
    """Return a description of the first invalid field name or value, or None if all are valid."""
    for name, value in fields:
        if not _NAME.fullmatch(name):
            return f"invalid header name {name.decode('latin-1')!r}"
        if _NOT_IN_VALUES.search(value):
            return f"the value of header {name.decode('latin-1')!r} contains CR, LF or NUL"
        if name.endswith(b"-bin"):
            try:
                decode_metadata(((name, value),))
            except ValueError as error:
                return f"header {name.decode('latin-1')!r}: {error}"
    return None

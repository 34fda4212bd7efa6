"""Encodes and decodes gRPC metadata, `grpc-timeout` and `grpc-message` as HTTP/2 header fields.

The formats are defined in "gRPC over HTTP2", sections "Requests" and "Responses". Application metadata is
validated here before anything is sent.
"""

from __future__ import annotations

import base64
import binascii
import functools
import re
from collections.abc import Iterable
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from kvwire.core.hpack import Field, integer

_KEY: Final = re.compile(rb"[0-9a-z_.\-]+")
_VALUE: Final = re.compile(rb"[\x20-\x7e]*")
_ESCAPED: Final = re.compile(rb"[^\x20-\x24\x26-\x7e]")
_ILLEGAL: Final = (
    "metadata value of {!r} is illegal: use printable ASCII, or a key that ends in '-bin' for binary data"
)
_TIMEOUT: Final = re.compile(rb"([0-9]{1,8})([HMSmun])")
_UNITS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}

TRANSPORT_HEADERS: Final = frozenset(
    (
        b"te",
        b"host",
        b"content-type",
        b"connection",
        b"grpc-timeout",
        b"grpc-encoding",
        b"grpc-accept-encoding",
        b"grpc-status",
        b"grpc-message",
    )
)
"""The headers that belong to the transport and are hidden from application metadata."""
_RESERVED_KEYS: Final = TRANSPORT_HEADERS | {b"user-agent"}
"""The keys that are dropped from outgoing application metadata, as in grpcio."""


class Metadatum(NamedTuple):
    """A metadata entry. The value is bytes if the key ends in "-bin", and text otherwise."""

    key: str
    value: str | bytes


def encode_metadata(metadata: Any) -> bytes:
    """Encode metadata as HPACK fields. Raises ValueError or TypeError for an invalid key or value."""
    return b"".join([_encode_pair(key, value) for key, value in metadata]) if metadata else b""


def _encode_pair(key: Any, value: Any) -> bytes:
    encoded_key, is_binary = _encode_key(key)
    if encoded_key is None:
        return b""
    if is_binary:
        if not isinstance(value, bytes):
            raise TypeError(
                f"metadata {key!r} must be bytes, not {type(value).__name__}, because its key ends in '-bin'"
            )
        raw = base64.b64encode(value).rstrip(b"=")
    elif isinstance(value, str):
        if not (value.isascii() and value.isprintable()):
            raise ValueError(_ILLEGAL.format(key))
        raw = value.encode()
    elif isinstance(value, bytes):
        if not _VALUE.fullmatch(value):
            raise ValueError(_ILLEGAL.format(key))
        raw = value
    else:
        raise TypeError(f"metadata {key!r} must be str or bytes, not {type(value).__name__}")
    return encoded_key + integer(len(raw), 7) + raw


@functools.lru_cache(maxsize=1_024)
def _encode_key(key: str | bytes) -> tuple[bytes | None, bool]:
    """Return the encoded field up to its value, or None for a reserved key, and whether the key is binary."""
    name = key.encode() if isinstance(key, str) else bytes(key)
    if name in _RESERVED_KEYS:
        return None, False
    if not _KEY.fullmatch(name):
        raise ValueError(
            f"metadata key {key!r} is illegal: use only lowercase letters, digits, '_', '-' and '.'"
        )
    return b"\x00" + integer(len(name), 7) + name, name.endswith(b"-bin")


def decode_metadata(fields: Iterable[Field]) -> tuple[Metadatum, ...]:
    """Return the application metadata of a header list, in order. Raises ValueError for invalid base64."""
    pairs: list[Metadatum] = []
    for name, value in fields:
        if name in TRANSPORT_HEADERS or name[:1] == b":":
            continue
        key = name.decode("latin-1")
        if name.endswith(b"-bin"):
            pairs.extend(Metadatum(key, _from_base64(part)) for part in value.split(b","))
        else:
            pairs.append(Metadatum(key, value.decode("latin-1")))
    return tuple(pairs)


def _from_base64(value: bytes) -> bytes:
    try:
        return base64.b64decode(value + b"=" * (-len(value) % 4), validate=True)
    except binascii.Error as error:
        raise ValueError(f"binary metadata value is not valid base64: {error}") from error


def encode_timeout(seconds: float) -> bytes:
    """Encode a `grpc-timeout` value.

    Typical timeouts are rounded up to whole milliseconds, so that values repeat and hit the peer's cache.
    """
    if seconds < 0.1:
        return b"%du" % max(1, round(seconds * 1e6 + 0.5))
    if seconds < 90_000:
        return b"%dm" % -int(-seconds * 1e3 // 1)
    return b"%dS" % min(99_999_999, int(seconds))


def timeout_field(seconds: float) -> bytes:
    """Encode the `grpc-timeout` header as an HPACK field."""
    value = encode_timeout(seconds)
    return b"\x00\x0cgrpc-timeout" + integer(len(value), 7) + value


def decode_timeout(value: bytes) -> float | None:
    """Parse a `grpc-timeout` value into seconds. Return None if it is malformed."""
    match = _TIMEOUT.fullmatch(value)
    return int(match[1]) * _UNITS[match[2]] if match else None


def encode_message(details: str) -> bytes:
    """Encode status details for `grpc-message`, as percent-encoded UTF-8."""
    return _ESCAPED.sub(lambda match: b"%%%02X" % match[0][0], details.encode("utf-8", "replace"))


def decode_message(value: bytes) -> str:
    """Decode a `grpc-message` value. Invalid percent escapes are left as they are."""
    return unquote(value, errors="replace")

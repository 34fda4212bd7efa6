"""Compresses and decompresses gRPC messages with gzip and deflate (RFC 1952 and RFC 1950).

A peer may use either encoding, whatever this side has configured. Outgoing messages are compressed only if
the application asks for it. Decompression stops at the message size limit, which protects against
decompression bombs.
"""

from __future__ import annotations

import zlib
from typing import Final

import grpc

from kvwire.core.codes import INTERNAL, RESOURCE_EXHAUSTED
from kvwire.core.stream import MessageRejected

IDENTITY: Final = b"identity"
GZIP = b"gzip"
DEFLATE = b"deflate"
_WBITS: Final = {GZIP: 31, DEFLATE: 15}
ACCEPTED: Final = b"identity, deflate, gzip"
"""The value that we send in `grpc-accept-encoding`."""


def is_supported(encoding: bytes) -> bool:
    """Return True if messages with this `grpc-encoding` can be decoded."""
    return encoding == IDENTITY or encoding in _WBITS


def encoding_of(compression: grpc.Compression | None) -> bytes:
    """Return the `grpc-encoding` value for a compression setting."""
    return {grpc.Compression.Gzip: GZIP, grpc.Compression.Deflate: DEFLATE}.get(compression, IDENTITY)  # type: ignore[arg-type]


def compress(message: bytes, encoding: bytes) -> bytes:
    """Compress a message with the given `grpc-encoding`."""
    compressor = zlib.compressobj(wbits=_WBITS[encoding])
    return compressor.compress(message) + compressor.flush()


def decompress(flag: int, message: bytes, encoding: bytes, size_max: int) -> bytes:
    """Decompress a message if its Compressed-Flag is set.

    Raises `MessageRejected` if the flag or the data is invalid, or if the result exceeds `size_max` bytes.
    """
    if not flag:
        return message
    if flag != 1:
        raise MessageRejected(INTERNAL, f"Bad GRPC frame type 0x{flag:02x}")
    if encoding not in _WBITS:
        raise MessageRejected(INTERNAL, "received a compressed message without a grpc-encoding header")
    decompressor = zlib.decompressobj(_WBITS[encoding])
    try:
        decompressed = decompressor.decompress(message, size_max + 1)
    except zlib.error as error:
        raise MessageRejected(INTERNAL, f"failed to decompress a message: {error}") from error
    if len(decompressed) > size_max:
        raise MessageRejected(
            RESOURCE_EXHAUSTED, f"Received message larger than max (over {size_max} bytes when decompressed)"
        )
    if not decompressor.eof:
        raise MessageRejected(INTERNAL, "failed to decompress a message: the data is truncated")
    return decompressed

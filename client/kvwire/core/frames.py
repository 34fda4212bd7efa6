"""Encodes and decodes HTTP/2 frames (RFC 9113 §4 and §6), and defines the error codes (§7)."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEADER_SIZE: Final = 9
STREAM_ID_MAX: Final = 2**31 - 1
WINDOW_MAX: Final = 2**31 - 1
WINDOW_DEFAULT: Final = 65_535
"""The initial flow-control window of a connection, and of each stream unless SETTINGS changes it."""

DATA: Final = 0
HEADERS: Final = 1
PRIORITY: Final = 2
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY_FLAG: Final = 0x20

NO_ERROR: Final = 0x0
PROTOCOL_ERROR: Final = 0x1
INTERNAL_ERROR: Final = 0x2
FLOW_CONTROL_ERROR: Final = 0x3
STREAM_CLOSED: Final = 0x5
FRAME_SIZE_ERROR: Final = 0x6
REFUSED_STREAM: Final = 0x7
CANCEL: Final = 0x8
COMPRESSION_ERROR: Final = 0x9
ENHANCE_YOUR_CALM: Final = 0xB
INADEQUATE_SECURITY: Final = 0xC

HEADER_TABLE_SIZE: Final = 0x1
ENABLE_PUSH: Final = 0x2
MAX_CONCURRENT_STREAMS: Final = 0x3
INITIAL_WINDOW_SIZE: Final = 0x4
MAX_FRAME_SIZE: Final = 0x5
MAX_HEADER_LIST_SIZE: Final = 0x6

_head = struct.Struct(">IBI")
_goaway = struct.Struct(">II")
_setting = struct.Struct(">HI")
_word = struct.Struct(">I")


def word_at(data: bytes, offset: int) -> int:
    """Read a big-endian 32-bit integer. Under mypyc this is faster than `struct` or `int.from_bytes`."""
    return data[offset] << 24 | data[offset + 1] << 16 | data[offset + 2] << 8 | data[offset + 3]


def read_frame_header(data: bytes, offset: int) -> tuple[int, int, int]:
    """Read a frame header as (length << 8 | type, flags, stream id including the reserved bit)."""
    return word_at(data, offset), data[offset + 4], word_at(data, offset + 5)


class ProtocolError(Exception):
    """A connection error caused by the peer (RFC 9113 §5.4.1).

    If the peer exceeded a limit, `limit` is its name from `limits.LIMIT_NAMES`.
    """

    def __init__(self, code: int, message: str, limit: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.limit = limit


def frame_header(kind: int, flags: int, stream: int, size: int) -> bytes:
    """Encode the 9-byte frame header for a payload of `size` bytes."""
    return (size << 16 | kind << 8 | flags).to_bytes(5, "big") + stream.to_bytes(4, "big")


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Encode a frame with its payload."""
    return _head.pack(len(payload) << 8 | kind, flags, stream) + payload


def headers(stream: int, block: bytes, flags: int, size_max: int) -> bytes:
    """Encode a header block as a HEADERS frame, plus CONTINUATION frames if it exceeds `size_max` bytes.

    `flags` is END_STREAM or 0.
    """
    if len(block) <= size_max:
        return frame_header(HEADERS, flags | END_HEADERS, stream, len(block)) + block
    parts = [block[start : start + size_max] for start in range(0, len(block), size_max)]
    kinds = [HEADERS] + [CONTINUATION] * (len(parts) - 1)
    flag_list = [flags] + [0] * (len(parts) - 2) + [END_HEADERS]
    return b"".join(
        frame(kind, part_flags, stream, part)
        for kind, part_flags, part in zip(kinds, flag_list, parts, strict=True)
    )


def settings(pairs: Iterable[tuple[int, int]]) -> bytes:
    """Encode a SETTINGS frame."""
    return frame(SETTINGS, 0, 0, b"".join(_setting.pack(key, value) for key, value in pairs))


def read_settings(payload: bytes) -> Iterable[tuple[int, int]]:
    """Decode the (identifier, value) pairs of a SETTINGS payload, whose length must be a multiple of 6."""
    return _setting.iter_unpack(payload)


def window_update(stream: int, increment: int) -> bytes:
    """Encode a WINDOW_UPDATE frame. Stream 0 stands for the connection."""
    return _head.pack(4 << 8 | WINDOW_UPDATE, 0, stream) + _word.pack(increment)


def rst_stream(stream: int, code: int) -> bytes:
    """Encode an RST_STREAM frame."""
    return _head.pack(4 << 8 | RST_STREAM, 0, stream) + _word.pack(code)


def goaway(last_stream: int, code: int, debug: bytes = b"") -> bytes:
    """Encode a GOAWAY frame, which promises that streams above `last_stream` are not processed."""
    return frame(GOAWAY, 0, 0, _goaway.pack(last_stream, code) + debug)


def check_goaway(stream_id: int, payload: bytes) -> None:
    """Raise `ProtocolError` if a GOAWAY frame is malformed."""
    if stream_id:
        raise ProtocolError(PROTOCOL_ERROR, f"GOAWAY frame on stream {stream_id}, expected stream 0")
    if len(payload) < 8:
        raise ProtocolError(FRAME_SIZE_ERROR, f"GOAWAY frame with invalid length {len(payload)}")


def without_padding(payload: bytes) -> bytes:
    """Strip the padding from a frame payload. Raises `ProtocolError` if the pad length is invalid."""
    if not payload or payload[0] >= len(payload):
        raise ProtocolError(PROTOCOL_ERROR, "pad length exceeds the frame payload")
    return payload[1 : len(payload) - payload[0]]

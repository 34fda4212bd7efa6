"""Encodes response headers, trailers and complete unary responses, and holds the load shedding state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvwire.core import limits
from kvwire.core.codes import RESOURCE_EXHAUSTED
from kvwire.core.frames import DATA, END_HEADERS, END_STREAM, HEADERS, frame_header
from kvwire.core.hpack import encode
from kvwire.core.metadata import encode_message, encode_metadata
from kvwire.core.stream import PREFIX_SIZE, MessageRejected

RESPONSE: Final = encode(b":status", b"200") + encode(b"content-type", b"application/grpc")
"""The headers of a response without initial metadata."""
OK_TRAILERS: Final = encode(b"grpc-status", b"0")

_HEADERS: Final = frame_header(HEADERS, END_HEADERS, 0, len(RESPONSE))[:5]
_TRAILERS: Final = frame_header(HEADERS, END_HEADERS | END_STREAM, 0, len(OK_TRAILERS))[:5]
"""The frame headers for `RESPONSE` and `OK_TRAILERS`, without the stream id."""


def unary_response_frames(stream_id: int, data: bytes) -> bytes:
    """Encode a successful unary response as three frames: headers, one message and trailers."""
    stream = stream_id.to_bytes(4, "big")
    size = len(data)
    frame = (size + PREFIX_SIZE << 16 | DATA << 8).to_bytes(5, "big")
    prefix = size.to_bytes(PREFIX_SIZE, "big")
    return b"".join([_HEADERS, stream, RESPONSE, frame, stream, prefix, data, _TRAILERS, stream, OK_TRAILERS])


def trailers(code: int, details: str, metadata: Any) -> bytes:
    """Encode the trailers of a call.

    Args:
        code: The numeric gRPC status code.
        details: The status message. A long one is truncated.
        metadata: The trailing metadata as pairs. A block that this function returned earlier is passed
            through unchanged.

    Returns:
        An HPACK header block.

    Raises:
        ValueError: A metadata key or value contains illegal characters.
        TypeError: A metadata value has the wrong type.
    """
    if isinstance(metadata, bytes):
        return metadata
    block = encode(b"grpc-status", b"%d" % code) if code else OK_TRAILERS
    if details:
        block += encode(b"grpc-message", encode_message(details[: limits.DETAILS_SIZE_BYTES_MAX]))
    return block + encode_metadata(metadata) if metadata else block


SHEDDING_SECONDS: Final = 1.0


class Shedding:
    """Load shedding for one caller of a method. It expires after a second without a rejection."""

    def __init__(
        self, trailer_block: bytes, should_shed: Callable[[float], bool], now: float, credentials: bytes = b""
    ) -> None:
        self.credentials = credentials
        """The header `authorization` of the shed calls. A proxy's connection carries those of many users."""
        self.block = RESPONSE + trailer_block
        self._should_shed = should_shed
        self._rejected_at = now

    def should_reject(self, now: float) -> bool:
        """Return True if a call that arrives at the monotonic time `now` must be rejected."""
        if now - self._rejected_at > SHEDDING_SECONDS or not self._should_shed(now):
            return False
        self._rejected_at = now
        return True


def rejection_details(error: MessageRejected) -> str:
    """Return the status details for a rejected request message, with grpcio's prefix for size errors."""
    return f"SERVER: {error.details}" if error.code == RESOURCE_EXHAUSTED else error.details

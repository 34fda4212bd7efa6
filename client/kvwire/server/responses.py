"""A server's header blocks, and the one buffer that most answers are."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvwire.core import limits
from kvwire.core.codes import RESOURCE_EXHAUSTED
from kvwire.core.frames import DATA, END_HEADERS, END_STREAM, HEADERS, head
from kvwire.core.hpack import encode
from kvwire.core.metadata import encode_message, encode_metadata
from kvwire.core.stream import PREFIX_SIZE, MessageRefused

RESPONSE: Final = encode(b":status", b"200") + encode(b"content-type", b"application/grpc")
"""The headers of a response without initial metadata."""
OK_TRAILERS: Final = encode(b"grpc-status", b"0")

_HEADERS: Final = head(HEADERS, END_HEADERS, 0, len(RESPONSE))[:5]
_TRAILERS: Final = head(HEADERS, END_HEADERS | END_STREAM, 0, len(OK_TRAILERS))[:5]
"""Their frames' heads, up to the stream's id."""


def whole_answer(stream_id: int, data: bytes) -> bytes:
    """Headers, one message and OK trailers: three frames."""
    stream = stream_id.to_bytes(4, "big")
    size = len(data)
    frame = (size + PREFIX_SIZE << 16 | DATA << 8).to_bytes(5, "big")
    prefix = size.to_bytes(PREFIX_SIZE, "big")
    return b"".join([_HEADERS, stream, RESPONSE, frame, stream, prefix, data, _TRAILERS, stream, OK_TRAILERS])


def trailers(code: int, details: str, metadata: Any) -> bytes:
    """The header block that ends a call. Raises ValueError or TypeError for metadata that cannot be sent.

    `metadata` may be a whole block that this has made before."""
    if isinstance(metadata, bytes):
        return metadata
    block = encode(b"grpc-status", b"%d" % code) if code else OK_TRAILERS
    if details:
        block += encode(b"grpc-message", encode_message(details[: limits.DETAILS_SIZE_BYTES_MAX]))
    return block + encode_metadata(metadata) if metadata else block


SHEDDING_SECONDS: Final = 1.0


class Shedding:
    """Refuses calls of one method on one connection, until a second has passed without a refusal."""

    def __init__(self, ending: bytes, is_wanted: Callable[[float], bool], now: float) -> None:
        self.block = RESPONSE + ending
        self._is_wanted = is_wanted
        self._refused_at = now

    def refuses(self, now: float) -> bool:
        """Whether a call that has come at this time is refused."""
        if now - self._refused_at > SHEDDING_SECONDS or not self._is_wanted(now):
            return False
        self._refused_at = now
        return True


class Refused(Exception):
    """The call ends with a status that is not the handler's."""

    def __init__(self, code: int, details: str) -> None:
        super().__init__(details)
        self.code = code
        self.details = details


def of_server(refused: MessageRefused) -> str:
    """What its caller reads about a message that the server did not take in."""
    return f"SERVER: {refused.details}" if refused.code == RESOURCE_EXHAUSTED else refused.details

"""The codec's errors. This module is not compiled, because its class extends one of the protobuf library."""

from __future__ import annotations

from google.protobuf.message import DecodeError


class TooManyParts(DecodeError):
    """The input has more nested messages, list items or fields than the caller allows."""

    def __init__(self) -> None:
        super().__init__("it has too many nested messages, list items or repeated fields")

"""Abbreviates long keys for error messages, logs and spans.

An error travels in gRPC's trailers, which grpcio limits to 8 KiB. They repeat the message up to three times,
and escaping may turn a byte into four characters.
"""

from __future__ import annotations

from typing import Final

SHOWN_SIZE_BYTES_MAX: Final = 256
_END_SIZE_BYTES: Final = 64
"""The end is shown too, because long keys often differ only there."""


def abbreviate(key: bytes) -> bytes:
    """Return the key, with "..." instead of its middle if it is long."""
    if len(key) <= SHOWN_SIZE_BYTES_MAX:
        return key
    return key[: SHOWN_SIZE_BYTES_MAX - _END_SIZE_BYTES - 3] + b"..." + key[-_END_SIZE_BYTES:]


def quote_key(key: bytes) -> str:
    """Return the key as a bytes literal. An abbreviated key is followed by its size."""
    quoted = repr(abbreviate(key))
    return quoted if len(key) <= SHOWN_SIZE_BYTES_MAX else f"{quoted} ({len(key)} bytes)"

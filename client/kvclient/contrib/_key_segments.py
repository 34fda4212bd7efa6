"""Encodes the identifiers that applications choose as segments of keys."""

from __future__ import annotations

import hashlib
from urllib.parse import quote, unquote

_SEGMENT_SIZE_BYTES_MAX = 512
"""A key of four segments leaves about half of the key size limit for the namespace."""
_HASH_MARKER = "#"


def encode_segment(identifier: str) -> str:
    """Return a short segment without "/", "{" and "}". Different identifiers have different segments."""
    segment = quote(identifier, safe=":@|", errors="surrogatepass")
    if len(segment) <= _SEGMENT_SIZE_BYTES_MAX:
        return segment
    # `quote` escapes the marker, so no identifier can imitate the hash of another.
    return _HASH_MARKER + hashlib.sha256(segment.encode()).hexdigest()


def decode_segment(segment: str) -> str | None:
    """Return the identifier of a segment, or None if the segment is the hash of a long identifier."""
    return None if segment.startswith(_HASH_MARKER) else unquote(segment, errors="surrogatepass")

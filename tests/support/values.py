"""Helpers for comparing the SDK's results."""

from __future__ import annotations

from kvclient import Value


def bytes_of(found: Value | None) -> bytes | None:
    """Return the bytes that a get has found, or None if the key does not exist."""
    return None if found is None else found.value

"""Applies a namespace to the full keys of backups and admin RPCs, which do not pass through the SDK."""

from __future__ import annotations


def key_in(namespace: bytes, full_key: bytes) -> bytes:
    """Return a key as the clients of a namespace see it, or b"" if they cannot see it."""
    return full_key[len(namespace) :] if full_key.startswith(namespace) else b""

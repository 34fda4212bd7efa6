"""Remembers with which models this process has recently decoded stored values.

A conditional put names the revision or the value that it replaces. This record lets it find the fields that
its caller has never seen, without another request.

The record has two generations, and the older one is dropped as a whole. It needs no lock, so it also works
after a fork. A value does not know its client, so keys are recorded without their namespace. If two such keys
have the same revision, the later decoding replaces the earlier one.
"""

from __future__ import annotations

from typing import Any, NamedTuple

GENERATION_SIZE_BYTES = 8 << 20
_ENTRY_SIZE_BYTES = 500
"""The memory of the objects of one entry, without its key and value."""


class Decoded(NamedTuple):
    """A stored value, and the models that it was decoded with."""

    stored: bytes
    models: list[Any]


class Decodings:
    """The most recently decoded values, which take between one and two generations of memory."""

    def __init__(self) -> None:
        self._newer: dict[tuple[bytes, int | bytes], Decoded] = {}
        self._older = self._newer.copy()
        self._size_bytes = 0

    def add(self, key: bytes, revision: int, stored: bytes, model: Any) -> None:
        """Record that a key's value at `revision` was decoded as `model`."""
        decoded = self.find(key, revision)
        if decoded is None or decoded.stored != stored:
            decoded = Decoded(stored, [model])
        elif model not in decoded.models:
            decoded.models.append(model)
        if self._newer.get((key, revision)) is decoded:
            return
        if self._size_bytes >= GENERATION_SIZE_BYTES:
            self._older, self._newer, self._size_bytes = self._newer, {}, 0
        self._size_bytes += len(key) + len(stored) + _ENTRY_SIZE_BYTES
        self._newer[key, revision] = self._newer[key, decoded.stored] = decoded

    def find(self, key: bytes, expected: int | bytes) -> Decoded | None:
        """Return the record of a key that had the revision or the value `expected`, if there is one."""
        return self._newer.get((key, expected)) or self._older.get((key, expected))


RECENT = Decodings()
"""The decodings of all clients in this process."""

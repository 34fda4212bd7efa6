"""Reassembles gRPC messages from the payloads of DATA frames."""

from __future__ import annotations

from typing import Final

SMALL_BYTES: Final = 1_024
"""Smaller payloads are coalesced, so that a message in tiny frames does not cost an object per frame."""

KEPT_BYTES_MAX: Final = 32 * 1024
"""Consumed bytes at the front of the buffer are freed once they reach this size."""


class ReceiveBuffer:
    """The unconsumed bytes of a stream. They are kept in pieces, so that a large message is copied once."""

    __slots__ = ("_pieces", "_start", "size")

    def __init__(self, first: bytes) -> None:
        self._pieces: list[bytes | bytearray] = [first]
        self._start = 0  # The offset of the first unconsumed byte in the first piece.
        self.size = len(first)

    def add(self, payload: bytes) -> None:
        """Append a payload."""
        self.size += len(payload)
        last = self._pieces[-1]
        if len(payload) >= SMALL_BYTES:
            self._pieces.append(payload)
        elif isinstance(last, bytearray):
            last += payload
        else:
            self._pieces.append(bytearray(payload))

    def prefix(self, size: int) -> bytes | None:
        """Return the first `size` bytes without consuming them, or None if fewer are buffered."""
        if self.size < size:
            return None
        if len(self._pieces[0]) - self._start < size:
            self._join()
        return bytes(self._pieces[0][self._start : self._start + size])

    def take(self, start: int, end: int) -> bytes:
        """Consume the first `end` bytes and return those from `start` on.

        `start` must not exceed the size of the preceding `prefix` call.
        """
        start = self._start + start
        stop = self._start + end
        if end == self.size:
            first = memoryview(self._pieces[0])[start:]
            taken = b"".join([first, *self._pieces[1:]])
            self._pieces = [b""]
            self._start = 0
        else:
            if len(self._pieces[0]) < stop:
                start = start - self._start
                stop = stop - self._start
                self._join()
            taken = bytes(self._pieces[0][start:stop])
            self._start = stop
            if stop >= KEPT_BYTES_MAX:
                self._pieces[0] = self._pieces[0][stop:]
                self._start = 0
        self.size -= end
        return taken

    def _join(self) -> None:
        first = memoryview(self._pieces[0])[self._start :]
        self._pieces = [b"".join([first, *self._pieces[1:]])]
        self._start = 0

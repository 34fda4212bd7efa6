"""Lets asyncio's event loop read a client's socket into a reused buffer.

For a plain `asyncio.Protocol`, the loop allocates 256 KiB for every read and then shrinks the allocation.
That fragments the heap, so the memory of a long-running application keeps growing slowly. uvloop has its own
shared buffer, and ignores this class in a protocol that is also an `asyncio.Protocol`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

SIZE_BYTES_MIN = 4 * 1024
SIZE_BYTES_MAX = 256 * 1024


class ReadBuffer(asyncio.BufferedProtocol):
    """A mixin that passes each read to `data_received`. The buffer grows whenever a read fills it."""

    data_received: Callable[[bytes], None]
    _read_buffer: memoryview | None = None

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next read."""
        if self._read_buffer is None:
            self._read_buffer = memoryview(bytearray(SIZE_BYTES_MIN))
        return self._read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Pass on a copy of the bytes that were read."""
        buffer = self._read_buffer
        assert buffer is not None
        if nbytes == len(buffer) < SIZE_BYTES_MAX:
            self._read_buffer = memoryview(bytearray(4 * nbytes))
        self.data_received(buffer[:nbytes].tobytes())

"""A FUSE server for one file, which behaves like a disk with a volatile write cache below a loop device.

A write reaches the image only with the next flush. When the power fails, a random share of the cached blocks
reaches it, so writes are lost, torn and reordered. The disk then answers nothing until its standard input is
closed, so a node cannot see a sync succeed that was not durable. Afterwards it only lets the kernel unmount.

The power is off if the file `off` exists, which all disks of a cluster share. A number N on the standard
input makes this disk create that file during its Nth flush from then on.

This script runs once for every boot, so it imports only the standard library.
"""

from __future__ import annotations

import errno
import os
import random
import select
import struct
import sys
from contextlib import suppress
from pathlib import Path

BLOCK_BYTES = 4096
"""The unit that is written atomically. The superblocks of ext4 and Btrfs span several smaller sectors."""
WRITE_BYTES_MAX = 128 * 1024

# The operations and the structures are those of <linux/fuse.h>, version 7.31.
GETATTR = 3
SETATTR = 4
OPEN = 14
READ = 15
WRITE = 16
FSYNC = 20
INIT = 26
WITHOUT_REPLY = (2, 36, 42)  # FORGET, INTERRUPT and BATCH_FORGET
BIG_WRITES = 1 << 5
DIRECT_IO = 1


class Device:
    """An image file, and the blocks that were written since the last flush."""

    def __init__(self, image: Path, off: Path, surviving_share: float) -> None:
        self.size_bytes = image.stat().st_size
        self._image = os.open(image, os.O_RDWR)
        self._off = off
        self._surviving_share = surviving_share
        self._cache: dict[int, bytes] = {}
        self._flushes_left = 0
        self._has_power = True

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Return the latest data, whether it is durable or not."""
        skipped = offset % BLOCK_BYTES
        starts = range(offset - skipped, offset + size_bytes, BLOCK_BYTES)
        blocks = (self._cache.get(start) or os.pread(self._image, BLOCK_BYTES, start) for start in starts)
        return b"".join(blocks)[skipped : skipped + size_bytes]

    def write(self, offset: int, data: bytes) -> None:
        """Write to the cache."""
        self._maybe_lose_power()
        start = offset - offset % BLOCK_BYTES
        end = offset + len(data)
        blocks = self.read(start, offset - start) + data + self.read(end, -end % BLOCK_BYTES)
        for at in range(0, len(blocks), BLOCK_BYTES):
            self._cache[start + at] = blocks[at : at + BLOCK_BYTES]

    def flush(self) -> None:
        """Make the cache durable, unless the power fails first."""
        if select.select([sys.stdin], [], [], 0)[0]:
            self._flushes_left = int(sys.stdin.readline() or 0)
        self._flushes_left -= 1
        if self._flushes_left == 0:
            self._off.touch()
        self._maybe_lose_power()
        if self._has_power:
            self._persist(1.0)
            self._cache.clear()

    def _maybe_lose_power(self) -> None:
        if self._has_power and self._off.exists():
            self._has_power = False
            self._persist(self._surviving_share)
            sys.stdin.read()

    def _persist(self, share: float) -> None:
        for start, block in self._cache.items():
            if random.random() < share:
                os.pwrite(self._image, block, start)


def answer(device: Device, operation: int, body: bytes) -> bytes | None:
    """Execute a request and return the reply, or None if the operation is not supported."""
    if operation == INIT:
        return struct.pack("=IIII4xI40x", 7, 31, 0, BIG_WRITES, WRITE_BYTES_MAX)
    if operation in (GETATTR, SETATTR):
        return struct.pack("=Q8xQQ44xII20x", 3600, 1, device.size_bytes, 0o100600, 1)
    if operation == OPEN:
        return struct.pack("=8xI4x", DIRECT_IO)
    if operation == READ:
        return device.read(*struct.unpack_from("=8xQI", body))
    if operation == WRITE:
        offset, size_bytes = struct.unpack_from("=8xQI", body)
        device.write(offset, body[40:])
        return struct.pack("=I4x", size_bytes)
    if operation == FSYNC:
        device.flush()
        return b""
    return None


def serve(fuse: int, device: Device) -> None:
    """Answer the kernel's requests until the file is unmounted."""
    while True:
        try:
            request = os.read(fuse, WRITE_BYTES_MAX + BLOCK_BYTES)
        except OSError as error:
            if error.errno in (errno.ENODEV, errno.ECONNABORTED):
                return
            raise
        operation, unique = struct.unpack_from("=4xIQ", request)
        if operation not in WITHOUT_REPLY:
            reply = answer(device, operation, request[40:])
            status = -errno.ENOSYS if reply is None else 0
            body = reply or b""
            with suppress(FileNotFoundError):  # The unmount has ended the request.
                os.write(fuse, struct.pack("=IiQ", 16 + len(body), status, unique) + body)


if __name__ == "__main__":
    serve(int(sys.argv[1]), Device(Path(sys.argv[2]), Path(sys.argv[3]), float(sys.argv[4])))

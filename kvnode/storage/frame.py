"""The format of WAL frames, and the rule that distinguishes a torn write from corruption.

A frame is the unit that one `Wal.write` makes durable with one sync. It consists of a header, the records,
and padding up to a sector boundary. The header has these fields:

    magic          4 bytes
    header crc     u32    CRC-32C of the rest of the header; the next frame repeats it, forming a chain
    payload crc    u32    CRC-32C of the payload and the padding
    payload size   u32    in bytes
    sequence       u64    1, 2, 3 ... across all segments
    log id         u64    random and constant per WAL, so that a client's value cannot imitate a frame
    previous crc   u32    the header crc of the previous frame
    zero sectors   u32    the number of the frame's sectors that were all zeros when it was written
    kind           u16    1: the first frame of a segment, 2: a batch of records
    reserved       u16    0

Invariants:
- The padding is at least one byte of 0xFF, so the last byte of a frame is never zero.
- Frame n + 1 is written only after frame n is synced. Any trace of frame n + 1 therefore proves that frame n
  was durable.
- Bytes that were never written read as zeros.

`find_corruption` derives its rule from these invariants. An unreadable frame is a torn write, which never
completed and was never acknowledged, only if nothing was written after it and part of it is missing: a sector
reads as zeros although it was not written as zeros. Everything else is corruption. One case cannot be
detected: a durable sector of the very last frame that later turns into zeros looks like a torn write. The
other replicas still have that data.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

import google_crc32c

from kvnode.storage.disk import SECTOR_SIZE_BYTES

MAGIC: Final = b"kvL1"
SEGMENT = 1
BATCH = 2
_HEADER: Final = struct.Struct("<4sIIIQQIIHH")
_FIELDS: Final = struct.Struct("<IIQQIIHH")
"""The header fields that the header checksum covers."""
_FIELDS_OFFSET: Final = 8
HEADER_SIZE_BYTES: Final = _HEADER.size
PAYLOAD_SIZE_BYTES_MAX: Final = 2**31

_ZERO_SECTOR: Final = bytes(SECTOR_SIZE_BYTES)
_ZERO_BLOCK: Final = bytes(256 * 1024)
_PADDING: Final = b"\xff" * SECTOR_SIZE_BYTES


class Header(NamedTuple):
    """A frame header with a valid checksum."""

    crc: int
    payload_crc: int
    payload_size_bytes: int
    sequence: int
    log_id: int
    previous_crc: int
    zero_sectors: int
    kind: int

    @property
    def frame_size_bytes(self) -> int:
        return frame_size(self.payload_size_bytes)


def frame_size(payload_size_bytes: int) -> int:
    """Return the size in bytes of a frame with this payload size, rounded up to whole sectors."""
    size = HEADER_SIZE_BYTES + payload_size_bytes + 1
    return -(-size // SECTOR_SIZE_BYTES) * SECTOR_SIZE_BYTES


def encode_frame(
    parts: list[bytes], size_bytes: int, kind: int, sequence: int, log_id: int, previous_crc: int
) -> tuple[bytes, int]:
    """Return the encoded frame and its header CRC. This appends the padding to the payload `parts`."""
    parts.append(_PADDING[: frame_size(size_bytes) - HEADER_SIZE_BYTES - size_bytes])
    payload = b"".join(parts)
    zeros = _zero_sectors(payload, SECTOR_SIZE_BYTES - HEADER_SIZE_BYTES)
    fields = _FIELDS.pack(
        google_crc32c.value(payload), size_bytes, sequence, log_id, previous_crc, zeros, kind, 0
    )
    crc = google_crc32c.value(fields)
    return b"".join((MAGIC, crc.to_bytes(4, "little"), fields, payload)), crc


def read_header(data: bytes, offset: int) -> Header | None:
    """Return the header at `offset`, or None if there is no valid header."""
    if data[offset : offset + 4] != MAGIC or offset + HEADER_SIZE_BYTES > len(data):
        return None
    _, crc, payload_crc, size, sequence, log_id, previous_crc, zeros, kind, _ = _HEADER.unpack_from(
        data, offset
    )
    if google_crc32c.value(data[offset + _FIELDS_OFFSET : offset + HEADER_SIZE_BYTES]) != crc:
        return None
    return Header(crc, payload_crc, size, sequence, log_id, previous_crc, zeros, kind)


def payload_is_intact(data: bytes, offset: int, header: Header) -> bool:
    """Return True if the payload and padding of the frame at `offset` match their checksum."""
    end = offset + header.frame_size_bytes
    return (
        end <= len(data) and google_crc32c.value(data[offset + HEADER_SIZE_BYTES : end]) == header.payload_crc
    )


def written_end(data: bytes) -> int:
    """Return the offset after the last nonzero byte.

    The last segment is mostly zeros, so they are skipped in large blocks.
    """
    end = len(data)
    while end > 0:
        block = data[max(0, end - len(_ZERO_BLOCK)) : end]
        if block != _ZERO_BLOCK[: len(block)]:
            return end - len(block) + len(block.rstrip(b"\0"))
        end -= len(block)
    return 0


def find_corruption(
    data: bytes, offset: int, end_of_data: int, sequence: int, log_id: int, previous_crc: int
) -> str | None:
    """Decide whether an unreadable frame in the last segment is a torn write or corruption.

    Args:
        data: The contents of the segment.
        offset: The position at which the frame is expected.
        end_of_data: The offset after the last nonzero byte. It must be greater than `offset`.
        sequence: The expected sequence number.
        log_id: The id of this WAL.
        previous_crc: The header CRC of the previous frame.

    Returns:
        None for a torn write, which may be truncated. Otherwise, the evidence that durable data is corrupt.
    """
    header = read_header(data, offset)
    if header is not None:
        if (header.sequence, header.log_id, header.previous_crc) != (sequence, log_id, previous_crc):
            return f"expected frame {sequence}, but found frame {header.sequence} out of sequence"
        end = offset + header.frame_size_bytes
        if end > len(data):
            return f"frame {sequence} extends beyond the end of the file"
        if end_of_data > end:
            return f"frame {sequence} is corrupt, and more data follows it"
        missing = data[end - 1] == 0 or _zero_sectors(data[offset:end], 0) > header.zero_sectors
        return None if missing else f"frame {sequence} is complete, but its checksum is wrong"
    for later in range(offset + SECTOR_SIZE_BYTES, end_of_data, SECTOR_SIZE_BYTES):
        if data[later : later + 4] == MAGIC:
            found = read_header(data, later)
            if found is not None and found.log_id == log_id and found.sequence > sequence:
                return f"frame {sequence} is corrupt, and frame {found.sequence} follows at byte {later}"
    if end_of_data - offset <= HEADER_SIZE_BYTES or data[offset : offset + SECTOR_SIZE_BYTES] == _ZERO_SECTOR:
        return None
    return f"the header of frame {sequence} is corrupt"


def _zero_sectors(data: bytes, first: int) -> int:
    """Count the all-zero sectors of `data`, starting at offset `first`.

    A strided copy of each sector's first byte rules out most sectors at once.
    """
    first_bytes = data[first::SECTOR_SIZE_BYTES]
    count = 0
    index = first_bytes.find(0)
    while index >= 0:
        start = first + index * SECTOR_SIZE_BYTES
        count += data[start : start + SECTOR_SIZE_BYTES] == _ZERO_SECTOR
        index = first_bytes.find(0, index + 1)
    return count

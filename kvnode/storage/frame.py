"""The format of WAL frames, and the rule that distinguishes a torn write from corruption.

A frame is the unit that one `Wal.write` makes durable. It consists of a header, the records, and padding up
to a block boundary. The header has these fields:

    magic          4 bytes
    header crc     u32    CRC-32C of the rest of the header; the next frame repeats it, forming a chain
    payload crc    u32    CRC-32C of the payload and the padding
    payload size   u32    in bytes
    sequence       u64    1, 2, 3 ... across all segments
    log id         u64    random and constant per WAL, so that a segment of another WAL is noticed
    previous crc   u32    the header crc of the previous frame
    sectors        u32    the size of the frame
    kind           u16    `SEGMENT`, `BATCH` or `CHECKPOINT`
    reserved       u16    0

The last eight bytes of every sector are its *stamp*, which encodes the frame's sequence number. The header,
the payload and the padding fill the rest of the sectors, so a client's value cannot imitate a stamp.

Invariants:
- Frame n + 1 is written only after frame n is durable. Any sector of frame n + 1 therefore proves that.
- A sector that no batch of its segment has written is *old*: its stamp is 0, or the segment's file has been
  reused and the stamp is at most that of the segment's first frame. A damaged stamp is not old.

`find_corruption` derives its rule from these invariants. An unreadable frame is a torn write, which was never
acknowledged, only if nothing was written after it and one of its sectors is old. Everything else is
corruption (invariant 7). One case cannot be detected: a durable sector of the very last frame that later
turns into zeros or into its old contents. The other replicas still have that data.
"""

from __future__ import annotations

import io
import struct
from typing import Final, NamedTuple

import google_crc32c

from kvnode.storage.disk import SECTOR_SIZE_BYTES

MAGIC: Final = b"kvL1"
SEGMENT: Final = 1
"""The first frame of a segment."""
BATCH: Final = 2
CHECKPOINT: Final = 3
"""The first frame of a segment that replaces all earlier segments."""
SEGMENT_HEADER: Final = struct.Struct("<HHIQQ")
"""The start of a first frame's payload: format version, two reserved fields, number, and size in bytes."""
_HEADER: Final = struct.Struct("<4sIIIQQIIHH")
_FIELDS: Final = struct.Struct("<IIQQIIHH")
"""The header fields that the header checksum covers."""
_FIELDS_OFFSET: Final = 8
HEADER_SIZE_BYTES: Final = _HEADER.size

_DATA_SIZE_BYTES: Final = SECTOR_SIZE_BYTES - 8
_SECTOR: Final = struct.Struct(f"<{_DATA_SIZE_BYTES}xQ")
_STAMP_MODULUS: Final = 1 << 64
_STAMP_FACTOR: Final = 0x9E3779B97F4A7C15
"""A stamp is the sequence number times this odd number, so a damaged one decodes to an absurd number."""
_STAMP_INVERSE: Final = pow(_STAMP_FACTOR, -1, _STAMP_MODULUS)


class Header(NamedTuple):
    """A frame header with a valid checksum."""

    crc: int
    payload_crc: int
    payload_size_bytes: int
    sequence: int
    log_id: int
    previous_crc: int
    frame_size_bytes: int
    kind: int

    @property
    def records_offset(self) -> int:
        """The position of the first record in the payload."""
        return 0 if self.kind == BATCH else SEGMENT_HEADER.size


def frame_size(payload_size_bytes: int, block_size_bytes: int) -> int:
    """Return the size in bytes of a frame with this payload size, rounded up to whole blocks."""
    data_bytes = block_size_bytes // SECTOR_SIZE_BYTES * _DATA_SIZE_BYTES
    return -(-(HEADER_SIZE_BYTES + payload_size_bytes) // data_bytes) * block_size_bytes


def _stamp(sequence: int) -> bytes:
    return (sequence * _STAMP_FACTOR % _STAMP_MODULUS).to_bytes(8, "little")


def encode_frame(
    payload: bytes, block_size_bytes: int, kind: int, sequence: int, log_id: int, previous_crc: int
) -> tuple[bytearray, int]:
    """Return the encoded frame and its header CRC."""
    size_bytes = len(payload)
    sectors = frame_size(size_bytes, block_size_bytes) // SECTOR_SIZE_BYTES
    padding = bytes(sectors * _DATA_SIZE_BYTES - HEADER_SIZE_BYTES - size_bytes)
    payload_crc = google_crc32c.extend(google_crc32c.value(payload), padding)
    fields = _FIELDS.pack(payload_crc, size_bytes, sequence, log_id, previous_crc, sectors, kind, 0)
    crc = google_crc32c.value(fields)
    data = bytearray(bytes(_DATA_SIZE_BYTES) + _stamp(sequence)) * sectors
    taken = _DATA_SIZE_BYTES - HEADER_SIZE_BYTES
    part = b"".join((MAGIC, crc.to_bytes(4, "little"), fields, payload[:taken]))
    view = memoryview(data)
    at = 0
    while part:
        view[at : at + len(part)] = part
        part = payload[taken : taken + _DATA_SIZE_BYTES]
        taken += _DATA_SIZE_BYTES
        at += SECTOR_SIZE_BYTES
    return data, crc


def read_header(data: bytes, offset: int) -> Header | None:
    """Return the header at `offset`, or None if there is no valid header."""
    if data[offset : offset + 4] != MAGIC or offset + HEADER_SIZE_BYTES > len(data):
        return None
    _, crc, payload_crc, size, sequence, log_id, previous, sectors, kind, _ = _HEADER.unpack_from(
        data, offset
    )
    if google_crc32c.value(data[offset + _FIELDS_OFFSET : offset + HEADER_SIZE_BYTES]) != crc:
        return None
    return Header(crc, payload_crc, size, sequence, log_id, previous, sectors * SECTOR_SIZE_BYTES, kind)


def read_payload(data: bytes, offset: int, header: Header) -> bytes | None:
    """Return the payload of the frame at `offset` with its padding, or None if the frame is not intact."""
    stamp = _stamp(header.sequence)
    payload = io.BytesIO()
    start = offset + HEADER_SIZE_BYTES
    for end in range(offset + _DATA_SIZE_BYTES, offset + header.frame_size_bytes, SECTOR_SIZE_BYTES):
        payload.write(data[start:end])
        start = end + 8
        if data[end:start] != stamp:
            return None
    joined = payload.getvalue()
    return joined if google_crc32c.value(joined) == header.payload_crc else None


def new_sectors(data: bytes, offset: int, first_sequence: int) -> dict[int, int]:
    """Return the sequence number in the stamp of each sector from `offset` on that is not old, by position.

    `first_sequence` is that of the segment's first frame.
    """
    found: dict[int, int] = {}
    for (stamp,) in _SECTOR.iter_unpack(memoryview(data)[offset:]):
        if stamp and (sequence := stamp * _STAMP_INVERSE % _STAMP_MODULUS) > first_sequence:
            found[offset] = sequence
        offset += SECTOR_SIZE_BYTES
    return found


def find_corruption(data: bytes, offset: int, sequence: int, written: dict[int, int]) -> str | None:
    """Decide whether an unreadable frame in the last segment is a torn write or corruption.

    Args:
        data: The contents of the segment.
        offset: The position at which the frame is expected.
        sequence: The expected sequence number.
        written: The result of `new_sectors` for that position.

    Returns:
        None for a torn write, which may be erased. Otherwise, the evidence that durable data is corrupt.
    """
    for at, later in written.items():
        if sequence < later <= sequence + len(data) // SECTOR_SIZE_BYTES:
            return f"frame {sequence} is corrupt, and frame {later} follows at byte {at}"
    if offset not in written:
        return None
    header = read_header(data, offset)
    if header is None or header.sequence != sequence:
        return f"the header of frame {sequence} is corrupt"
    end = offset + header.frame_size_bytes
    if end in written:
        return f"frame {sequence} is corrupt, and more data follows it"
    is_complete = all(at in written for at in range(offset, min(end, len(data)), SECTOR_SIZE_BYTES))
    return f"frame {sequence} is complete, but its checksum is wrong" if is_complete else None

"""Per-row checksums for the store: a CRC-32C of the key, and one of key and value together.

Both are appended to the stored value. The key has its own checksum because a corrupt key affects more than
its row: it misdirects the B+tree search for neighboring keys, which then appear to be missing. A search has
ended at the right position if the keys on both sides are intact and enclose the key that was sought.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import google_crc32c

from kvnode.storage.long_keys import CHILD_FLAG, LOCAL_FLAG, SIDE_FLAG

SIZE_BYTES: Final = 8
UNKNOWN_ROOT: Final = SIDE_FLAG | LOCAL_FLAG
"""The root of a row whose key has become zeros. It is on neither side of any shard."""
_RESIDUE: Final = 0x48674BC7
"""The CRC-32C of any byte string that ends with its own CRC."""
_crc: Final[Callable[[bytes], int]] = google_crc32c.value


def append_checksums(key: bytes, value: bytes) -> bytes:
    """Return `value` with both checksums appended. `key` includes the shard prefix."""
    value += _crc(key).to_bytes(4, "little")
    return value + _crc(key + value).to_bytes(4, "little")


def is_intact(key: bytes, stored: bytes) -> bool:
    """Return True if the key and the stored value match their checksum."""
    return _crc(key + stored) == _RESIDUE


def is_key_intact(key: bytes, stored: bytes) -> bool:
    """Return True if the key matches its checksum, whether or not the value does."""
    return _crc(key + stored[-8:-4]) == _RESIDUE


def prefix_of(key: bytes, stored: bytes) -> int:
    """Return the first two bytes of a corrupt row's key, correcting a single flipped bit in them."""
    prefix = int.from_bytes(key[:2], "big")
    for bit in range(16):
        if is_key_intact((prefix ^ 1 << bit).to_bytes(2, "big") + key[2:], stored):
            return prefix ^ 1 << bit
    return prefix


def root_of(key: bytes, stored: bytes) -> int:
    """Return the root of the side that a corrupt row belongs to (see `sides`)."""
    if not any(key[:3]):
        return UNKNOWN_ROOT
    return prefix_of(key, stored) & ~CHILD_FLAG

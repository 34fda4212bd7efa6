"""What ends a stored value: the CRC-32C of its key, and that of key and value together.

The key has one of its own because a wrong key harms more than its row: it misleads the search for its neighbours, which then
seem not to exist. A search has ended at the right place if the keys on both of its sides are whole, and enclose what was
sought.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import google_crc32c

from kvnode.types import Shard

SIZE_BYTES: Final = 8
_RESIDUE: Final = 0x48674BC7
"""The CRC of whatever ends with its own."""
_crc: Final[Callable[[bytes], int]] = google_crc32c.value


def sealed(key: bytes, value: bytes) -> bytes:
    """The value as it is stored; `key` begins with its shard."""
    value += _crc(key).to_bytes(4, "little")
    return value + _crc(key + value).to_bytes(4, "little")


def is_intact(key: bytes, stored: bytes) -> bool:
    """Whether the row is what was written."""
    return _crc(key + stored) == _RESIDUE


def has_its_key(key: bytes, stored: bytes) -> bool:
    """Whether its key is, at least."""
    return _crc(key + stored[-8:-4]) == _RESIDUE


def shard_of(key: bytes, stored: bytes) -> Shard:
    """Of a damaged row, also where a bit of that number has flipped."""
    said = int.from_bytes(key[:2], "big")
    for bit in range(16):
        if has_its_key((said ^ 1 << bit).to_bytes(2, "big") + key[2:], stored):
            return said ^ 1 << bit
    return said

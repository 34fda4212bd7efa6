"""Maps the keys of etcd's API to native keys. The key K of the keyspace NAME is `etcd/{NAME}K`.

The name is the native key's hash tag, so a keyspace lies in one shard, whatever braces its keys contain.
"""

from __future__ import annotations

import re
from typing import Final

KEY_PREFIX: Final = b"etcd/{"
NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
NAME_RULE: Final = 'use 1 to 63 letters, digits, "_", "." and "-", and start with a letter or a digit'
TXN_OPERATIONS_CEILING: Final = 10_000
REQUEST_SIZE_BYTES_CEILING: Final = 10 * 1024 * 1024
"""The highest values of a keyspace's `--max-txn-ops` and `--max-request-bytes`."""


def prefix_of(name: str) -> bytes:
    """Return the prefix of the native keys of a keyspace."""
    return KEY_PREFIX + name.encode() + b"}"


def split_key(key: bytes) -> tuple[str, bytes] | None:
    """Return the keyspace and the etcd key that a native key stands for, or None if it has another form."""
    name, _, rest = key[len(KEY_PREFIX) :].partition(b"}")
    text = name.decode(errors="replace")
    return (text, rest) if key.startswith(KEY_PREFIX) and rest and NAME_PATTERN.fullmatch(text) else None

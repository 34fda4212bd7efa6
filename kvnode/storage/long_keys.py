"""Stores a key that is too long for LMDB as a path through a trie of LMDB rows (ADR 29).

A *node* of the trie is a prefix of LMDB keys. A shard's root has two bytes (see `sides`). To find a key,
append it to the root. If the result is shorter than `LINK_SIZE_BYTES`, it is the LMDB key of the row.
Otherwise its first `LINK_SIZE_BYTES` are the key of a *link*, which is a row without a value, and the rest is
appended to the link's child node in the same way.

Invariants:
- A link stands for exactly the keys that start with it, and no other row of its node starts with it. A scan
  that replaces each link by the rows of its child therefore yields the keys in byte order.
- Every link on the path to a row exists. Lookups go directly to the row, so a missing link would make scans
  disagree with them.
- A link is deleted together with the last row of its child, unless a corrupt key makes that uncertain.
- No node is a prefix of another, because each ends with the SHA-256 digest of its link.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Final

from kvnode.invariant import invariant

LINK_SIZE_BYTES: Final = 511
"""The size of the longest key that LMDB accepts. Only links have this size."""
ROOT_SIZE_BYTES: Final = 2
LONG_KEY_SIZE_BYTES_MIN: Final = LINK_SIZE_BYTES - ROOT_SIZE_BYTES
LONG_KEY_FACTOR: Final = 3
"""A long key that shares no link with others takes up to this many times its size in LMDB's pages."""
CHILD_FLAG: Final = 0x8000
"""The bit that is set in the shard number of all nodes except the root."""
SIDE_FLAG: Final = 0x4000
"""The bit that is set in the shard number of all nodes of a shard's second side."""
LOCAL_FLAG: Final = 0x2000
"""The bit that is set in the shard number of all nodes of a shard's local rows, which are on neither side."""
_DIGEST_DROPPED_BYTES: Final = 28
"""A child inherits the other four bytes of its parent's digest, so that a subtree occupies adjacent pages."""


def children_prefix(root: int) -> bytes:
    """Return the two bytes that all nodes below a root start with."""
    return (root | CHILD_FLAG).to_bytes(ROOT_SIZE_BYTES, "big")


def child_of(node: bytes, link: bytes) -> bytes:
    """Return the node that a link of `node` leads to."""
    if len(node) == ROOT_SIZE_BYTES:
        # The first byte of the key gives the kind of row, so rows of one kind stay together.
        inherited = children_prefix(int.from_bytes(node, "big")) + link[2:3]
    else:
        inherited = node[:-_DIGEST_DROPPED_BYTES]
    return inherited + sha256(link).digest()


def end_of(node: bytes) -> bytes:
    """Return the exclusive upper bound of a node's LMDB keys."""
    return (int.from_bytes(node, "big") + 1).to_bytes(len(node), "big")


def path_of(root: bytes, key: bytes) -> tuple[list[tuple[bytes, bytes]], bytes]:
    """Return the links that lead to a key, each with its child node, and the LMDB key of the row itself."""
    links: list[tuple[bytes, bytes]] = []
    node = root
    rest = root + key
    while len(rest) >= LINK_SIZE_BYTES:
        link = rest[:LINK_SIZE_BYTES]
        node = child_of(node, link)
        invariant(len(node) < LINK_SIZE_BYTES, "a key of %s bytes is too long for the store", len(key))
        links.append((link, node))
        rest = node + rest[LINK_SIZE_BYTES:]
    return links, rest

"""Maps keys to shards, and transactions to their anchor keys, identically on clients and servers.

Every cluster map names its rule in `key_hash`. A client that does not know the rule leaves routing to the
nodes.

Invariant: the results never change. A different mapping must be a new rule with a new name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import xxhash

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from kvapi.v1 import kv_pb2

KEY_HASH: Final = "xxh3-64/tag"
"""The name of this module's rule in `TopologyResponse.key_hash`."""


def hashed_part(key: bytes) -> bytes:
    """Extract the part of a key that determines its shard, as in Redis Cluster's hash tags.

    Args:
        key: The key.

    Returns:
        The bytes between the first `{` and the next `}` if there are any, and otherwise the whole key.
    """
    if ord("{") not in key:
        return key
    opening = key.find(b"{")
    closing = key.find(b"}", opening + 1)
    if closing <= opening + 1:
        return key
    return key[opening + 1 : closing]


def shard_of(key: bytes, shards: int) -> int:
    """Compute the shard of a key: XXH3-64 with seed 0 of `hashed_part(key)`, modulo the number of shards.

    Args:
        key: The key.
        shards: The number of shards in the cluster.

    Returns:
        The shard, from 0 to `shards - 1`.
    """
    return xxhash.xxh3_64_intdigest(hashed_part(key)) % shards


def automatic_shards(members: int, replication_factor: int) -> int:
    """Choose the number of shards of a new cluster whose configuration does not set it (ADR 39).

    Args:
        members: The number of nodes that create the cluster.
        replication_factor: The number of replicas of each shard.

    Returns:
        1 if every node holds all data, because more shards would add no capacity. Otherwise two per node.
    """
    return 1 if members <= replication_factor else 2 * members


def shards_of_prefix(prefix: bytes, shards: int) -> list[int]:
    """Find the shards that can hold keys with a prefix.

    Args:
        prefix: The prefix of the keys.
        shards: The number of shards in the cluster.

    Returns:
        One shard if the prefix contains a complete `{tag}`, and otherwise all shards.
    """
    return [shard_of(prefix, shards)] if hashed_part(prefix) != prefix else list(range(shards))


def anchor_key(request: kv_pb2.TxnRequest) -> bytes:
    """Choose the key whose shard coordinates a transaction and records its outcome.

    A counter is preferred because it is likely to be contended. Transactions then queue there before they
    have locked anything else, and all in the same order.

    Args:
        request: The transaction. All of its attempts get the same anchor.

    Returns:
        The smallest key that `then` increments, or else the first key that it writes, and then the same for
        `otherwise`. Without writes, the first key that is compared, the first that is read, or the prefix of
        the first range.
    """
    branches: tuple[Sequence[kv_pb2.BatchOperation], ...] = (request.then, request.otherwise)
    for branch in branches:
        if counters := list(_keys(branch, ("increment",))):
            return min(counters)
        for key in _keys(branch, ("put", "delete")):
            return key
    for compare in request.compare:
        return compare.key or compare.key_text.encode()
    for branch in branches:
        for key in _keys(branch, ("get",)):
            return key
    for branch in branches:
        for operation in branch:
            if operation.HasField("range"):
                return operation.range.prefix or operation.range.prefix_text.encode()
    return b""


def _keys(branch: Sequence[kv_pb2.BatchOperation], kinds: tuple[str, ...]) -> Iterator[bytes]:
    """Yield the keys of a branch's operations of the given kinds, in order."""
    for operation in branch:
        kind = operation.WhichOneof("operation")
        if kind in kinds:
            request = getattr(operation, kind)
            yield request.key or request.key_text.encode()

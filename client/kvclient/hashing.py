"""The rule that maps a key to its shard, for tools that need to know where a key is stored."""

from kvcommon.hashing import KEY_HASH, hashed_part, shard_of, shards_of_prefix

__all__ = ["KEY_HASH", "hashed_part", "shard_of", "shards_of_prefix"]

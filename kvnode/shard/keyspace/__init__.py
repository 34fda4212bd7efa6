"""Keyspaces: groups of a shard's keys with their own revisions and history (docs/protocols/keyspaces.md)."""

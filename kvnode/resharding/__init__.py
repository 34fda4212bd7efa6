"""Splits the shards of a running cluster (docs/protocols/split.md)."""

"""Eventual writes, which one replica accepts and the leader later sequences into the shard's log.

See docs/protocols/eventual.md.
"""

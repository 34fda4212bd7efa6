"""Shard placement: the initial cluster map, membership changes and rebalancing.

These are pure functions from one `ClusterMap` to the next, which the leader of shard 0 calls
(docs/members.md, docs/protocols/members.md). The map only sets targets. Each shard's own log determines its
voters.
"""

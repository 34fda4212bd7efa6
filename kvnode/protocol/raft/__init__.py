"""Raft for one shard: elections, log replication, ReadIndex, membership changes and leadership transfer.

Section and figure numbers in this package refer to Ongaro, "Consensus: Bridging Theory and Practice", 2014.
"""

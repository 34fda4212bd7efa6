"""Runs transactions, with two-phase commit for those that span several shards."""

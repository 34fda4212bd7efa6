"""Queues for requests that wait for a transaction's locks or for a contended key."""

"""Fetches what a cluster is busy with: keys, users, locks, leases, transactions and superseded writes.

The functions return bounded data and print nothing, so that the commands and the console share them.
"""

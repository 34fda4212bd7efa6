"""Accounts for disk space, and decides what fits."""

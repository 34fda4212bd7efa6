"""Runs real nodes under random faults and checks the history of their clients. See docs/nemesis.md."""

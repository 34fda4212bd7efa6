"""Computes a cluster's availability from the event logs that its nodes keep about each other.

`fetch` collects the logs, `merge.availability` computes the result without I/O, and `model` defines that
result. The terms are defined in docs/availability.md.
"""

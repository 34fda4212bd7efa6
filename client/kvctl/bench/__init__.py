"""`kvctl bench`: a load generator that measures throughput and latency without coordinated omission.

It uses the SDK as an application would, and only touches keys under its own prefix.
"""

"""Builds the self-contained HTML report on a cluster's latency and availability.

`fetch` queries the cluster, and `gather` turns the responses and traces into the data classes of `model`.
Each section has a module that renders it with `markup`, `scales` and `charts`. `page` assembles the sections.
"""

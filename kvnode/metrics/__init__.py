"""Defines, collects and serves the node's Prometheus metrics."""

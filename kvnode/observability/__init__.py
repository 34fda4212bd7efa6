"""Logging, tracing and latency measurement. Nothing in this package affects the node's decisions."""

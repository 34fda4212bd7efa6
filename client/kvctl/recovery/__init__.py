"""Continuous backups, and the plans that restore a prefix into a running cluster."""

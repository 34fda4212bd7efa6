"""Calls that commands make to the nodes of a cluster."""

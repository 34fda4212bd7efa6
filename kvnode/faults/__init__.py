"""Fault injection for a node's network links, disk and clock. It requires `faults.enabled`."""

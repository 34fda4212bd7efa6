"""Cluster membership: bootstrapping, joining, and reconciling a node's replicas with the cluster map."""

"""Runs real kvnode processes for the tests of an application, or for a script or notebook.

pytest loads the fixtures of `kvtesting.plugin` automatically. It imports this package in every run, so the
modules import the SDK and kvctl only when a node is started.

Example:
    with kvtesting.run_node() as node, kvclient.connect_sync(node.url) as kv:
        kv.put("session", "alice", ttl=3600)
        node.advance_time(3600)
        assert kv.get("session") is None
"""

from kvtesting.cluster import Cluster, ClusterError, run_cluster, run_node

__all__ = ["Cluster", "ClusterError", "run_cluster", "run_node"]

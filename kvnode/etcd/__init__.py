"""Serves etcd's v3 API on keyspaces, as an adapter on the node's one request path (docs/etcd.md).

A keyspace's port turns every call into `KeyspaceRequest`s. Those pass the same authorization, admission and
routing as native requests, and `operations` serves them.
"""

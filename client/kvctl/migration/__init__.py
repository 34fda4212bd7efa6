"""Copies a running etcd cluster into a keyspace, with its revisions and leases (docs/etcd_migration.md)."""

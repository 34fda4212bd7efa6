"""The RPC clients and helpers that commands use to talk to a cluster's nodes."""

"""Streams key changes from the shards' event buffers to watching clients. See docs/watch.md."""

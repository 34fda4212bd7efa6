"""Watches: from a shard's latest events (`shard/events`) to the streams of those who follow them. See docs/watch.md."""

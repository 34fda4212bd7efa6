"""Watches: from a shard's latest events (`shard/event_buffer`) to the streams of those who follow them. See docs/watch.md."""

"""Runs the pure protocol cores on the event loop, and manages the WAL, flushes, disk space and timers."""

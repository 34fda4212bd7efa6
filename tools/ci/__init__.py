"""Runs the groups of tests side by side, and summarizes their results. See tests/README.md."""

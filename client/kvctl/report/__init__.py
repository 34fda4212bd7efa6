"""Gathers the figures of `kvctl report` and of the console's latency page. `kvctl.console` renders them."""

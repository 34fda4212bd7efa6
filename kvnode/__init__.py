"""The kvnode server: a replicated key-value store that runs one process per node."""

__version__ = "0.1.0"

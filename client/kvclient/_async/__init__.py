"""The client on asyncio: the source from which `tools/unasync.py` generates the blocking client."""

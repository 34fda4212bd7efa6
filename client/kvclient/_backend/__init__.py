"""The concurrency primitives of the two clients. The modules `async_` and `sync` define the same names."""

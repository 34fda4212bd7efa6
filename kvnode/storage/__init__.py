"""The storage engine: the write-ahead log (WAL), the LMDB store, memtables and snapshot chunks."""

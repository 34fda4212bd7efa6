#!/usr/bin/env bash
# pyrex-rocksdb 0.6.0: a get waits until the write of another thread has ended, although both release the GIL.
#
# One expects reads to run during a write, as they do in RocksDB itself. Seen, while a thread writes one batch of 500,000 rows:
#     another database    the write takes 1225 ms, and the longest get 6 ms
#     the same database   the write takes 1799 ms, and the longest get 1797 ms
# The binding holds one mutex for each database during every read and write. A synced write, a write stall or a read that misses
# the page cache therefore delays all other reads, and only separate databases avoid that.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check pyrex-rocksdb==0.6.0

"$folder/venv/bin/python" - "$folder" <<'PYTHON'
import random
import sys
import threading
import time

import pyrex


def measure(written, read):
    """Write one large batch in a thread. Return its duration, and that of the longest get meanwhile."""
    batch = pyrex.PyWriteBatch()
    for _ in range(500_000):
        batch.put(random.randbytes(16), b"")
    writer = threading.Thread(target=written.write, args=(batch,))
    longest = 0.0
    began = time.monotonic()
    writer.start()
    while writer.is_alive():
        before = time.monotonic()
        read.get(b"key")
        time.sleep(0.001)
        longest = max(longest, time.monotonic() - before)
    return time.monotonic() - began, longest


with pyrex.PyRocksDB(f"{sys.argv[1]}/a") as store, pyrex.PyRocksDB(f"{sys.argv[1]}/b") as other:
    shares = []
    for label, read in (("another database", other), ("the same database", store)):
        write, get = measure(store, read)
        print(f"{label:20}the write takes {write * 1000:.0f} ms, and the longest get {get * 1000:.0f} ms")
        shares.append(get / write)
assert shares[0] < 0.5, "the write holds the GIL, or the machine is too busy"
assert shares[1] > 0.8, "a get no longer waits for a write: this finding is over"
PYTHON

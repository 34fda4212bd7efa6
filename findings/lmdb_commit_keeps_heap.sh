#!/usr/bin/env bash
# lmdb 3.0.0: a transaction that writes 25 kB of values takes about 100 MiB of heap, and keeps it after the commit.
#
# One expects a memory-mapped store to leave its data to the page cache, and a finished transaction to free what it has used.
# The script overwrites every fourth of 100,000 values with one byte. The private memory, after malloc_trim, was:
#     before the transaction          5 MiB
#     after the commit              103 MiB
#     after ten small commits       103 MiB
#     after closing the store         4 MiB
# Each changed page is a copy on the heap, and the environment keeps those copies for later transactions. Both engines in the
# package, LMDB 0.9 and 1.0, do this. Under a memory limit, bound a transaction by the pages that it changes, not by its bytes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check lmdb==3.0.0

"$folder/venv/bin/python" - "$folder" <<'PYTHON'
import ctypes
import re
import sys
from pathlib import Path

import lmdb


def private_mib(moment):
    """Print and return the anonymous memory that remains after the C library has returned its free pages."""
    ctypes.CDLL(None).malloc_trim(0)
    size = int(re.search(r"RssAnon:\s+(\d+)", Path("/proc/self/status").read_text())[1]) // 1024
    print(f"  {moment:28}{size:4} MiB")
    return size


for engine in (0, 1):
    print("lmdb", lmdb.__version__, "with lib_version", engine)
    store = lmdb.open(f"{sys.argv[1]}/{engine}", map_size=1 << 30, sync=False, lib_version=engine)
    for first in range(0, 100_000, 1_000):
        with store.begin(write=True) as transaction:
            for number in range(first, first + 1_000):
                transaction.put(b"%08d" % number, bytes(900), append=True)
    before = private_mib("before the transaction")
    with store.begin(write=True) as transaction:
        for number in range(0, 100_000, 4):
            transaction.put(b"%08d" % number, b"x")
    private_mib("after the commit")
    for _ in range(10):
        with store.begin(write=True) as transaction:
            transaction.put(b"small", b"x")
    later = private_mib("after ten small commits")
    store.close()
    closed = private_mib("after closing the store")
    assert later > max(before, closed) + 80, "LMDB now frees the pages of a commit, so this finding is over"
PYTHON

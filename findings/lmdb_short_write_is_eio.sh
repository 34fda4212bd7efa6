#!/usr/bin/env bash
# lmdb 3.0.0: a commit that runs out of room in the middle of a write reports an I/O error.
#
# One expects the error of the limit that was reached. Seen, with a limit on the file size and a value of 1 MiB:
#     room for no new page: File too large
#     room for half of the value: Input/output error
# The kernel writes what fits and returns a short count. LMDB does not write the rest, which would reveal the cause, and reports
# EIO instead. The error therefore looks like a broken disk, although the store is intact and the next commit succeeds.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check lmdb==3.0.0

"$folder/venv/bin/python" - "$folder/store" <<'PYTHON'
import os
import resource
import sys

import lmdb


def commit(store):
    with store.begin(write=True) as transaction:
        transaction.put(b"key", bytes(1 << 20))


def error_with_room(store, room):
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (os.path.getsize(f"{store.path()}/data.mdb") + room, before[1]))
    try:
        commit(store)
    except lmdb.Error as error:
        return str(error).rpartition(": ")[2]
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


with lmdb.open(sys.argv[1]) as store:
    none, half = error_with_room(store, 0), error_with_room(store, 1 << 19)
    commit(store)
print("lmdb", lmdb.__version__)
print("room for no new page:", none)
print("room for half of the value:", half)
assert none == "File too large"
assert half == "Input/output error", "a short write reports its cause now: this finding is over"
PYTHON

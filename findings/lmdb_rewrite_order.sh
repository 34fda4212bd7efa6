#!/usr/bin/env bash
# lmdb 3.0.0: deleting 40 % of the rows frees 1 % of the pages; writing the rest again frees half of them, or a tenth, by its order.
#
# One expects the pages in use to follow the amount of data. Seen, with values of 340 bytes:
#     20,000 random keys          2691 pages
#     8,000 of them deleted       2659 pages
#     rewritten, ascending        1334 pages
#     rewritten, descending       2392 pages
# LMDB merges a page only when it is less than a quarter full. To regain the space without room for a copy, delete and reinsert
# runs of neighbouring rows in ascending order, and abort the transactions that save no page.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check lmdb==3.0.0

"$folder/venv/bin/python" - "$folder/store" <<'PYTHON'
import random
import sys

import lmdb


def report(store, label):
    """Print and return the number of leaf pages."""
    pages = store.stat()["leaf_pages"]
    print(f"{label:28}{pages} pages")
    return pages


def rewrite(store, keys, step):
    """Delete and reinsert the rows in runs of 1,000 neighbours, forwards or backwards."""
    for start in range(0, len(keys), 1000):
        run = keys[start : start + 1000]
        with store.begin(write=True) as transaction:
            for key in run:
                transaction.delete(key)
            for key in run[::step]:
                transaction.put(key, bytes(340))


rng = random.Random(1)
keys = [rng.randbytes(20) for _ in range(20_000)]
with lmdb.open(sys.argv[1], map_size=1 << 28, sync=False) as store:
    with store.begin(write=True) as transaction:
        for key in keys:
            transaction.put(key, bytes(340))
    filled = report(store, "20,000 random keys")
    with store.begin(write=True) as transaction:
        for key in keys[:8000]:
            transaction.delete(key)
    deleted = report(store, "8,000 of them deleted")
    rewrite(store, sorted(keys[8000:]), 1)
    ascending = report(store, "rewritten, ascending")
    rewrite(store, sorted(keys[8000:]), -1)
    descending = report(store, "rewritten, descending")
assert deleted > 0.97 * filled, "scattered deletes free pages now: this finding is over"
assert ascending < 0.7 * deleted and descending > 1.3 * ascending, "the order no longer matters: this finding is over"
PYTHON

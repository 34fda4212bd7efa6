#!/usr/bin/env bash
# pyrex-rocksdb 0.6.0: writing a slice of an Arrow array stores the first rows of the whole array instead, without an error.
#
# One expects `keys[2:]` to mean the same rows as it does everywhere else. Seen, with the keys a, b, c and d:
#     the slice contains      [b'c', b'd']
#     the store contains      [b'a', b'b']
#     after a copy            [b'c', b'd']
# A slice shares the buffers of its array and has an offset into them, which `write_columnar_batch` ignores. A loop that writes a
# table in chunks thus writes its first chunk every time. Copy each slice with `pyarrow.concat_arrays`.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check pyrex-rocksdb==0.6.0 pyarrow==27.0.0

"$folder/venv/bin/python" - "$folder" <<'PYTHON'
import sys

import pyarrow
import pyrex

KEYS = [b"a", b"b", b"c", b"d"]


def stored(name, column):
    """Write the column as keys and values of a new store, and return the keys that the store has."""
    with pyrex.PyRocksDB(f"{sys.argv[1]}/{name}") as store:
        store.write_columnar_batch(column, column)
        return [key for key in KEYS if store.get(key) is not None]


part = pyarrow.array(KEYS)[2:]
sliced = stored("sliced", part)
copied = stored("copied", pyarrow.concat_arrays([part]))
print("the slice contains     ", part.to_pylist())
print("the store contains     ", sliced)
print("after a copy           ", copied)
assert copied == part.to_pylist()
assert sliced == KEYS[:2], "the offset of a slice is respected now: this finding is over"
PYTHON

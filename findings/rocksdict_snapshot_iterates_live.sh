#!/usr/bin/env bash
# rocksdict 0.3.29: a lookup in a snapshot returns the old value, but iterating over the same snapshot returns the live data.
#
# One expects all reads of a snapshot to see one point in time. Seen, after a snapshot of {a: 1} and the writes a = 2 and b = 3:
#     snapshot["a"]                   1
#     snapshot.items()                {'a': 2, 'b': 3}
#     an iterator from before         {'a': 1}
# A backup that iterates over a snapshot therefore includes later writes. An iterator is a consistent view by itself, so create
# it at the moment that the snapshot would be taken.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check rocksdict==0.3.29

"$folder/venv/bin/python" - "$folder/store" <<'PYTHON'
import sys

from rocksdict import Rdict

store = Rdict(sys.argv[1])
store["a"] = 1
snapshot = store.snapshot()
iterator = store.items()
store["a"] = 2
store["b"] = 3
iterated = dict(snapshot.items())
earlier = dict(iterator)
print('snapshot["a"]                  ', snapshot["a"])
print("snapshot.items()               ", iterated)
print("an iterator from before        ", earlier)
assert snapshot["a"] == 1 and earlier == {"a": 1}
assert iterated == {"a": 2, "b": 3}, "a snapshot iterates over its own data now: this finding is over"
PYTHON

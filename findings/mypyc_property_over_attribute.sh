#!/usr/bin/env bash
# mypyc (mypy 2.4.1): a property that overrides an attribute of the base class is passed by in the base's compiled methods.
#
# One expects `self.size = 500` in the base to run the subclass's setter, which cuts it to 10. Seen, without a word from mypy or
# the compiler:
#     what a method of the base reads      Python 10     compiled 500
#     what the caller reads                Python 10     compiled 0
# The object has two values under one name. Make it a property in the base class too.
set -euo pipefail
command -v cc >/dev/null || { echo "mypyc needs a C compiler, and Python's headers" >&2; exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1"
cd "$folder"

cat >pools.py <<'PYTHON'
class Pool:
    def __init__(self, size: int) -> None:
        self.size = size

    def room(self) -> int:
        return self.size


class SmallPool(Pool):
    _size = 0

    @property
    def size(self) -> int:
        return self._size

    @size.setter
    def size(self, size: int) -> None:
        self._size = min(size, 10)
PYTHON
run='import pools; pool = pools.SmallPool(500); print(pool.room(), pool.size)'
interpreted=$(venv/bin/python -c "$run")
MYPYC_OPT_LEVEL=0 venv/bin/mypyc pools.py >log 2>&1 || { cat log >&2; exit 1; }
compiled=$(venv/bin/python -c "$run")
echo "Python      $interpreted"
echo "compiled    $compiled"
[ "$interpreted" = "10 10" ]
[ "$compiled" = "500 0" ] || { echo "compiled classes do something else now: this finding is over" >&2; exit 1; }

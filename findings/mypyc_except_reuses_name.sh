#!/usr/bin/env bash
# mypyc (mypy 2.4.1): two `except ... as error` clauses of one function share the type of the first.
#
# One expects each clause to bind its own exception, as in Python and as mypy assumes. Seen, without a word from the compiler:
#     Python      second: bad value
#     compiled    TypeError: handlers.Rejected object expected; got ValueError
# The first clause names an exception class that is compiled too. The second clause then fails before its body runs, so the
# handler for unexpected errors never handles one. Give the variable another name in each clause.
set -euo pipefail
command -v cc >/dev/null || { echo "mypyc needs a C compiler, and Python's headers" >&2; exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1"
cd "$folder"

cat >handlers.py <<'PYTHON'
class Rejected(Exception):
    pass


def handle() -> str:
    try:
        raise ValueError("bad value")
    except Rejected as error:
        return f"first: {error}"
    except Exception as error:
        return f"second: {error}"
PYTHON
run='
import handlers
try:
    print(handlers.handle())
except TypeError as error:
    print("TypeError:", error)
'
interpreted=$(venv/bin/python -c "$run")
MYPYC_OPT_LEVEL=0 venv/bin/mypyc handlers.py >log 2>&1 || { cat log >&2; exit 1; }
compiled=$(venv/bin/python -c "$run")
echo "Python      $interpreted"
echo "compiled    $compiled"
[ "$interpreted" = "second: bad value" ]
[ "$compiled" = "TypeError: handlers.Rejected object expected; got ValueError" ] || {
    echo "compiled handlers do something else now: this finding is over" >&2
    exit 1
}

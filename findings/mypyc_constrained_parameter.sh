#!/usr/bin/env bash
# mypyc (mypy 2.5.0): a comparison compiles with `TypeVar("T", int, float)`, but not with `def f[T: (int, float)]`.
#
# One expects both spellings to mean the same, and ruff's rule UP047 offers to turn the first into the second. Seen:
#     TypeVar     mypy: accepted  mypyc: compiled
#     parameter   mypy: accepted  mypyc: Unsupported operand types for > (likely involving Union)
# The source has no `>` and no union of numbers. The type check passes, so only the build shows the error.
set -euo pipefail
command -v cc >/dev/null || { echo "mypyc needs a C compiler, and Python's headers" >&2; exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.5.0"
cd "$folder"

cat >with_parameter.py <<'PYTHON'
def minimum[T: (int, float)](values: list[T]) -> T | None:
    lowest: T | None = None
    for value in values:
        if lowest is None or value < lowest:
            lowest = value
    return lowest
PYTHON
printf 'from typing import TypeVar\nT = TypeVar("T", int, float)\n' >with_TypeVar.py
sed 's/\[T: (int, float)\]//' with_parameter.py >>with_TypeVar.py

expect() {
    venv/bin/mypy --strict "with_$1.py" >/dev/null
    seen=compiled
    MYPYC_OPT_LEVEL=0 venv/bin/mypyc "with_$1.py" >log 2>&1 || seen=$(sed -n 's/.*error: \(.*\)  \[.*/\1/p' log)
    printf '%-11s mypy: accepted  mypyc: %s\n' "$1" "$seen"
    [ "$seen" = "$2" ] || { echo "mypyc behaves differently now: this finding is over" >&2; exit 1; }
}
expect TypeVar compiled
expect parameter "Unsupported operand types for > (likely involving Union)"

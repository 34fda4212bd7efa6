#!/usr/bin/env bash
# pyright 1.1.414: the inferred variance of a frozen dataclass depends on the target version of Python.
#
# One expects `Box[T]`, whose only field cannot change, to be covariant, so that a `Box[int]` is a `Box[int | None]`. Seen:
#     3.12  pyright: accepted  mypy: accepted
#     3.14  pyright: rejected  mypy: accepted
# pyright says that the parameter is invariant. A library that is checked only with mypy 2.5.0 thus breaks its users' checks.
# A `TypeVar` with `covariant=True` avoids the inference.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check "pyright[nodejs]==1.1.414" mypy==2.5.0
cd "$folder"

cat >box.py <<'PYTHON'
from dataclasses import dataclass


@dataclass(frozen=True)
class Box[T]:
    value: T


def widen(box: Box[int]) -> Box[int | None]:
    return box
PYTHON

expect() {
    venv/bin/mypy --strict --python-version "$1" box.py >/dev/null
    seen=accepted
    venv/bin/pyright --pythonversion "$1" box.py >log || { grep -q "is invariant" log && seen=rejected; }
    echo "$1  pyright: $seen  mypy: accepted"
    [ "$seen" = "$2" ] || { echo "pyright behaves differently now: this finding is over" >&2; exit 1; }
}
expect 3.12 accepted
expect 3.14 rejected

#!/usr/bin/env bash
# Python 3.12.15: a generator that is closed before it has started keeps its arguments alive.
#
# One expects `close()` to release the generator's frame, as it does for a generator that has started. Seen:
#     3.12.15  started: freed  not started: kept
#     3.13.16  started: freed  not started: freed
# So an argument that holds a resource, such as a database cursor, lives as long as any reference to the closed generator, which
# can be a stored traceback. Python 3.13.0 behaves like 3.12, and 3.11.7 like 3.13.16. This script needs micromamba.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

cat >"$folder/closed.py" <<'PYTHON'
import gc
import platform
import weakref


class Cursor:
    pass


def rows(cursor):
    yield 1


def after_close(started):
    cursor = Cursor()
    alive = weakref.ref(cursor)
    generator = rows(cursor)
    del cursor
    if started:
        next(generator)
    generator.close()
    gc.collect()
    return "kept" if alive() else "freed"


print(f"{platform.python_version()}  started: {after_close(True)}  not started: {after_close(False)}")
PYTHON

expect() {
    micromamba create --quiet --yes --prefix "$folder/$1" --channel conda-forge "python=$1"
    seen=$("$folder/$1/bin/python" "$folder/closed.py")
    echo "$seen"
    [ "$seen" = "$1  started: freed  not started: $2" ] || { echo "Python $1 behaves differently now" >&2; exit 1; }
}
expect 3.12.15 kept
expect 3.13.16 freed

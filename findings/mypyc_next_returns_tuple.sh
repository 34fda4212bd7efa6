#!/usr/bin/env bash
# mypyc (mypy 2.4.1): a class whose `__next__` returns a tuple of fixed length is translated to C that does not compile.
#
# mypyc returns such a tuple as a C struct, but puts the function into the type's `tp_iternext` slot, which must return an object.
# Seen with gcc (shortened):
#     error: initialization of 'PyObject * (*)(PyObject *)' from incompatible pointer type 'tuple_T2II (*)(PyObject *)'
#     .tp_iternext = CPyDef_Pairs_____next__,
# The class builds and works if the result type is one that mypyc keeps as an object, such as `tuple[int, ...]`.
set -euo pipefail
command -v cc >/dev/null || { echo "mypyc needs a C compiler, and Python's headers" >&2; exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1"
cd "$folder"

build() {
	rm -rf build .mypy_cache
	cat >pairs.py <<END
class Pairs:
    def __next__(self) -> $1:
        return 1, 2
END
	LC_ALL=C venv/bin/python -c "from setuptools import setup; from mypyc.build import mypycify
setup(packages=[], ext_modules=mypycify(['pairs.py'], opt_level='0'))" build_ext --inplace >log 2>&1
}
if build 'tuple[int, int]'; then
	echo "it builds now: this finding is over" >&2
	exit 1
fi
grep -o 'error: .*incompatible .*pointer type.*tuple_T2II.*' log
grep -o '\.tp_iternext = .*' log
build 'tuple[int, ...]'
rm pairs.py
venv/bin/python -c 'import pairs; assert next(pairs.Pairs()) == (1, 2)'

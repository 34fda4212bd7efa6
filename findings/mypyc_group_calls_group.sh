#!/usr/bin/env bash
# mypyc (mypy 2.4.1): with `multi_file=True`, a `separate` group that calls another group does not link.
#
# `multi_file` is only meant to split the C source, and the same groups build without it. But the calling group's header defines
# the table of the other group's functions, and each of the group's C files includes that header. Seen with gcc and GNU ld:
#     multiple definition of `exports_back'
# Compiling with `-fcommon`, which merges the definitions, mends it.
set -euo pipefail
command -v cc >/dev/null || { echo "mypyc needs a C compiler, and Python's headers" >&2; exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1"
cd "$folder"
echo 'def count() -> int: return 1' >stock.py
printf 'import stock\ndef size() -> int: return stock.count()\n' | tee cart.py >order.py

build() {
	rm -rf build .mypy_cache
	LC_ALL=C venv/bin/python -c "from setuptools import setup; from mypyc.build import mypycify
groups = [(['cart.py', 'order.py'], 'front'), (['stock.py'], 'back')]
modules = mypycify(['cart.py', 'order.py', 'stock.py'], opt_level='0', separate=groups, multi_file=$1)
for module in modules:
    module.extra_compile_args = [*module.extra_compile_args, *'${2:-}'.split()]
setup(packages=[], ext_modules=modules)" build_ext --inplace >log 2>&1
}
build False
if build True; then
	echo "it links now: this finding is over" >&2
	exit 1
fi
grep -m 1 -o "multiple definition of .exports_back'" log
build True -fcommon
rm cart.py order.py stock.py
venv/bin/python -c 'import cart, order; assert cart.size() == order.size() == 1'

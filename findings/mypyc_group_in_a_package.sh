#!/usr/bin/env bash
# mypyc (mypy 2.4.1): a group of modules whose name has a dot builds, and so does `multi_file=True`; the two together do not.
#
# The dot puts the shared library inside its package, and `multi_file` is only meant to split the C source. But the group's headers
# are written into a subdirectory, and the modules' C files beside that. Seen:
#     fatal error: __native_fast.h: No such file or directory
# Adding that subdirectory to the include path mends it.
set -euo pipefail
command -v cc >/dev/null || { echo "mypyc needs a C compiler, and Python's headers" >&2; exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1"
cd "$folder"
mkdir shop
touch shop/__init__.py
echo 'def count() -> int: return 1' | tee shop/cart.py >shop/stock.py

build() {
	rm -rf build .mypy_cache
	venv/bin/python -c "from setuptools import setup; from mypyc.build import mypycify
setup(packages=[], ext_modules=mypycify(['shop/cart.py', 'shop/stock.py'], opt_level='0', $1))" build_ext "${@:2}" >log 2>&1
}
build 'group_name="shop.fast"'
build 'group_name="fast", multi_file=True'
if build 'group_name="shop.fast", multi_file=True'; then
	echo "it builds now: this finding is over" >&2
	exit 1
fi
grep -o 'fatal error: .*__native_fast.h.*' log
build 'group_name="shop.fast", multi_file=True' --include-dirs build/shop

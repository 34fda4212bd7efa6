#!/usr/bin/env bash
# mypyc (mypy 2.4.1): the `__file__` of a compiled module depends on who imported it first, and can name a file that does not exist.
#
# This happens when the group's shared library lies inside the package (a group name with a dot). A module that another module of
# its group imports gets the package's directory twice, in `__file__` and in `__spec__.origin`. With a group name without a dot the
# path is right. Seen, as the directory of shop.stock's `__file__` and whether that file exists:
#     imported directly: shop True
#     imported by its sibling: shop/shop False
set -euo pipefail
command -v cc >/dev/null || { echo "mypyc needs a C compiler, and Python's headers" >&2; exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1"
cd "$folder"
mkdir shop
touch shop/__init__.py
echo 'import shop.stock' >shop/cart.py
echo 'COUNT = 1' >shop/stock.py
venv/bin/python -c "from setuptools import setup; from mypyc.build import mypycify
setup(packages=[], ext_modules=mypycify(['shop/cart.py', 'shop/stock.py'], opt_level='0', group_name='shop.fast'))" \
	build_ext --inplace >log 2>&1

place_after() {
	venv/bin/python -c "import os, $1, shop.stock as stock
assert stock.__spec__.origin == stock.__file__
print(os.path.relpath(os.path.dirname(stock.__file__)), os.path.exists(stock.__file__))"
}
direct=$(place_after shop.stock)
indirect=$(place_after shop.cart)
echo "imported directly: $direct"
echo "imported by its sibling: $indirect"
[ "$direct" = "shop True" ] && [ "$indirect" = "shop/shop False" ]

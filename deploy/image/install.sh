#!/usr/bin/env bash
# Installs kvnode into the new virtual environment $1, which has no pip. The Containerfile runs this script.
set -euo pipefail
shopt -s nullglob
cd "$(dirname "$0")/../.."
target=$1

case $COMPILE in
0 | 1) ;;
*) echo "kvnode: the build argument COMPILE must be 0 or 1, not '$COMPILE'" >&2 && exit 1 ;;
esac

# The variables also reach the isolated build. Newer versions of pip read the second one for it.
export PIP_CONSTRAINT=$PWD/constraints.txt PIP_BUILD_CONSTRAINT=$PWD/constraints.txt
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_PROGRESS_BAR=off
if [ -s /run/secrets/ca.crt ]; then
	export PIP_CERT=/run/secrets/ca.crt
fi
python3 -m venv /tmp/pip
python3 -m venv --without-pip "$target"
pip=/tmp/pip/bin/pip

# Prints the compiled wheel of this version that pip accepts for this interpreter and platform, if any.
find_compiled_wheel() {
	local version wheel
	version=$(sed -n 's/^__version__ = "\(.*\)"$/\1/p' kvnode/__init__.py)
	for wheel in dist/kvnode-"$version"-cp*.whl; do
		if $pip install --quiet --dry-run --no-deps --no-index "$wheel"; then
			echo "$wheel"
			return
		fi
		echo "kvnode: ignoring $wheel, which this image cannot use" >&2
	done
}

wheel=$(find_compiled_wheel)
if [ -n "$wheel" ]; then
	echo "kvnode: installing the compiled wheel $wheel instead of the sources"
else
	if [ "$COMPILE" = 1 ]; then
		echo "kvnode: compiling the sources, which takes minutes; --build-arg COMPILE=0 skips this"
		apt-get update
		DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends gcc libc6-dev
	else
		echo "kvnode: installing the sources as pure Python, which makes nodes slower"
	fi
	KVNODE_COMPILED=$COMPILE $pip wheel --no-deps --wheel-dir /tmp/wheel .
	wheel=$(echo /tmp/wheel/kvnode-*.whl)
fi
$pip --python "$target/bin/python" install --no-compile "${wheel}[backup]"

# A node cannot write bytecode to a read-only root. Unchecked files stay valid if a builder resets timestamps.
"$target/bin/python" -m compileall -q -j 0 --invalidation-mode unchecked-hash "$target/lib"
install --mode 755 deploy/image/kvnode-ready "$target/bin"

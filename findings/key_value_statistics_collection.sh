#!/usr/bin/env bash
# py-key-value-aio 0.4.6 and 0.5.0: after an upgrade, `StatisticsWrapper` does not find the entries that it wrote before.
#
# One expects a wrapper that only counts calls to have no effect on where entries are stored. Seen, with a store whose
# default collection is "app":
#     0.4.6 wrote the entry; wrapper: True, store: False, collection "default_collection": True
#     0.5.0 reads the entry; wrapper: False, store: False, collection "default_collection": True
# The wrapper of 0.4.6 replaces a missing collection with the library's default, and that of 0.5.0 leaves it to the store.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"

cat >"$folder/program.py" <<'PYTHON'
import asyncio
import sys
from importlib.metadata import version

from key_value.aio.stores.disk import DiskStore
from key_value.aio.wrappers.statistics import StatisticsWrapper


async def main(directory, release):
    is_old = release == "0.4.6"
    async with DiskStore(directory=directory, default_collection="app") as store:
        wrapper = StatisticsWrapper(store)
        if is_old:
            await wrapper.put("ada", {"scopes": ["read"]})
        reads = [wrapper.get("ada"), store.get("ada"), wrapper.get("ada", collection="default_collection")]
        found = [await read is not None for read in reads]
    print(release, "wrote" if is_old else "reads", "the entry;", end=" ")
    print('wrapper: {}, store: {}, collection "default_collection": {}'.format(*found))
    assert found == [is_old, False, True], "the wrapper uses another collection now: this finding is over"


asyncio.run(main(sys.argv[1], version("py-key-value-aio")))
PYTHON

for release in 0.4.6 0.5.0; do
    "$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile \
        "py-key-value-aio==$release" diskcache==5.6.3 pathvalidate==3.3.1
    "$folder/venv/bin/python" "$folder/program.py" "$folder/data"
done

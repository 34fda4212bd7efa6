"""Tests that the store has the format of LMDB 0.9, which the undo file and the prefetcher rely on."""

from __future__ import annotations

import os
import struct
import subprocess
import sys
from pathlib import Path

import lmdb
import pytest

from kvnode.errors import Corrupt
from kvnode.storage.store import LmdbStore

WRITE_AND_COMPACT = """
import shutil
from kvnode.storage.store import LmdbStore
store = LmdbStore("store", 1 << 24)
store.commit({0: [(b"key", b"value")]})
shutil.copy("store/data.mdb", "new.mdb")
store.begin_compaction()
assert store.compact(1 << 20, iter) is None
"""


def test_new_and_compacted_files_have_data_version_1_of_lmdb_0_9_whatever_the_default(tmp_path: Path) -> None:
    """The package reads its default when it is imported, so the store runs in another process."""
    environment = os.environ | {"LMDB_DEFAULT_LIB_VERSION": "1"}
    subprocess.run([sys.executable, "-c", WRITE_AND_COMPACT], cwd=tmp_path, env=environment, check=True)
    for name in ("new.mdb", "store/data.mdb"):
        with lmdb.open(str(tmp_path / name), subdir=False) as env:
            assert env.lib_version()[:2] == (0, 9)
            for offset in (0, env.stat()["psize"]):
                assert struct.unpack_from("<16xII", (tmp_path / name).read_bytes(), offset) == (0xBEEFC0DE, 1)


@pytest.mark.parametrize("is_read_only", [False, True])
def test_file_of_lmdb_1_0_is_refused_unchanged(tmp_path: Path, is_read_only: bool) -> None:
    with lmdb.open(str(tmp_path), lib_version=1) as env, env.begin(write=True) as txn:
        txn.put(b"key", b"value")
    before = (tmp_path / "data.mdb").read_bytes()
    with pytest.raises(Corrupt, match=r"LMDB 0\.9"):
        LmdbStore(tmp_path, 1 << 24, is_read_only=is_read_only)
    assert (tmp_path / "data.mdb").read_bytes() == before

"""Tests that the kernel reads ahead in a store's file only while the file is small."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from kvnode.storage import read_ahead
from kvnode.storage.store import LmdbStore

MIB = 1 << 20


def reads_ahead(directory: Path) -> bool:
    """Return False if the kernel has marked the map of the store's file for random reads."""
    after_name = Path("/proc/self/smaps").read_text().split(f"{directory.resolve()}/data.mdb\n")[1]
    flags = next(line for line in after_name.splitlines() if line.startswith("VmFlags:"))
    return "rr" not in flags.split()


def test_read_ahead_follows_the_size_of_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_ahead, "memory_bytes", lambda: 4 * MIB)
    with closing(LmdbStore(tmp_path, 64 * MIB)) as store:
        store.commit({0: [(b"small", b"v")]})
        assert reads_ahead(tmp_path)
        store.commit({0: [(b"large", bytes(2 * MIB))]})
        assert not reads_ahead(tmp_path)
    with closing(LmdbStore(tmp_path, 64 * MIB)) as store:
        assert not reads_ahead(tmp_path)
        store.commit({0: [(b"large", None)]})
        store.begin_compaction()
        while store.compact(MIB, iter) is not None:
            pass
        assert reads_ahead(tmp_path)


def test_memory_is_the_lowest_limit_of_the_enclosing_control_groups(tmp_path: Path) -> None:
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text("0::/slice/node\n")
    (tmp_path / "slice/node").mkdir(parents=True)
    (tmp_path / "slice/node/memory.max").write_text("max\n")
    (tmp_path / "slice/node/memory.high").write_text(f"{3 * MIB}\n")
    (tmp_path / "slice/memory.max").write_text(f"{2 * MIB}\n")
    assert read_ahead.memory_bytes(tmp_path, tmp_path) == 2 * MIB


def test_memory_limit_of_a_container_with_control_groups_v1_is_found(tmp_path: Path) -> None:
    """Such a container has its own group mounted at the root, under a name that differs from the host's."""
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text("5:cpu,cpuacct:/docker/abc\n4:memory:/docker/abc\n")
    (tmp_path / "memory").mkdir()
    (tmp_path / "memory/memory.limit_in_bytes").write_text(f"{2 * MIB}\n")
    assert read_ahead.memory_bytes(tmp_path, tmp_path) == 2 * MIB


def test_read_ahead_ends_when_the_memory_limit_is_lowered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(LmdbStore(tmp_path, 64 * MIB)) as store:
        store.commit({0: [(b"large", bytes(2 * MIB))]})
        assert reads_ahead(tmp_path)
        monkeypatch.setattr(read_ahead, "memory_bytes", lambda: 4 * MIB)
        store.commit({0: [(b"small", b"v")]})
        assert not reads_ahead(tmp_path)

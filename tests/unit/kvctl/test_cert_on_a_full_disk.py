"""Tests that `kvctl cert` changes nothing if it cannot write all its files."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from kvclient import Credentials
from tests.support.kvctl_runner import Run


def fill_disk(monkeypatch: pytest.MonkeyPatch, free_files: int) -> None:
    """Let `fsync` succeed for `free_files` more files, and report a full disk for the following ones."""
    synced: set[int] = set()

    def fsync(descriptor: int) -> None:
        if not os.path.isdir(descriptor):
            synced.add(os.fstat(descriptor).st_ino)
        if len(synced) > free_files:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", fsync)


def test_failed_renewal_keeps_the_old_key_and_certificate(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new key beside the old certificate would lock its holder out."""
    assert run("cert", "new", str(tmp_path / "orders"), "n1=127.0.0.1:7401").code == 0
    before = Credentials.read(tmp_path / "orders" / "n1")
    fill_disk(monkeypatch, 2)
    assert run("cert", "renew", str(tmp_path / "orders"), "n1").code == 9
    assert Credentials.read(tmp_path / "orders" / "n1") == before


def test_failed_creation_can_be_repeated(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A partly written directory would be rejected because it already exists."""
    words = ("cert", "new", str(tmp_path / "orders"), "n1=127.0.0.1:7401")
    with monkeypatch.context() as full:
        fill_disk(full, 2)
        assert run(*words).code == 9
    assert run(*words).code == 0

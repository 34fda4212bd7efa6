"""Tests that startup errors say what failed, where, and what to do."""

from __future__ import annotations

import errno
import os
import resource
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import kvwire
from kvnode.config.settings import Tracing as TracingSettings
from kvnode.observability.tracing import Tracing
from kvnode.startup_errors import DOCTOR, cannot_listen, cannot_start
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.store import LmdbStore

UNKNOWN = socket.gaierror(socket.EAI_NONAME, "Name or service not known")


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (
            OSError(errno.EADDRINUSE, "x"),
            "the address is already in use: stop the process that uses it, or change node.listen",
        ),
        (
            OSError(errno.EADDRNOTAVAIL, "x"),
            "it is not currently an address of this host: correct node.listen, or start",
        ),
        (PermissionError(errno.EACCES, "x"), "give the unit CAP_NET_BIND_SERVICE"),
        (OSError(errno.EMFILE, "x"), "too many open files: raise the limit of open files (LimitNOFILE=65536"),
        (UNKNOWN, "the name does not resolve (Name or service not known): correct node.listen"),
        (OSError(errno.ENOBUFS, "No buffer space"), "No buffer space; check node.listen"),
        (RuntimeError("in gRPC's words"), "in gRPC's words; check node.listen"),
    ],
)
def test_listen_error_gives_advice_for_its_cause(error: Exception, message: str) -> None:
    refused = cannot_listen("10.0.0.1:7401", "node.listen", error)
    assert str(refused).startswith("cannot listen on 10.0.0.1:7401: ")
    assert message in str(refused)


def test_address_in_use_is_recognized_in_a_kvwire_error() -> None:
    """kvwire raises its own error, with the OS error as the cause."""
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(RuntimeError) as failed:
        kvwire.server().add_insecure_port(f"127.0.0.1:{taken.getsockname()[1]}")
    assert "the address is already in use" in str(cannot_listen("127.0.0.1:1", "node.listen", failed.value))


def test_startup_error_ends_by_recommending_the_doctor() -> None:
    """The original message comes first, followed by specific advice if there is any."""
    full = cannot_start(OutOfSpace("no space for the next WAL segment; nothing was written"))
    assert full.startswith(
        "no space for the next WAL segment; nothing was written. Free space on that file system"
    )
    files = cannot_start(OSError(errno.EMFILE, "Too many open files"))
    assert "raise the limit of open files" in files
    assert all(
        text.endswith(DOCTOR)
        for text in (full, files, cannot_start(OSError("what it says.")), cannot_start(UNKNOWN))
    )
    assert cannot_start(OSError("what it says.")) == f"what it says. {DOCTOR}"


def test_unwritable_span_file_error_names_the_file_and_the_setting(tmp_path: Path) -> None:
    settings = TracingSettings(file=str(tmp_path / "missing" / "spans.jsonl"))
    with pytest.raises(
        OSError, match=r"cannot write spans to .*/missing/spans.jsonl: No such file.*correct tracing.file"
    ):
        Tracing(settings, "n1", "127.0.0.1:7401")


def test_store_map_larger_than_the_address_space_is_not_a_disk_error(tmp_path: Path) -> None:
    """The error names the map size and the setting that lowers it."""
    code = f"from kvnode.storage.store import LmdbStore; LmdbStore({str(tmp_path)!r}, 1 << 45)"

    def limit_address_space() -> None:
        resource.setrlimit(resource.RLIMIT_AS, (4 << 30, 4 << 30))

    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        check=False,
        preexec_fn=limit_address_space,
    )
    assert "OSError: cannot map 35184372088832 bytes" in done.stderr, done.stderr
    assert "lower storage.store_size_bytes_max" in done.stderr


def test_other_store_open_errors_advise_checking_the_disk(tmp_path: Path) -> None:
    os.mkdir(tmp_path / "data.mdb")
    with pytest.raises(Exception, match=r"cannot open the store in .*Check the disk"):
        LmdbStore(tmp_path, 1 << 20)

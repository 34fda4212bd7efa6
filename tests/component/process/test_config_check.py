"""Tests that `kvnode config check` rejects what `kvnode run` would reject on this host."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvctl.ca import CertificateAuthority
from kvctl.playground.cluster import free_base_port
from kvnode.process.command import main
from kvnode.storage.directory import lock_data_dir


@pytest.fixture
def check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the arguments that check a usable configuration with relative paths below `tmp_path`."""
    monkeypatch.chdir(tmp_path)
    return ["config", "check", "--preset", "local", "--node.listen", f"127.0.0.1:{free_base_port(1)}"]


@pytest.fixture
def taken_address() -> Iterator[str]:
    """Return an address on which this process listens."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def test_check_of_a_usable_configuration_changes_nothing(check: list[str], tmp_path: Path) -> None:
    """The check creates neither the data directory nor the span file, which may be inside it."""
    assert main([*check, "--tracing.file", "spans.jsonl"]) == 0
    assert main([*check, "--tracing.file", "kvnode-data/spans.jsonl"]) == 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--security.credentials missing", "security.credentials"),
        ("--security.credentials authority/n2", "was issued for node n2"),
        (
            "--node.listen 192.0.2.1:7401 --security.allow_insecure true",
            "not currently an address of this host",
        ),
        ("--metrics.listen 192.0.2.1:9401", "correct metrics.listen"),
        ("--node.data_dir file", "is not a directory"),
        ("--node.data_dir file/below", "cannot be created"),
        ("--node.data_dir newer", "data format 999"),
        ("--tracing.file missing/spans.jsonl", "correct tracing.file"),
        ("--tracing.file newer", "correct tracing.file"),
    ],
)
def test_check_names_what_would_stop_the_node(
    check: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str], flags: str, message: str
) -> None:
    """Each of these configurations is valid by itself, so `--settings-only` accepts it."""
    (tmp_path / "file").touch()
    (tmp_path / "newer").mkdir()
    (tmp_path / "newer/FORMAT").write_text("kvnode data format 999\n")
    CertificateAuthority.create(tmp_path / "authority").issue("node", "n2", [])
    assert main([*check, *flags.split()]) == 1
    printed = capsys.readouterr()
    assert printed.out == ""
    assert message in printed.err
    assert main([*check, *flags.split(), "--settings-only"]) == 0


def test_check_refuses_a_port_that_another_program_uses(
    check: list[str], taken_address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """No process holds the data directory, so the listener is not this node."""
    assert main([*check, "--node.listen", taken_address]) == 1
    assert "already in use" in capsys.readouterr().err


def test_check_accepts_the_port_of_a_running_node(check: list[str], taken_address: str) -> None:
    """Operators check a changed file while the node runs."""
    lock = lock_data_dir("kvnode-data")
    try:
        assert main([*check, "--node.listen", taken_address]) == 0
    finally:
        os.close(lock)

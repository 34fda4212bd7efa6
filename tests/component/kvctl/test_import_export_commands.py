"""Tests `kvctl export` and `kvctl import` against a fake cluster over real gRPC."""

from __future__ import annotations

import os
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from kvapi.v1 import backup_pb2, backup_pb2_grpc
from kvctl.formats.jsonl import decode_line
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.fake_cluster import NO_LEADER, Fault, Refusal
from tests.support.kvctl_runner import Run


def test_export_writes_one_line_per_key_in_order(run: Run, cluster: AdminCluster, tmp_path: Path) -> None:
    """Binary data is written as base64. An export to stdout prints nothing but the lines."""
    for key, value in (("62", "ff"), ("6131", "c3a4"), ("6132", "0a")):
        run("put", key, value, "--hex")
    lines = [
        '{"key": "a1", "value": "\\u00e4"}',
        '{"key": "a2", "value": "\\n"}',
        '{"key": "b", "value_base64": "/w=="}',
    ]
    assert run("export").out.splitlines() == lines
    assert run("export", "a", "-", "-o", "json").out.splitlines() == lines[:2]
    file = tmp_path / "all.jsonl"
    assert run("export", "", str(file)).out.startswith("exported  3 keys in ")
    assert file.read_text().splitlines() == lines
    assert run("export", "a", str(file), "-o", "json").json == {"keys": 2, "skipped": 0, "file": str(file)}


def test_failed_export_keeps_existing_file(run: Run, cluster: AdminCluster, tmp_path: Path) -> None:
    """No temporary file is left behind."""
    file = tmp_path / "all.jsonl"
    file.write_text("yesterday's\n")
    for node in cluster.nodes.values():
        node.faults.extend([Fault(before=Refusal(grpc.StatusCode.DATA_LOSS, "CORRUPT"))] * 1_000)
    assert run("export", "", str(file), "--timeout", "2").code == 7
    assert [path.name for path in tmp_path.iterdir() if path.is_file()] == [file.name]
    assert file.read_text() == "yesterday's\n"


class MalformedBackupStub:
    """A stub for a node whose only chunk has two keys but just one lease."""

    def __init__(self, channel: object) -> None:
        ones = [1, 1]
        chunk = backup_pb2.BackupChunk(
            keys=[b"a", b"b"],
            values=[b"", b""],
            revisions=ones,
            create_revisions=ones,
            versions=ones,
            hlcs=ones,
            ttls_ms=ones,
        )
        chunk.leases.append(7)
        read: Future[backup_pb2.ReadBackupResponse] = Future()
        read.set_result(backup_pb2.ReadBackupResponse(chunk=chunk, done=True))
        begun = backup_pb2.BeginBackupResponse(header=backup_pb2.BackupHeader(cut=[1]))
        self.BeginBackup = self.KeepBackup = self.EndBackup = lambda request, timeout: begun
        self.ReadBackup = SimpleNamespace(future=lambda request, timeout: read)


@pytest.mark.parametrize("command", [("export", ""), ("backup",)], ids=["export", "backup"])
def test_malformed_chunk_fails_the_command_and_leaves_no_file(
    run: Run, cluster: AdminCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...]
) -> None:
    """Otherwise an export would silently lack a key, and a backup would succeed but not be restorable."""
    monkeypatch.setattr(backup_pb2_grpc, "BackupStub", MalformedBackupStub)
    result = run(*command, str(tmp_path / "file"))
    assert result.code == 7
    assert "columns differ in length" in result.err
    assert not (tmp_path / "file").exists()


def test_export_does_not_replace_fifo_or_symlink(run: Run, cluster: AdminCluster, tmp_path: Path) -> None:
    run("put", "k", "v")
    pipe = tmp_path / "pipe"
    link = tmp_path / "link"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    assert run("export", "", str(pipe)).code == 0
    assert os.read(reader, 1_000) == b'{"key": "k", "value": "v"}\n'
    os.close(reader)
    link.symlink_to(tmp_path / "file")
    run("export", "", str(link))
    assert (link.is_symlink(), (tmp_path / "file").read_bytes()) == (True, b'{"key": "k", "value": "v"}\n')


def test_export_warns_of_prefix_that_looks_like_a_file(run: Run, cluster: AdminCluster) -> None:
    """The prefix is the first argument, so a user who omits it would get an empty export."""
    run("put", "k", "v")
    result = run("export", "all.jsonl")
    assert result.out == ""
    assert (
        "no key has the prefix 'all.jsonl'; to export all keys to a file, run kvctl export '' FILE"
        in result.err
    )


@pytest.mark.parametrize("is_resumed", [False, True])
def test_import_writes_all_lines_from_start_line(
    run: Run, cluster: AdminCluster, tmp_path: Path, is_resumed: bool
) -> None:
    file = tmp_path / "all.jsonl"
    file.write_text(
        '{"key": "a", "value": "1"}\n\n{"key": "b", "value_base64": "/w=="}\n{"key": "c", "json": {"d": 1}}\n'
    )
    result = run("import", str(file), *(("--from-line", "2") if is_resumed else ()))
    assert (result.code, result.out.partition(" in ")[0]) == (0, f"imported  {3 - is_resumed} keys")
    assert run("range", "--keys-only").out.split() == ["a", "b", "c"][is_resumed:]
    assert run("get", "c").out == '{"d":1}\n'


def test_import_from_line_past_end_is_an_error(run: Run, cluster: AdminCluster, tmp_path: Path) -> None:
    """Such a line number suggests the wrong file. Starting right after the last line is a no-op."""
    file = tmp_path / "all.jsonl"
    file.write_text('{"key": "a", "value": "1"}\n{"key": "b", "value": "2"}')
    assert run("import", str(file), "--from-line", "3").code == 0
    assert (
        "cannot start at line 4: the input ends at line 2" in run("import", str(file), "--from-line", "4").err
    )
    assert run("range", "--count").out == "0\n"


def test_import_stops_at_invalid_line_and_prints_resume_hint(
    run: Run, cluster: AdminCluster, tmp_path: Path
) -> None:
    """Only the preceding lines are written. Blank lines count in the line numbers."""
    file = tmp_path / "all.jsonl"
    file.write_text('{"key": "a", "value": "1"}\n\n{"key": "b", "value": 2}\n{"key": "c", "value": "3"}\n')
    result = run("import", str(file))
    assert (result.code, result.out) == (2, "")
    assert "error: line 3 has a value that is not a string" in result.err
    assert "all lines before line 3 were imported; resume with --from-line 3" in result.err
    assert run("range", "--keys-only").out.split() == ["a"]


def test_rejected_import_names_line_and_key(run: Run, cluster: AdminCluster, tmp_path: Path) -> None:
    """The exit code matches the reason, and the JSON error has the line number as a field."""
    file = tmp_path / "all.jsonl"
    file.write_text("\n" + "".join(f'{{"key": "k{number}", "value": ""}}\n' for number in range(5)))
    full = Refusal(grpc.StatusCode.RESOURCE_EXHAUSTED, "NO_SPACE")
    for node in cluster.nodes.values():
        node.refusals.append((lambda kind, key: key == b"k2", full))
    result = run("import", str(file), "-o", "json")
    assert (result.code, result.error["reason"], result.error["metadata"]["from_line"]) == (
        6,
        "NO_SPACE",
        "4",
    )
    assert result.error["message"].startswith("line 4: key 'k2'")
    file.write_text(f'{{"key": "{"k" * 4097}", "value": ""}}\n')
    result = run("import", str(file), "-o", "json")
    assert (result.code, result.error["metadata"]["from_line"]) == (2, "1")


def test_interrupted_import_prints_resume_hint(
    run: Run, cluster: AdminCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hint points after the last line that is known to be written."""
    file = tmp_path / "all.jsonl"
    file.write_text("".join(f'{{"key": "k{number}", "value": ""}}\n' for number in range(7)))

    def read(line: bytes) -> tuple[bytes, bytes]:
        if b"k5" in line:
            raise KeyboardInterrupt
        return decode_line(line)

    monkeypatch.setattr("kvctl.formats.jsonl.decode_line", read)
    monkeypatch.setattr("kvctl.commands.import_export.PART_KEYS", 2)
    result = run("import", str(file))
    assert result.code == 130
    assert "all lines before line 5 were imported; resume with --from-line 5" in result.err
    assert run("range", "--keys-only").out.split()[:4] == ["k0", "k1", "k2", "k3"]


def test_import_keeps_the_last_line_of_a_key_when_a_write_is_retried(
    run: Run, cluster: AdminCluster, tmp_path: Path
) -> None:
    """The key may be spelled as text in one line and as base64 in another."""
    file = tmp_path / "all.jsonl"
    file.write_text('{"key": "k", "value": "old"}\n{"key_base64": "aw==", "value": "new"}\n')
    for node in cluster.nodes.values():
        node.refusals.append((lambda kind, key: kind == "put", NO_LEADER))
    assert run("import", str(file)).out.startswith("imported  2 keys")
    assert run("get", "k").out == "new\n"

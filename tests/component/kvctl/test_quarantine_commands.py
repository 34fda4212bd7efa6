"""Tests `kvctl quarantine` against a fake cluster."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from kvapi.v1.cluster_pb2 import QuarantinedWrite
from kvctl.cli.errors import ExitCode
from kvctl.formats.jsonl import Item, decode_line
from tests.component.kvctl.admin_cluster import AdminCluster, AdminNode
from tests.support.kvctl_runner import Run


@pytest.fixture
def writes(cluster: AdminCluster) -> list[QuarantinedWrite]:
    """Quarantine six writes, which only the leader of their shard reports."""
    quarantined = [
        QuarantinedWrite(number=1, hlc=9, key=b"twice", value=b"later"),
        QuarantinedWrite(number=2, hlc=1, key=b"deleted", value=b"1"),
        QuarantinedWrite(number=3, hlc=2, key=b"twice", value=b"earlier"),
        QuarantinedWrite(number=4, hlc=3, key=b"deleted", deletion=True),
        QuarantinedWrite(number=5, hlc=4, key=b"expired", ttl_left_ms=0),
        QuarantinedWrite(number=6, hlc=5, key=b"expiring", value=b"\xff", ttl_left_ms=1_500),
    ]
    cluster.elect(1, "n3")
    cast(AdminNode, cluster.nodes["n3"]).quarantined[1] = quarantined
    return quarantined


def test_export_writes_the_last_live_value_of_each_key(run: Run, writes: list[QuarantinedWrite]) -> None:
    result = run("quarantine", "export")
    items = [decode_line(line) for line in result.out.encode().splitlines()]
    assert items == [Item(b"expiring", b"\xff", 1.5), Item(b"twice", b"later")]
    for text in ("1 deleted key", "1 expired key", "2 keys from 6 quarantined writes"):
        assert text in result.err


def test_export_with_a_namespace_has_only_its_keys(
    run: Run, cluster: AdminCluster, writes: list[QuarantinedWrite]
) -> None:
    """An import with the same URL then writes the keys to where they came from."""
    writes.append(QuarantinedWrite(number=7, hlc=6, key=b"wiki/late", value=b"1"))
    result = run("quarantine", "export", "-e", f"kv://{cluster.endpoints}/wiki")
    assert decode_line(result.out.encode()) == Item(b"late", b"1")


def test_discard_needs_confirmation(run: Run, writes: list[QuarantinedWrite]) -> None:
    result = run("quarantine", "discard")
    assert result.code == ExitCode.USAGE
    assert "6 quarantined writes" in result.err
    assert len(writes) == 6


@pytest.mark.parametrize(("answer", "first_kept"), [(True, 7), (False, 1)])
def test_discard_removes_only_the_confirmed_writes(
    run: Run, writes: list[QuarantinedWrite], monkeypatch: pytest.MonkeyPatch, answer: bool, first_kept: int
) -> None:
    def confirm(question: str, err: bool) -> bool:
        assert "6 quarantined writes" in question
        writes.append(QuarantinedWrite(number=7, key=b"late"))
        return answer

    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("typer.confirm", confirm)
    assert run("quarantine", "discard").code == 0
    assert writes[0].number == first_kept

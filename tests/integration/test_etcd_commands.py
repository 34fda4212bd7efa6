"""Tests the kvctl commands for keyspaces against a real node."""

from __future__ import annotations

import sys
import uuid

import pytest

from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.kvctl_runner import Run, run

__all__ = ["run"]

pytestmark = pytest.mark.any_transport


@pytest.fixture
def kvctl(run: Run, node: Playground) -> Run:
    """Provide a function that runs kvctl against the node."""
    return lambda *arguments: run("--endpoints", node.endpoints[0], *arguments)


@pytest.fixture
def name(kvctl: Run) -> str:
    """Create a keyspace, and provide its name."""
    created = f"k{uuid.uuid4().hex[:8]}"
    assert kvctl("etcd", "create", created).code == 0
    return created


def listed(kvctl: Run) -> dict[str, dict[str, object]]:
    return {keyspace["name"]: keyspace for keyspace in kvctl("etcd", "list", "-o", "json").json["keyspaces"]}


def test_list_shows_the_revision_and_keys_of_a_keyspace(kvctl: Run, name: str) -> None:
    for key in "aba":
        kvctl("put", f"etcd/{{{name}}}{key}", "value")
    shown = listed(kvctl)[name]
    assert (shown["state"], shown["revision"], shown["keys"]) == ("ACTIVE", 4, 2)
    assert shown["shard"] == kvctl("locate", f"etcd/{{{name}}}a", "-o", "json").json["shard"]
    assert [name, "ACTIVE", "4", "2"] in [line.split()[:4] for line in kvctl("etcd", "list").out.splitlines()]


def test_create_refuses_an_existing_keyspace_and_an_invalid_name(kvctl: Run, name: str) -> None:
    again = kvctl("etcd", "create", name)
    assert again.code == 6
    assert f"keyspace {name} already exists" in again.err
    assert kvctl("etcd", "create", "a}b").code == 2


def test_set_changes_only_the_given_retention_settings(kvctl: Run) -> None:
    kvctl("etcd", "create", "retained", "--history-age", "2h", "--history-size-mib", "3")
    changed = kvctl("etcd", "set", "retained", "--history-revisions", "7", "-o", "json")
    assert changed.json["retention"] == {"age_s": 7200, "revisions": 7, "size_bytes_max": 3 << 20}
    assert kvctl("etcd", "set", "retained").code == 2
    assert kvctl("etcd", "set", "retained", "--history-age", "0s").code == 2
    assert kvctl("etcd", "set", "absent", "--history-age", "1h").code == 1


def test_drop_deletes_nothing_without_confirmation(
    kvctl: Run, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = kvctl("etcd", "drop", name)
    assert refused.code == 2
    assert "--yes" in refused.err
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr("typer.confirm", lambda *_, **__: False)
    assert kvctl("etcd", "drop", name).out == "nothing was deleted\n"
    assert listed(kvctl)[name]["state"] == "ACTIVE"


def test_drop_returns_when_the_keyspace_and_its_keys_are_gone(
    kvctl: Run, name: str, node: Playground
) -> None:
    with harness.connect_sync(node) as client:
        client.put_many({f"etcd/{{{name}}}{number}": "value" for number in range(50)})
        assert kvctl("etcd", "drop", name, "--yes", "-o", "json").json["keys"] == 50
        assert name not in listed(kvctl)
        assert client.count(prefix=f"etcd/{{{name}}}") == 0
    assert kvctl("etcd", "create", name, "-o", "json").json["revision"] == 1

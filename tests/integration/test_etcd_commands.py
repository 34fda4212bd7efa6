"""Tests the kvctl commands for keyspaces against a real node."""

from __future__ import annotations

import socket
import sys
import uuid
from pathlib import Path

import pytest

import kvtesting
from kvapi.v1.keyspaces_pb2 import KeyspaceStatus
from kvctl.cli.errors import CliError
from kvctl.playground.cluster import Playground, free_base_port
from kvctl.remote.admin import Admin
from kvctl.remote.keyspaces import KeyspaceClient
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.etcd import EtcdClient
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


def test_limits_are_set_one_by_one_and_listed(kvctl: Run) -> None:
    kvctl("etcd", "create", "limited", "--max-txn-ops", "1024")
    assert listed(kvctl)["limited"]["limits"] == {
        "txn_operations_max": 1024,
        "request_size_bytes_max": 3 << 19,
    }
    assert kvctl("etcd", "set", "limited", "--max-request-bytes", "10485760").code == 0
    assert "1,024 operations and 10" in kvctl("etcd", "list", "-o", "wide").out
    assert kvctl("etcd", "set", "limited", "--max-request-bytes", "10485761").code == 2


def test_create_fails_if_the_cluster_does_not_know_limits(
    kvctl: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    status = KeyspaceClient.status

    def status_of_0_1(self: KeyspaceClient) -> KeyspaceStatus:
        found = status(self)
        found.info.ClearField("request_limits")
        return found

    monkeypatch.setattr(KeyspaceClient, "status", status_of_0_1)
    ignored = kvctl("etcd", "create", "ignored", "--max-txn-ops", "1024")
    assert (ignored.code, "older than kvctl" in ignored.err) == (7, True)
    assert kvctl("etcd", "create", "unlimited").code == 0


def test_request_that_a_node_does_not_know_suggests_an_older_node(node: Playground, name: str) -> None:
    """An unknown field of a oneof looks like no field."""
    with Admin(node.endpoints, 30) as admin:
        for send in (KeyspaceClient(admin, name).change, admin.change_members):
            with pytest.raises(CliError) as refused:
                send()
            assert "older than kvctl" in refused.value.hint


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


def test_history_lists_the_changes_of_one_key(kvctl: Run, name: str) -> None:
    key = f"etcd/{{{name}}}a"
    assert kvctl("history", key).code == 1
    for command in (("put", key, "1"), ("put", key + "b", "other"), ("del", key), ("put", key, "2")):
        kvctl(*command)
    rows = [line.split() for line in kvctl("history", key).out.splitlines()[1:]]
    assert rows == [["2", "put", "1", "1"], ["4", "delete"], ["5", "put", "1", "2"]]
    latest = kvctl("history", key, "--limit", "1", "-o", "json").json
    assert ([change["mod_revision"] for change in latest["changes"]], latest["more"]) == ([5], True)


def test_history_starts_with_the_version_from_before_the_compaction(
    kvctl: Run, name: str, node: Playground
) -> None:
    prefix = f"etcd/{{{name}}}"
    for key in "aaba":
        kvctl("put", prefix + key, "value")
    with Admin(node.endpoints, harness.REQUEST_TIMEOUT_S) as admin:
        KeyspaceClient(admin, name).change(compact={"revision": 5})
    for key, revisions in (("a", [3, 5]), ("b", [4])):
        changes = kvctl("history", prefix + key, "-o", "json").json["changes"]
        assert [change["mod_revision"] for change in changes] == revisions
    assert "compacted" in kvctl("get", prefix + "a", "--at", "2").err


def test_get_reads_a_past_revision_and_shows_both_revisions(kvctl: Run, name: str) -> None:
    key = f"etcd/{{{name}}}a"
    kvctl("put", key, "old")
    native = kvctl("put", key, "new", "-o", "json").json["revision"]
    assert kvctl("get", key, "--at", "2").out == "old\n"
    assert [kvctl("get", key, "--at", revision).code for revision in "14"] == [1, 6]
    current = kvctl("get", key, "-o", "json").json
    assert current["revision"] == native
    assert current["etcd"] == {"mod_revision": 3, "create_revision": 2, "version": 2}


def test_keys_outside_keyspaces_have_no_history(kvctl: Run) -> None:
    for refused in (kvctl("history", "plain"), kvctl("get", "plain", "--at", "2")):
        assert (refused.code, "not in a keyspace" in refused.err) == (2, True)
    kvctl("put", "etcd/{nowhere}a", "value")
    assert "etcd" not in kvctl("get", "etcd/{nowhere}a", "-o", "json").json
    assert "keyspace nowhere does not exist" in kvctl("history", "etcd/{nowhere}a").err


def test_playground_serves_etcd_on_every_node_even_if_a_port_is_taken(run: Run, tmp_path: Path) -> None:
    where = ("--dir", str(tmp_path / "pg"), "-o", "json")
    try:
        port = str(free_base_port(2))
        (first,) = run("cluster", "up", "--nodes", "1", "--shards", "1", "--base-port", port, *where).json[
            "etcd_endpoints"
        ]
        with EtcdClient(first) as etcd:
            etcd.call("Put", key=b"a", value=b"1")
        run("cluster", "down", *where)
        with socket.create_server(("127.0.0.1", int(first.rpartition(":")[2]))):
            (moved,) = run("cluster", "up", *where).json["etcd_endpoints"]
            added = run("cluster", "add", *where).json["etcd_address"]
        assert len({first, moved, added}) == 3
        for address in (moved, added):
            assert address in run("cluster", "status", *where[:2]).out
            with EtcdClient(address) as etcd:
                assert etcd.call("Range", key=b"a").kvs[0].value == b"1"
    finally:
        run("cluster", "down", *where)


def test_kvtesting_serves_etcd_on_request() -> None:
    with kvtesting.run_node(etcd=True) as cluster, EtcdClient(cluster.etcd_endpoints[0]) as etcd:
        assert etcd.call("Put", key=b"a").header.revision == 2


def test_traces_and_success_rates_include_the_requests_of_etcd(run: Run) -> None:
    with start_cluster(1, {"tracing.sample_ratio": 1}, shards=1, etcd=True) as cluster:
        where = ("--endpoints", cluster.endpoints[0])
        with EtcdClient(cluster.etcd_endpoints[0]) as etcd:
            etcd.call("Put", key=b"a")
        explain = ("trace", "explain", "--operation", "etcd_put", *where)
        harness.until(lambda: "Etcd_put took" in run(*explain).out, what="the put's trace")
        assert "etcd_put" in run("availability", *where).out

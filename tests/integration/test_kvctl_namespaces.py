"""Tests that kvctl and its console see what an application with the same URL sees."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlencode

import pytest

import kvclient
from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.console import Console, running_console
from tests.support.kvctl_runner import Run, run  # noqa: F401
from tests.support.reports import ParsedPage

# ruff: noqa: F811

pytestmark = pytest.mark.any_transport


def url_of(cluster: Playground, namespace: str) -> str:
    return harness.uri(cluster).replace("?", f"/{namespace}?")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Playground]:
    with start_cluster(nodes=1, shards=2) as started:
        yield started


@pytest.fixture
def root(cluster: Playground) -> Iterator[kvclient.Client]:
    """Provide a client of all keys, with `a` and `wiki/` outside the namespace and `a` inside it."""
    with harness.connect_sync(cluster) as client:
        client.delete_prefix("", all_keys=True)
        client.put_many({"a": "outside", "wiki/": "outside", "wiki/a": "inside"})
        yield client


@pytest.fixture
def wiki(cluster: Playground, root: kvclient.Client, monkeypatch: pytest.MonkeyPatch) -> kvclient.Client:
    monkeypatch.setenv("KVCLIENT_URL", url_of(cluster, "wiki"))
    return root.namespace("wiki/")


def values(client: kvclient.Client) -> dict[str, str]:
    return {item.key.decode(): item.value.decode() for item in client.range()}


def test_key_commands_stay_in_the_namespace(
    run: Run, root: kvclient.Client, wiki: kvclient.Client, tmp_path: Path
) -> None:
    (tmp_path / "txn").write_text("if value a = inside\nthen put c 3 ttl 1h\n")
    assert run("put", "b", "2").code == run("txn", "run", str(tmp_path / "txn")).code == 0
    assert values(wiki) == {"a": "inside", "b": "2", "c": "3"}
    assert run("ls", "-k").out.split() == ["a", "b", "c"]
    assert run("watch", "a", "--snapshot", "-n", "1").out.split()[1:3] == ["a", "inside"]
    for key in "abcdef":
        assert run("locate", key, "-o", "json").json["shard"] == wiki.locate(key).shard


def test_lock_contends_for_the_lock_of_the_application(wiki: kvclient.Client) -> None:
    command = [sys.executable, "-m", "kvctl", "lock", "nightly", "--wait", "0s", "--", "true"]
    with wiki.lock("nightly", ttl=120):
        assert subprocess.run(command, capture_output=True, check=False).returncode == 75


def test_export_and_import_copy_one_namespace_to_another(
    run: Run, cluster: Playground, root: kvclient.Client, wiki: kvclient.Client, tmp_path: Path
) -> None:
    file = str(tmp_path / "keys.jsonl")
    assert run("export", "", file).code == run("import", file, "-e", url_of(cluster, "copy")).code == 0
    assert values(root.namespace("copy/")) == {"a": "inside"}


def test_export_of_all_keys_skips_the_barriers_of_a_namespace(
    run: Run, cluster: Playground, root: kvclient.Client
) -> None:
    root.namespace("wiki/").barrier("phase", 1)
    assert root.count(prefix="wiki/barrier/")
    lines = run("export", "-e", harness.uri(cluster)).out.splitlines()
    assert [json.loads(line)["key"] for line in lines] == ["a", "wiki/", "wiki/a"]


def test_backup_has_all_keys_and_restore_stays_in_the_namespace(
    run: Run, cluster: Playground, root: kvclient.Client, wiki: kvclient.Client, tmp_path: Path
) -> None:
    backup, plan = str(tmp_path / "all.kvb"), str(tmp_path / "plan")
    assert "the namespace 'wiki/' of KVCLIENT_URL does not apply" in run("backup", "save", backup).err
    assert run("backup", "keys", backup).out == "a\n"
    assert run("backup", "keys", backup, "-e", harness.uri(cluster)).out == "a\nwiki/\nwiki/a\n"
    root.delete_many(["a", "wiki/a"])
    assert (
        run("restore", "plan", backup, "--prefix", "", "--plan", plan, "-e", harness.uri(cluster)).code == 0
    )
    assert "has keys outside it" in run("restore", "apply", plan).err
    plan += "2"
    assert run("restore", "plan", backup, "--prefix", "", "--plan", plan).code == 0
    assert run("restore", "show", plan, "-o", "json").json["key"] == "a"
    assert run("restore", "apply", plan).code == 0
    assert values(root) == {"wiki/": "outside", "wiki/a": "inside"}


def test_bench_writes_only_to_the_namespace(run: Run, root: kvclient.Client, wiki: kvclient.Client) -> None:
    assert run("bench", "--keys", "3", "--operations", "0").code == 0
    assert (wiki.count(prefix="bench/"), root.count(prefix="bench/")) == (3, 0)


def test_top_lists_the_keys_of_the_namespace(run: Run, root: kvclient.Client, wiki: kvclient.Client) -> None:
    def busiest() -> list[str]:
        for _ in range(20):
            root.get("outside")
            wiki.get("inside")
        return [row.get("key", "") for row in run("top", "-o", "json").json["busiest"]]

    assert harness.until(busiest) == ["inside"]


@pytest.mark.parametrize("line", ["quarantine discard --yes", "role set all --write=", "etcd drop x --yes"])
def test_change_beyond_the_namespace_is_refused(
    run: Run, cluster: Playground, wiki: kvclient.Client, line: str
) -> None:
    result = run(*line.split())
    assert result.code == 2
    assert f"to act on the whole cluster, pass --endpoints {harness.uri(cluster)}" in result.err


def test_commands_about_the_cluster_accept_the_url(run: Run, wiki: kvclient.Client) -> None:
    assert [run(*line.split()).code for line in ("status", "node list", "superseded", "txn list")] == [0] * 4


def section(console: Console, page: str, name: str) -> str:
    return ParsedPage(console.get(page).text).all("section", id=name)[0].words


def test_console_without_a_namespace_lists_the_locks_of_all(
    cluster: Playground, root: kvclient.Client
) -> None:
    with (
        root.lock("nightly", ttl=120),
        root.namespace("wiki/").lock("reindex", ttl=120),
        running_console("-e", harness.uri(cluster), "-t", "30s") as console,
    ):
        harness.until(lambda: "reindex in the namespace wiki/" in section(console, "activity", "locks"))
        assert "nightly" in section(console, "activity", "locks")


def test_console_stays_in_the_namespace(root: kvclient.Client, wiki: kvclient.Client) -> None:
    with (
        root.lock("nightly", ttl=120),
        wiki.lock("reindex", ttl=120),
        running_console("--write", "-t", "30s") as console,
    ):
        harness.until(lambda: "reindex" in section(console, "activity", "locks"))
        assert "nightly" not in console.get("activity").text
        listing = section(console, "keys", "listing")
        assert "inside" in listing
        assert "outside" not in listing
        assert console.post("key?key=new", urlencode({"revision": 0, "value": "x"})).status == 303
        assert root.exists("wiki/new")

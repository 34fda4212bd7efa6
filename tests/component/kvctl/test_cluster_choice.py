"""Tests which cluster, credentials and timeout kvctl takes from its options and the environment."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvctl.cli.options import Context
from kvctl.playground.cluster import Playground
from kvctl.playground.current import remember_playground
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.kvctl_runner import Run


def test_first_source_names_both_the_cluster_and_the_namespace(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def chosen(context: Context) -> tuple[list[str], bytes, Path | None]:
        return context.endpoints, context.namespace, context.playground

    directory = tmp_path / "playground"
    assert chosen(Context()) == (["127.0.0.1:7401"], b"", None)
    Playground.create(directory, 1, 17401)
    remember_playground(directory)
    assert chosen(Context()) == (["127.0.0.1:17401"], b"", directory)
    monkeypatch.setenv("KVCLIENT_URL", "kv://app:1,app:2/wiki")
    assert chosen(Context()) == (["app:1", "app:2"], b"wiki/", None)
    monkeypatch.setenv("KVCTL_ENDPOINTS", "own:1")
    assert chosen(Context()) == (["own:1"], b"", None)
    assert chosen(Context(directory=directory)) == (["127.0.0.1:17401"], b"", directory)
    assert chosen(Context("kv://given/shop", directory)) == (["given:7401"], b"shop/", None)


def test_invalid_variable_is_an_error_only_for_commands_that_use_it(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KVCTL_ENDPOINTS")
    monkeypatch.setenv("KVCLIENT_URL", "redis://db:6379")
    result = run("put", "k", "v")
    assert (result.code, result.err.startswith("error: KVCLIENT_URL: ")) == (2, True)
    assert run("put", "k", "v", "-e", cluster.endpoints).code == 0


def test_timeout_of_the_url_replaces_only_the_default() -> None:
    assert Context("kv://db?timeout=1m").timeout_s == 60
    assert Context("kv://db?timeout=1m", timeout_option_s=2).timeout_s == 2


def test_credentials_come_from_the_option_then_the_url_then_the_variable(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCLIENT_CREDENTIALS", str(tmp_path / "variable"))
    url = f"kv://db?credentials={tmp_path}/url"
    assert "variable: ca.crt is missing" in run("status", "-e", "kv://db").err
    assert "url: ca.crt is missing" in run("status", "-e", url).err
    assert "option: ca.crt is missing" in run("--credentials", f"{tmp_path}/option", "status", "-e", url).err


def test_credentials_of_the_url_reach_the_admin_channels(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These channels, and the processes of a benchmark, read the variable."""
    monkeypatch.setenv("KVCLIENT_CREDENTIALS", "")
    assert run("cert", "new", str(tmp_path / "c"), "n1=127.0.0.1:7401").code == 0
    Context(f"kv://db?credentials={tmp_path}/c/admin").admin().close()
    assert os.environ["KVCLIENT_CREDENTIALS"] == f"{tmp_path}/c/admin"


@pytest.mark.parametrize("arguments", [("-e", "", "put", "k", "v"), ("put", "k", "v", "-e", " ")])
def test_empty_endpoints_select_no_other_cluster(
    run: Run, cluster: AdminCluster, arguments: tuple[str, ...]
) -> None:
    assert run(*arguments).code == 2
    assert run("get", "k").code == 1


def test_overridden_url_of_the_application_is_pointed_out(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCLIENT_URL", f"kv://{cluster.endpoints}/wiki")
    assert "KVCTL_ENDPOINTS overrides KVCLIENT_URL" in run("put", "k", "v").err
    monkeypatch.delenv("KVCTL_ENDPOINTS")
    node = cluster.endpoints.split(",")[-1]
    assert "--endpoints overrides KVCLIENT_URL" in run("-e", node, "put", "k", "v").err
    assert "overrides" not in run("-e", f"kv://{node}/wiki", "put", "k", "v").err
    assert "overrides" not in run("put", "k", "v").err
    monkeypatch.setenv("KVCLIENT_URL", "kv://other.invalid")
    assert "--endpoints overrides KVCLIENT_URL" in run("-e", node, "put", "k", "v").err


def test_playground_is_not_deleted_in_place_of_another_cluster(run: Run, tmp_path: Path) -> None:
    directory = tmp_path / "playground"
    Playground.create(directory, 1, 17401)
    remember_playground(directory)
    assert run("-e", "127.0.0.1:17501", "cluster", "down", "--purge").code == 2
    assert directory.exists()

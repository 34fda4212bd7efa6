"""Tests the parsing of `kv://` cluster URIs."""

from __future__ import annotations

from typing import Any

import pytest

from kvclient.errors import InvalidArgument
from kvclient.uri import ClusterUri, parse_uri


@pytest.mark.parametrize(
    ("text", "uri"),
    [
        ("kv://a:1", ClusterUri(("a:1",))),
        ("kv://a,[::1]/app", ClusterUri(("a:7401", "[::1]:7401"), namespace=b"app/")),
        ("kv://a:1/my%20app/x/?fail_fast=true", ClusterUri(("a:1",), namespace=b"my app/x/", fail_fast=True)),
        ("kv://a:1, b:2/", ClusterUri(("a:1", "b:2"))),
        ("kv://a:1?timeout=1m30s", ClusterUri(("a:1",), 90)),
        ("kv://[::1]:7401?timeout=0.5&max_inflight=8", ClusterUri(("[::1]:7401",), 0.5, 8)),
        ("kv://a:1?transport=kvwire", ClusterUri(("a:1",), transport="kvwire")),
        ("kv://a:1?transport=grpcio", ClusterUri(("a:1",), transport="grpcio")),
    ],
)
def test_parse_uri_returns_endpoints_and_options(text: str, uri: ClusterUri) -> None:
    assert parse_uri(text) == uri


@pytest.mark.parametrize("settings", ["", "?", "?timeout=1", "?fail_fast=true&transport=grpcio"])
def test_settings_can_be_appended_to_a_uri_that_has_some(settings: str) -> None:
    """Tests append to the URL of a fixture, which has the settings of KVTESTING_URL."""
    uri = f"kv://a:1/app{settings}"
    assert parse_uri(f"{uri}?timeout=60") == parse_uri(uri)._replace(timeout=60)


def test_uri_without_kv_scheme_suggests_the_correct_uri() -> None:
    """The suggestion keeps all endpoints and drops everything else."""
    with pytest.raises(InvalidArgument, match=r"write kv://127\.0\.0\.1:7401,b:7402 "):
        parse_uri("127.0.0.1:7401,b:7402")
    with pytest.raises(InvalidArgument, match="write kv://h:5432 "):
        parse_uri("redis://h:5432/0")


@pytest.mark.parametrize(
    ("text", "field"),
    [
        ("http://a:1", "uri"),
        ("kv://", "uri"),
        ("kv://7401", "uri"),
        ("kv://a:1/app,b:2", "uri"),
        ("kv://a:1,kv://b:2", "uri"),
        ("kv://a:1?fail_fast=maybe", "fail_fast"),
        ("kv://a:0", "uri"),
        ("kv://a:70000", "uri"),
        ("kv://a:1,", "uri"),
        ("kv://a:1?timeout=0", "timeout"),
        ("kv://a:1?timeout=0s", "timeout"),
        ("kv://a:1?timeout=nan", "timeout"),
        ("kv://a:1?timeout=soon", "timeout"),
        ("kv://a:1?timeout=inf", "timeout"),
        ("kv://a:1?timeout=1e9", "timeout"),
        ("kv://a:\u00b2", "uri"),
        ("kv://a:" + "9" * 5_000, "uri"),
        ("kv://\ud800:1", "uri"),
        (None, "uri"),
        (b"kv://a:1", "uri"),
        (["kv://a:1", "kv://b:1"], "uri"),
        ("kv://a:1?max_inflight=0", "max_inflight"),
        ("kv://a:1?transport=pigeon", "transport"),
        ("kv://a:1?transport=", "transport"),
        ("kv://a:1?time_out=3", "time_out"),
    ],
)
def test_invalid_uri_error_names_the_field(text: Any, field: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse_uri(text)
    assert caught.value.field == field


def test_missing_uri_is_read_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVCLIENT_URL", "kv://a:1/app?fail_fast=true")
    assert parse_uri(None, fail_fast=False) == ClusterUri(("a:1",), namespace=b"app/")
    assert parse_uri("kv://b:2") == ClusterUri(("b:2",))


@pytest.mark.parametrize("text", ["", "a:1", "kv://a:1?timeout=soon"])
def test_error_in_the_environment_names_the_variable(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv("KVCLIENT_URL", text)
    with pytest.raises(InvalidArgument, match="KVCLIENT_URL"):
        parse_uri(None)

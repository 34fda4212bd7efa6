"""A password in an address appears in no error message, wherever the address is given."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

import kvclient
from kvapi.v1 import cluster_pb2
from kvclient.errors import InvalidArgument
from kvclient.uri import parse_uri
from kvnode.api.auth.describe import describe
from kvnode.config.settings import Config, ConfigError
from kvnode.process.command import main
from tests.support.kvctl_runner import Run, run

__all__ = ["run"]

ADDRESSES = [
    "ann:hunter2@db:7401",
    ":hunter2@db:7401",
    "hunter2@db:7401",
    "ann:hunter2%40db:7401",
    "ann:hunter2,hunter2@db:7401",
    "ann:hunter2/hunter2@db:7401,db:7402",
    "ann:12?hunter2@db:7401",
    "ann:hunter2@hunter2#hunter2@db:7401",
    "ann:hunter2 hunter2@db:7401",
    "ann:hunter2\n@db:7401",
    f"ann:{'hunter2' * 20}@db:7401",
    "db:7401?password=hunter2",
    "db:7401/?timeout=5&api_key=hunter2",
    "db:7401,Password=hunter2",
]
"""Passwords contain the characters that separate the parts of an address."""


def everything_in(error: BaseException | None) -> str:
    """Return the text of an exception and its whole chain, including context that `from None` hides."""
    if error is None:
        return ""
    return (
        f"{error} {error!r} {vars(error)} {everything_in(error.__cause__)} {everything_in(error.__context__)}"
    )


@pytest.mark.parametrize("connect", [kvclient.connect, kvclient.connect_sync])
@pytest.mark.parametrize("scheme", ["kv://", "redis://", ""])
def test_sdk_rejects_an_address_without_showing_its_password(
    connect: Callable[[str], object], scheme: str
) -> None:
    """The error says how to authenticate instead."""
    for address in ADDRESSES:
        with pytest.raises(InvalidArgument, match="KVCLIENT_CREDENTIALS") as caught:
            connect(scheme + address)
        assert "hunter2" not in everything_in(caught.value)


def test_at_sign_in_the_credentials_directory_is_not_a_password(tmp_path: Path) -> None:
    """systemd names such directories after units like kvnode@n1.service."""
    with pytest.raises(InvalidArgument, match=r"kvnode@n1\.service: ca\.crt is missing"):
        parse_uri(f"kv://db:7401?credentials={tmp_path}/kvnode@n1.service")


def test_kvctl_rejects_endpoints_without_showing_their_password(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The endpoints come from the option or from the environment."""
    for address in ADDRESSES:
        monkeypatch.setenv("KVCTL_ENDPOINTS", f"kv://{address}")
        for result in (
            run("status"),
            run("get", "key", "-e", address),
            run("node", "add", f"n4={address}", "-e", "db:1"),
        ):
            assert result.code == 2
            assert "hunter2" not in result.err


@pytest.mark.parametrize(
    "command",
    ["URL", "status URL", "import URL", "status --credentials URL", "status --dir URL", "node add URL"],
)
def test_kvctl_hides_the_password_of_a_url_in_the_wrong_place(
    run: Run, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rest of the URL is still shown."""
    monkeypatch.setenv("KVCLIENT_CREDENTIALS", "")  # --credentials sets the variable, and this restores it.
    result = run(*command.replace("URL", "redis://ann:hunter2@db:6379").split(), "-o", "json")
    assert "***@db:6379" in result.err
    assert "hunter2" not in result.err


@pytest.mark.parametrize(
    "setting",
    [
        "node.listen",
        "node.advertise",
        "metrics.listen",
        "cluster.members.n1",
        "cluster.members",
        "tracing.otlp_endpoint",
    ],
)
def test_node_rejects_a_setting_without_showing_its_password(setting: str) -> None:
    """A rejected value reaches neither the log nor `config dump`."""
    for address in (*ADDRESSES, *(f"https://{address}" for address in ADDRESSES)):
        with pytest.raises(ConfigError, match=setting) as caught:
            Config.load(None, {setting: address}, {}, "local")
        assert "hunter2" not in everything_in(caught.value)


def test_node_hides_the_password_of_an_unknown_argument(capsys: pytest.CaptureFixture[str]) -> None:
    """The argument parser repeats what it does not understand."""
    with pytest.raises(SystemExit):
        main(["run", "--join", "https://ann:hunter2@db:2379"])
    assert "https://***@db:2379" in capsys.readouterr().err


def test_audit_log_hides_the_password_of_a_new_member() -> None:
    """The request is audited before it is validated."""
    request = cluster_pb2.ChangeMembersRequest(
        add=cluster_pb2.AddNode(name="n4", address="ann:hunter2@db:7401")
    )
    assert describe(request) == 'add { name: "n4" address: "***@db:7401" }'

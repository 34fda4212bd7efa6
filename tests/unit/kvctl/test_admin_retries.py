"""Tests that kvctl does not report "nothing was written" for a change that a node may have made."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from kvctl.cli.errors import CliError, ExitCode
from kvctl.remote.admin import Admin
from kvnode.errors import ChangeRefused, KvnodeError, Unavailable
from kvnode.grpc_status import CODES, DETAILS_KEY, to_status


def rpc_error(code: grpc.StatusCode, details: str, *trailers: tuple[str, bytes]) -> grpc.RpcError:
    """Return the exception of a failed call."""
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailers), details)


def sent_by_node(error: KvnodeError) -> grpc.RpcError:
    """Return the exception of a call that a node has ended with `error`."""
    return rpc_error(CODES[error.code], error.message, (DETAILS_KEY, to_status(error).SerializeToString()))


LOST = rpc_error(grpc.StatusCode.UNAVAILABLE, "Socket closed")
TIMED_OUT = rpc_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
NOT_CONNECTED = rpc_error(
    grpc.StatusCode.UNAVAILABLE,
    "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:1: Connection refused",
)
STOPPING = sent_by_node(Unavailable("the node is stopping"))
REFUSED = sent_by_node(ChangeRefused("n4 is not a member"))


@pytest.mark.parametrize(
    ("errors", "code"),
    [
        ([LOST, REFUSED], ExitCode.OUTCOME_UNKNOWN),
        ([TIMED_OUT, STOPPING], ExitCode.OUTCOME_UNKNOWN),
        ([TIMED_OUT], ExitCode.OUTCOME_UNKNOWN),
        ([NOT_CONNECTED, REFUSED], ExitCode.REFUSED),
        ([STOPPING, REFUSED], ExitCode.REFUSED),
        ([STOPPING], ExitCode.UNAVAILABLE),
    ],
)
def test_failed_change_is_definite_only_if_all_its_attempts_are(
    errors: list[grpc.RpcError], code: ExitCode, monkeypatch: pytest.MonkeyPatch
) -> None:
    remaining = iter(errors)

    def fail(*_: Any, **__: Any) -> None:
        raise next(remaining)

    channel = SimpleNamespace(unary_unary=lambda *_, **__: fail, unary_stream=lambda *_, **__: fail)
    monkeypatch.setattr(Admin, "channel", lambda *_: channel)
    endpoints = [f"127.0.0.1:{number + 1}" for number in range(len(errors))]
    with Admin(endpoints, 60) as admin, pytest.raises(CliError) as caught:
        admin.change_members(remove={"name": "n4"})
    assert caught.value.code is code

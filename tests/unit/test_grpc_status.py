"""Tests of the conversion between kvnode errors and gRPC statuses."""

from __future__ import annotations

from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2

from kvnode import errors, grpc_status
from kvnode.errors import CompareFailed, InvalidRequest, KvnodeError, NotLeader

CLASSES = [
    cls
    for cls in vars(errors).values()
    if isinstance(cls, type)
    and issubclass(cls, KvnodeError)
    and cls not in (KvnodeError, InvalidRequest, errors.CorruptRow)
]
"""The errors that round-trip unchanged. `CorruptRow` is local to a node and is sent as `Corrupt`."""


class FailedRpc(grpc.RpcError):
    """A failed RPC with the given trailing metadata."""

    def __init__(self, metadata: Any) -> None:
        self._metadata = metadata

    def trailing_metadata(self) -> Any:
        return self._metadata


def failed(error: KvnodeError) -> FailedRpc:
    """Return a failed RPC that carries `error`."""
    return FailedRpc(((grpc_status.DETAILS_KEY, grpc_status.to_status(error).SerializeToString()),))


def details(error: KvnodeError) -> dict[str, Any]:
    """Return the details of the error's status, keyed by message type."""
    found: dict[str, Any] = {}
    for packed in grpc_status.to_status(error).details:
        for kind in (error_details_pb2.ErrorInfo, error_details_pb2.RetryInfo, error_details_pb2.BadRequest):
            unpacked = kind()
            if packed.Unpack(unpacked):
                found[kind.__name__] = unpacked
    return found


@pytest.mark.parametrize("cls", CLASSES)
def test_error_round_trips_through_a_status(cls: type[KvnodeError]) -> None:
    """A forwarding node passes on the class, message and metadata of the original error."""
    error = cls("what happened", shard=3, revision=7)
    back = grpc_status.from_rpc_error(failed(error))
    assert back is not None
    assert (type(back), back.message, back.metadata) == (
        cls,
        "what happened",
        {"shard": "3", "revision": "7"},
    )
    assert grpc.StatusCode(grpc_status.CODES[error.code]).value[0] == error.code


@pytest.mark.parametrize("cls", CLASSES)
def test_status_carries_reason_and_retry_delay(cls: type[KvnodeError]) -> None:
    found = details(cls("x"))
    assert (found["ErrorInfo"].reason, found["ErrorInfo"].domain) == (cls.reason, errors.DOMAIN)
    assert ("RetryInfo" in found) == (cls.retry_after_ms is not None)
    if cls.retry_after_ms is not None:
        assert found["RetryInfo"].retry_delay.ToMilliseconds() == cls.retry_after_ms


def test_error_reasons_are_unique() -> None:
    assert len(dict.fromkeys(cls.reason for cls in CLASSES)) == len(CLASSES)


def test_invalid_request_keeps_its_field_in_status_and_round_trip() -> None:
    error = InvalidRequest("limit", "too large")
    violation = details(error)["BadRequest"].field_violations[0]
    assert (violation.field, violation.description) == ("limit", "too large")
    back = grpc_status.from_rpc_error(failed(error))
    assert isinstance(back, InvalidRequest)
    assert (back.field, back.description, back.message) == ("limit", "too large", "limit: too large")


def test_status_without_kvnode_details_is_not_converted() -> None:
    assert grpc_status.from_rpc_error(FailedRpc(None)) is None
    assert grpc_status.from_rpc_error(FailedRpc((("other", b""),))) is None
    foreign = grpc_status.status_pb2.Status(code=5)
    foreign.details.add().Pack(error_details_pb2.ErrorInfo(reason="NO_LEADER", domain="elsewhere"))
    assert (
        grpc_status.from_rpc_error(FailedRpc(((grpc_status.DETAILS_KEY, foreign.SerializeToString()),)))
        is None
    )


def test_unknown_reason_becomes_an_indefinite_error() -> None:
    """A later release may add reasons whose effect this release cannot know."""
    later = grpc_status.status_pb2.Status(code=14, message="new")
    later.details.add().Pack(error_details_pb2.ErrorInfo(reason="BRAND_NEW", domain=errors.DOMAIN))
    back = grpc_status.from_rpc_error(FailedRpc(((grpc_status.DETAILS_KEY, later.SerializeToString()),)))
    assert type(back) is KvnodeError
    assert not back.definite


def test_batch_operation_error_has_the_same_fields_as_a_status() -> None:
    error = grpc_status.to_operation_error(CompareFailed("no", revision=4))
    assert (error.code, error.reason, error.message, dict(error.metadata)) == (
        9,
        "COMPARE_FAILED",
        "no",
        {"revision": "4"},
    )
    assert not error.HasField("retry_after_ms")
    assert grpc_status.to_operation_error(NotLeader("x")).retry_after_ms == 0


async def test_abort_sends_code_message_and_details() -> None:
    seen: list[Any] = []

    class Context:
        async def abort(self, *args: Any) -> None:
            seen.extend(args)

    context: Any = Context()
    await grpc_status.abort(context, NotLeader("elsewhere", leader="h:1"))
    assert seen[:2] == [grpc.StatusCode.FAILED_PRECONDITION, "elsewhere"]
    back = grpc_status.from_rpc_error(FailedRpc(seen[2]))
    assert isinstance(back, NotLeader)
    assert back.metadata == {"leader": "h:1"}

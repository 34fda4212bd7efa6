"""Converts between `KvnodeError` and gRPC statuses with machine-readable google.rpc details."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from typing import Any

import grpc
from google.rpc import error_details_pb2, status_pb2

from kvapi.v1 import kv_pb2
from kvnode import errors
from kvnode.errors import DOMAIN, InvalidRequest, KvnodeError

DETAILS_KEY = "grpc-status-details-bin"
CODES = {code.value[0]: code for code in grpc.StatusCode}
_CLASSES: dict[str, type[KvnodeError]] = {
    cls.reason: cls
    for cls in vars(errors).values()
    if isinstance(cls, type) and issubclass(cls, KvnodeError) and "reason" in vars(cls)
}


def to_status(error: KvnodeError) -> status_pb2.Status:
    """Return the google.rpc.Status for an error, with ErrorInfo, RetryInfo and BadRequest details."""
    status = status_pb2.Status(code=error.code, message=error.message)
    info = error_details_pb2.ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=error.metadata)
    status.details.add().Pack(info)
    if error.retry_after_ms is not None:
        retry = error_details_pb2.RetryInfo()
        retry.retry_delay.FromMilliseconds(error.retry_after_ms)
        status.details.add().Pack(retry)
    if isinstance(error, InvalidRequest):
        bad_request = error_details_pb2.BadRequest()
        bad_request.field_violations.add(field=error.field, description=error.description)
        status.details.add().Pack(bad_request)
    return status


async def abort(
    context: grpc.aio.ServicerContext[Any, Any], error: KvnodeError, trailing: Sequence[tuple[str, str]] = ()
) -> None:
    """Abort the call with `error` and the additional `trailing` metadata. This never returns."""
    details = to_status(error).SerializeToString()
    await context.abort(CODES[error.code], error.message, ((DETAILS_KEY, details), *trailing))


async def await_or_abort[Response](
    context: grpc.aio.ServicerContext[Any, Any], outcome: Awaitable[Response]
) -> Response:
    """Return the result of `outcome`, or abort the call if it raises a `KvnodeError`."""
    try:
        return await outcome
    except KvnodeError as error:
        await abort(context, error)
        raise


def finish(call: Any, error: KvnodeError, trailing: Sequence[tuple[str, str]] = ()) -> None:
    """Finish a kvwire call with `error`. Inline handlers, which have no task, use this instead of `abort`."""
    call.finish(error.code, error.message, ((DETAILS_KEY, to_status(error).SerializeToString()), *trailing))


def to_operation_error(error: KvnodeError) -> kv_pb2.OperationError:
    """Convert an error to the result of one operation in a batch."""
    result = kv_pb2.OperationError(
        code=error.code, message=error.message, reason=error.reason, metadata=error.metadata
    )
    if error.retry_after_ms is not None:
        result.retry_after_ms = error.retry_after_ms
    return result


def from_operation_error(sent: kv_pb2.OperationError) -> KvnodeError:
    """Reconstruct the error that a peer has converted with `to_operation_error`."""
    error = rebuild_error(sent.reason, sent.message, sent.metadata)
    if sent.HasField("retry_after_ms"):
        error.retry_after_ms = sent.retry_after_ms
    return error


def from_rpc_error(error: grpc.RpcError) -> KvnodeError | None:
    """Return the error that a peer sent, or None if the failure came from the transport."""
    metadata: Any = error.trailing_metadata() or ()
    raw = next((value for key, value in metadata if key == DETAILS_KEY), None)
    if raw is None:
        return None
    status = status_pb2.Status.FromString(raw)
    for detail in status.details:
        info = error_details_pb2.ErrorInfo()
        if detail.Unpack(info) and info.domain == DOMAIN:
            return rebuild_error(info.reason, status.message, info.metadata)
    return None


def rebuild_error(reason: str, message: str, metadata: Mapping[str, str]) -> KvnodeError:
    """Reconstruct an error from the reason, message and metadata that a peer sent."""
    cls = _CLASSES.get(reason, KvnodeError)
    if cls is InvalidRequest:
        field = metadata.get("field", "request")
        return InvalidRequest(field, message.removeprefix(f"{field}: "))
    return cls(message, **dict(metadata))

"""Translates gRPC statuses and batch errors into `KvError`, and decides whether a failure is definite.

Invariants:
- A failed write is an `OutcomeUnknown` unless there is proof that it had no effect. Proof is a reason that
  the server defines as definite, a code that servers send only before they process a request, or gRPC's
  report that it could not connect.
- That report is trusted only if the local gRPC library made it. Its pick_first policy, and likewise kvwire,
  reports "failed to connect to all addresses" for a call that never reached a connection. A forwarding node
  could repeat that text about its own peer after it has sent something. So the status must have no trailing
  metadata, the policy's full wording, and the port of the node that was called.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, NamedTuple

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

from kvapi.v1 import kv_pb2
from kvcommon import errors
from kvcommon.auth_channel import credentials_of
from kvcommon.credentials import NO_CREDENTIALS, Credentials
from kvcommon.errors import TLS_ADVICE, KvError, OutcomeUnknown
from kvcommon.tls_errors import explain_tls_failure

DOMAIN = "kvnode"
DETAILS_KEY = "grpc-status-details-bin"

CONNECT_FAILED = "CONNECT_FAILED"
"""The reason for an RPC that was not sent, because no connection could be made."""
CONNECTION_LOST = "CONNECTION_LOST"
"""The reason for an RPC whose connection broke while it was in flight."""
REQUEST_TOO_LARGE = "REQUEST_TOO_LARGE"
"""The reason for an RPC that a proxy has rejected with the HTTP status 413, before a node had all of it."""
WOULD_BLOCK = "WOULD_BLOCK"
"""The reason for an operation of a nonblocking RPC that would have had to wait. The SDK sends it again."""
PING_TIMEOUT = re.compile(r"ping timeout|keepalive watchdog timeout")
"""gRPC's messages for a connection that the keepalive has closed."""
REFUSAL_S_MAX = 0.9
"""An attempt to reach a node that fails later than this has timed out, whichever layer reports it.

Unlike a refusal, a timeout does not show that the node is down, because either process may have been paused.
"""

_BY_REASON: dict[str, type[KvError]] = {
    error.default_reason: error
    for error in (
        errors.Unavailable,
        errors.NoLeader,
        errors.NotLeader,
        errors.WrongShard,
        errors.Conflict,
        errors.CompareFailed,
        errors.NotANumber,
        errors.RequestIdExpired,
        errors.SessionInvalid,
        errors.Overloaded,
        errors.NoSpace,
        errors.InvalidArgument,
        errors.DeadlineExceeded,
        errors.Compacted,
        errors.LeaseExpired,
        errors.DataLoss,
        errors.WrongCluster,
        errors.PermissionDenied,
        errors.Unauthenticated,
    )
} | {
    "NOT_A_MEMBER": errors.Unavailable,
    "UNSUPPORTED": errors.Unsupported,
    REQUEST_TOO_LARGE: errors.InvalidArgument,
    WOULD_BLOCK: KvError,
    "CHANGE_REFUSED": KvError,
    "KEYSPACE_ERROR": KvError,
    "STALE_DATA_DIR": errors.WrongCluster,
}
"""The last two reasons concern only membership changes and peers, so they have no classes of their own."""
_DEFINITE_REASONS = frozenset(_BY_REASON)
"""Servers decide every reason except INTERNAL and OUTCOME_UNKNOWN before proposing or when applying."""

_BY_CODE: dict[grpc.StatusCode, type[KvError]] = {
    grpc.StatusCode.UNAVAILABLE: errors.Unavailable,
    grpc.StatusCode.DEADLINE_EXCEEDED: errors.DeadlineExceeded,
    grpc.StatusCode.UNIMPLEMENTED: errors.Unsupported,
    grpc.StatusCode.UNAUTHENTICATED: errors.Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: errors.PermissionDenied,
    grpc.StatusCode.INVALID_ARGUMENT: errors.InvalidArgument,
    grpc.StatusCode.DATA_LOSS: errors.DataLoss,
    grpc.StatusCode.CANCELLED: errors.ClientClosed,
    grpc.StatusCode.RESOURCE_EXHAUSTED: errors.Overloaded,
}
_DEFINITE_CODES = (
    grpc.StatusCode.UNIMPLEMENTED,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.INVALID_ARGUMENT,
)
_CODES: dict[int, grpc.StatusCode] = {code.value[0]: code for code in grpc.StatusCode}

_DESCRIPTIONS: dict[grpc.StatusCode, str] = {
    grpc.StatusCode.UNAVAILABLE: "the connection broke",
    grpc.StatusCode.DEADLINE_EXCEEDED: "no response before the deadline",
    grpc.StatusCode.UNIMPLEMENTED: "the server does not know this operation",
    grpc.StatusCode.CANCELLED: "the call was cancelled",
}

_NEVER_CONNECTED = re.compile(
    r"failed to connect to all addresses; last error: \w+: (?:(?:ipv[46]|unix|vsock):)?\S*?:(\d+): .",
    re.DOTALL,
)


_HUNG_UP = re.compile(r"Failed parsing HTTP/2|Socket closed|[Cc]onnection reset")
"""gRPC's messages for a port that accepts connections but does not speak plaintext HTTP/2."""
_HTTP_413 = re.compile(r"Received http2 header with status: 413\b")
_TOO_LARGE = (
    "a proxy has rejected the request as too large (HTTP status 413), and nothing was written; raise its "
    "limit, which is client_max_body_size in nginx"
)
_MAY_EXPECT_TLS = (
    "check the address; if the node requires TLS, give credentials as ?credentials=DIR or in "
    "KVCLIENT_CREDENTIALS"
)


class Failure(NamedTuple):
    """The decoded status of a failed RPC or batch item, independent of whether it was a write."""

    code: grpc.StatusCode
    message: str
    reason: str
    """The machine-readable reason. It is empty if the server gave none or did not respond."""
    metadata: dict[str, str]
    retry_after: float | None
    """The seconds that the server asks the client to wait before a retry."""


def failure_of_call(
    code: grpc.StatusCode,
    message: str,
    trailing: Iterable[tuple[str, str | bytes]],
    node: str,
    credentials: Credentials = NO_CREDENTIALS,
) -> Failure:
    """Decode the status of an RPC to `node`, which is "host:port". Ignore details that cannot be decoded.

    `credentials` are those of the channel. They help to explain a TLS failure.
    """
    trailing = list(trailing)
    for name, value in trailing:
        if name == DETAILS_KEY and isinstance(value, bytes):
            return _failure_of_details(code, message, value)
    if _HTTP_413.search(message):
        return Failure(grpc.StatusCode.INVALID_ARGUMENT, _TOO_LARGE, REQUEST_TOO_LARGE, {}, None)
    reason = ""
    advice: dict[str, str] = {}
    if code is grpc.StatusCode.UNAVAILABLE:
        reason = CONNECT_FAILED if not trailing and never_connected(message, node) else CONNECTION_LOST
    if reason == CONNECT_FAILED:
        if problem := explain_tls_failure(message, credentials):
            advice = {TLS_ADVICE: problem.advice, "grpc_message": message}
            return Failure(code, problem.cause, reason, advice, None)
        if not credentials.ca_certs and _HUNG_UP.search(message):
            advice = {TLS_ADVICE: _MAY_EXPECT_TLS}
    return Failure(code, _describe(code, reason, message), reason, advice, None)


def failure_of_rpc_error(caught: Any, node: str, channel: Any) -> Failure:
    """Decode a `grpc.RpcError` from an RPC to `node` on `channel`."""
    trailing = caught.trailing_metadata() or ()
    return failure_of_call(caught.code(), caught.details() or "", trailing, node, credentials_of(channel))


def never_connected(message: str, node: str) -> bool:
    """Return True if gRPC reports that it could not connect to `node`, so that nothing was sent."""
    found = _NEVER_CONNECTED.match(message)
    if found is not None:
        return found.group(1) == node.rpartition(":")[2]
    # Older and newer versions of grpcio report a failed name resolution in these two ways.
    return message.startswith((f"DNS resolution failed for {node}", f"errors resolving {node}:"))


def expired_unsent(caught: Any) -> bool:
    """Return True if kvwire reports that an RPC's deadline passed before it had a stream. grpcio cannot tell.

    kvwire puts this prefix only before a status that it has made itself, so no peer can imitate it.
    """
    describe = getattr(caught, "debug_error_string", None)
    return describe is not None and (describe() or "").startswith("not sent: DEADLINE_EXCEEDED")


def failure_of_operation(error: kv_pb2.OperationError) -> Failure:
    """Decode the error of one operation of a batch."""
    retry_after = error.retry_after_ms / 1e3 if error.HasField("retry_after_ms") else None
    code = _CODES.get(error.code, grpc.StatusCode.UNKNOWN)
    return Failure(code, error.message, error.reason, dict(error.metadata), retry_after)


def error_from(failure: Failure, *, is_write: bool, key: bytes | None, node: str | None) -> KvError:
    """Return the exception for a failure. A failed read is always definite, because it changes nothing."""
    kind = _BY_REASON.get(failure.reason)
    definite = failure.reason in _DEFINITE_REASONS or failure.reason == CONNECT_FAILED
    if kind is None:
        kind = _BY_CODE.get(failure.code, errors.InternalError)
        definite = definite or (not failure.reason and failure.code in _DEFINITE_CODES)
    if failure.reason == OutcomeUnknown.default_reason:
        kind = OutcomeUnknown if is_write else errors.Unavailable
    error = kind(
        failure.message or failure.code.name,
        code=failure.code,
        reason=failure.reason or failure.code.name,
        definite=definite or not is_write,
        metadata=failure.metadata,
        retry_after=failure.retry_after,
        key=key,
        node=node,
    )
    if is_write and not definite and not isinstance(error, OutcomeUnknown):
        return unknown(error)
    return error


def unknown(cause: KvError, message: str = "the write was sent but got no response") -> OutcomeUnknown:
    """Return the error for a write that failed with `cause` but may have taken effect."""
    message = f"{message}: {cause.message}"
    error = OutcomeUnknown(
        message, cause=cause, code=cause.code, metadata=cause.metadata, key=cause.key, node=cause.node
    )
    error.attempts = cause.attempts
    error.__cause__ = cause
    return error


def outcome_of(error: BaseException | None) -> str:
    """Return "OK", the reason of a `KvError`, or the class name of another exception."""
    if error is None:
        return "OK"
    return error.reason if isinstance(error, KvError) else type(error).__name__


def _failure_of_details(code: grpc.StatusCode, message: str, raw: bytes) -> Failure:
    try:
        status = status_pb2.Status.FromString(raw)
    except DecodeError:
        return Failure(code, _describe(code, "", message), "", {}, None)
    reason = ""
    retry_after = None
    metadata: dict[str, str] = {}
    for detail in status.details:
        if detail.Is(error_details_pb2.ErrorInfo.DESCRIPTOR):
            info = error_details_pb2.ErrorInfo.FromString(detail.value)
            if info.domain == DOMAIN:
                reason = info.reason
                metadata.update(info.metadata)
        elif detail.Is(error_details_pb2.RetryInfo.DESCRIPTOR):
            delay = error_details_pb2.RetryInfo.FromString(detail.value).retry_delay
            retry_after = delay.seconds + delay.nanos / 1e9
        elif detail.Is(error_details_pb2.BadRequest.DESCRIPTOR):
            for violation in error_details_pb2.BadRequest.FromString(detail.value).field_violations:
                metadata.setdefault("field", violation.field)
    return Failure(code, message, reason, metadata, retry_after)


def _describe(code: grpc.StatusCode, reason: str, message: str) -> str:
    """Describe a failure that gRPC itself reported, and append gRPC's message."""
    description = _DESCRIPTIONS.get(code, "the call failed")
    if reason == CONNECT_FAILED:
        description = "no connection could be made"
        if _HUNG_UP.search(message):
            description = "the other side closed the connection, or does not speak gRPC"
    elif "deadline exceeded" in message.lower():
        description = _DESCRIPTIONS[grpc.StatusCode.DEADLINE_EXCEEDED]
    adds_detail = message and message.lower() != "deadline exceeded"
    return f"{description} (gRPC: {message.rstrip('.')})" if adds_detail else description

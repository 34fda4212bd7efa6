"""The exception classes of the SDK, which `kvclient.errors` exports.

Nodes use them as clients of their peers.

Invariant: `definite` is True only if the operation did not take effect and never will. A write that may have
taken effect is an `OutcomeUnknown`, whatever went wrong.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

import grpc

from kvcommon.key_text import quote_key

TLS_ADVICE = "tls_advice"
"""The key in an error's metadata whose value says how to fix a TLS failure."""


class KvError(Exception):
    """The base class of all SDK errors. Programs should test the class or `reason`, and not the message.

    The arguments are also attributes. In addition, `attempts` is the number of attempts that were made.

    Args:
        message: The description of the failure, without the key, the node and the advice that `str()` adds.
        code: The gRPC status code.
        reason: The machine-readable reason, such as "NO_LEADER".
        definite: True if the operation did not take effect and never will.
        metadata: The details that the server attached as `google.rpc.ErrorInfo.metadata`.
        retry_after: The seconds that the server asks the client to wait before a retry, if any.
        key: The key of the operation, if known.
        node: The "host:port" of the node, if known.
    """

    default_code: ClassVar[grpc.StatusCode] = grpc.StatusCode.INTERNAL
    default_reason: ClassVar[str] = "INTERNAL"
    default_definite: ClassVar[bool] = False
    advice: str = ""

    def __init__(
        self,
        message: str,
        *,
        code: grpc.StatusCode | None = None,
        reason: str | None = None,
        definite: bool | None = None,
        metadata: Mapping[str, str] | None = None,
        retry_after: float | None = None,
        key: bytes | None = None,
        node: str | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.code = self.default_code if code is None else code
        self.reason = self.default_reason if reason is None else reason
        self.definite = self.default_definite if definite is None else definite
        self.metadata: dict[str, str] = dict(metadata or {})
        self.retry_after = retry_after
        self.key = key
        self.node = node
        self.attempts = 1
        self.position: int | None = None
        """For `put_many`, the index of the first item that may not have been written."""

    def __str__(self) -> str:
        where = ""
        message = self.message.rstrip(".")
        if self.key is not None:
            quoted = quote_key(self.key)
            shown = _format_key(self.key)
            message = message.removeprefix(f"key {quoted}").lstrip(" :,")
            if quoted in message:
                message = message.replace(quoted, shown)
            else:
                where = f"key {shown}"
        if self.node is not None:
            where += f" at node {self.node}" if where else f"node {self.node}"
        tried = f", {self.attempts} attempts" if self.attempts > 1 else ""
        advice = f" {self.advice}" if self.advice else ""
        if tls_advice := self.metadata.get(TLS_ADVICE):
            advice = f" {tls_advice[0].upper()}{tls_advice[1:]}."
        return f"{where}{where and ': '}{message} ({self.reason}{tried}).{advice}"


def _format_key(key: bytes) -> str:
    """Format a key for a message: at most 64 characters, as text if it is printable UTF-8."""
    try:
        text = key.decode()
    except UnicodeDecodeError:
        text = ""
    if text.isprintable() and text:
        return repr(text if len(text) <= 64 else text[:64] + "...")
    return repr(key if len(key) <= 64 else key[:64] + b"...")


class InternalError(KvError):
    """The server failed unexpectedly."""

    advice = "See the node's log for details."


class TransientError(KvError):
    """The cluster cannot serve the request now, but may later. This is the base class of all such errors.

    Repeat a write only if `definite` is True. Otherwise the error is an `OutcomeUnknown`.
    """

    default_code = grpc.StatusCode.UNAVAILABLE
    default_reason = "UNAVAILABLE"


class Unavailable(TransientError, ConnectionError):
    """No node could accept the request, or the connection broke. This is also a `ConnectionError`."""

    advice = "Check that the nodes are running and reachable; the client reconnects by itself."


class NoLeader(Unavailable):
    """The shard has no leader, or lost it before the request was proposed."""

    default_reason = "NO_LEADER"
    default_definite = True
    advice = (
        "An election takes a second or two; if this persists, a majority of the shard's replicas is down."
    )


class NotLeader(TransientError):
    """The node is not the shard's leader and could not forward the request."""

    default_code = grpc.StatusCode.FAILED_PRECONDITION
    default_reason = "NOT_LEADER"
    default_definite = True
    advice = "Try again."

    @property
    def leader(self) -> str | None:
        """The leader's "host:port", if the node knew it."""
        return self.metadata.get("leader") or None


class WrongShard(TransientError):
    """The node does not host the key's shard, because the client's cluster map was outdated."""

    default_code = grpc.StatusCode.FAILED_PRECONDITION
    default_reason = "WRONG_SHARD"
    default_definite = True
    advice = "Try again."


class OutcomeUnknown(TransientError):
    """A write was sent but got no response. It may have taken effect, may still do so, or may never.

    The client has already retried a strong write until its timeout. Read the key to learn its state. Sending
    the write again is a new write, so both may take effect. For a strong put or delete, `if_revision`
    prevents that.

    Args:
        message: The description of the failure.
        cause: The error of the last attempt.
        **details: The keyword arguments of `KvError`.
    """

    default_code = grpc.StatusCode.UNAVAILABLE
    default_reason = "OUTCOME_UNKNOWN"
    advice = "Check whether the write took effect before you repeat it; it may still take effect later."

    def __init__(self, message: str, *, cause: KvError | None = None, **details: object) -> None:
        super().__init__(message, **details)  # type: ignore[arg-type]
        self.cause = cause


class Conflict(KvError):
    """A transaction lost against a concurrent one. Nothing was changed."""

    default_code = grpc.StatusCode.ABORTED
    default_reason = "CONFLICT"
    default_definite = True
    advice = "Run the whole transaction again."


class CompareFailed(KvError):
    """The key's revision is not the expected one."""

    default_code = grpc.StatusCode.FAILED_PRECONDITION
    default_reason = "COMPARE_FAILED"
    default_definite = True
    advice = "Read the key again, and retry with its current revision."

    @property
    def revision(self) -> int:
        """The key's actual revision, or 0 if the key did not exist."""
        return int(self.metadata.get("revision") or 0)


class NotANumber(KvError):
    """An increment or a numeric comparison found a value that is not an integer. Nothing was changed."""

    default_code = grpc.StatusCode.FAILED_PRECONDITION
    default_reason = "NOT_A_NUMBER"
    default_definite = True
    advice = "Write an integer in decimal digits to the key first."


class RequestIdExpired(TransientError):
    """The write's request id is outside the servers' deduplication window. The write was not executed.

    The client retries with a new id by itself, and raises this error only after several failures.
    """

    default_code = grpc.StatusCode.FAILED_PRECONDITION
    default_reason = "SESSION_EXPIRED"
    default_definite = True
    advice = "Try again; if this persists, compare the clocks of the nodes."

    @property
    def clock(self) -> int:
        """The hybrid logical clock timestamp that a new id should carry, or 0 if the server sent none."""
        text = self.metadata.get("clock", "")
        clock = int(text) if text.isascii() and text.isdigit() and len(text) <= 20 else 0
        return clock if clock < 1 << 64 else 0


class SessionInvalid(KvError):
    """The session or resume token cannot be used any more. Nothing was done.

    It is malformed, is from another cluster or from before a restore, or names a write whose disk was lost.
    """

    default_code = grpc.StatusCode.FAILED_PRECONDITION
    default_reason = "SESSION_LOST"
    default_definite = True
    advice = "Start a new session with `client.session()`."


class Overloaded(TransientError):
    """A queue of the node or of this client is full. Nothing was stored."""

    default_code = grpc.StatusCode.RESOURCE_EXHAUSTED
    default_reason = "OVERLOADED"
    default_definite = True
    advice = "Slow down, then try again."


class NoSpace(TransientError):
    """The store is full and rejects writes that add data.

    Reads still work, and so do deletes unless the disk is exhausted.
    """

    default_code = grpc.StatusCode.RESOURCE_EXHAUSTED
    default_reason = "NO_SPACE"
    default_definite = True
    advice = "Free space on the nodes, or give them more disk space or quota; writes resume by themselves."


class InvalidArgument(KvError, ValueError):
    """An argument is missing, out of range, or contradicts another. This is also a `ValueError`."""

    default_code = grpc.StatusCode.INVALID_ARGUMENT
    default_reason = "INVALID_ARGUMENT"
    default_definite = True

    @property
    def field(self) -> str:
        """The name or path of the invalid argument, or "" if it is unknown."""
        return self.metadata.get("field", "")


class InvalidJson(KvError, ValueError):
    """A stored value is not valid JSON, or does not fit the given model. This is also a `ValueError`."""

    default_code = grpc.StatusCode.FAILED_PRECONDITION
    default_reason = "NOT_JSON"
    default_definite = True

    @property
    def field(self) -> str:
        """The path of the first field that does not fit the model, such as "items.0.price", or ""."""
        return self.metadata.get("field", "")


class DeadlineExceeded(TransientError, TimeoutError):
    """The timeout expired, and nothing was changed. This is also a `TimeoutError`.

    A write that timed out but may have taken effect raises `OutcomeUnknown` instead.
    """

    default_code = grpc.StatusCode.DEADLINE_EXCEEDED
    default_reason = "DEADLINE_EXCEEDED"
    default_definite = True
    advice = "Run kvctl health. If it finds no fault, increase the timeout or reduce the load."


class QueueTimeout(DeadlineExceeded):
    """The timeout expired before the client had sent the operation."""


class LeaseExpired(KvError):
    """The lease has expired or was revoked, or was not renewed in time. Nothing was written."""

    default_code = grpc.StatusCode.FAILED_PRECONDITION
    default_reason = "LEASE_ENDED"
    default_definite = True
    advice = "Create a new lease, and put its keys again."


class LockLost(LeaseExpired):
    """The lock or the position in its queue is lost. Another process may hold the lock by now."""

    default_reason = "LOCK_LOST"
    advice = "The work under the lock may be incomplete; see docs/locks.md."


class LockTimeout(KvError, TimeoutError):
    """The `wait_timeout` of a lock, a semaphore, an election or a barrier has expired.

    This is also a `TimeoutError`. It is a `TransientError` only if the cluster did not respond.
    """

    default_code = grpc.StatusCode.DEADLINE_EXCEEDED
    default_reason = "LOCK_TIMEOUT"
    default_definite = True


class Compacted(KvError):
    """The requested changes are older than any replica still keeps."""

    default_code = grpc.StatusCode.OUT_OF_RANGE
    default_reason = "COMPACTED"
    default_definite = True
    advice = "Read the current state and continue from there."


class DataLoss(KvError):
    """Stored data is corrupt. The node repairs the shard from other replicas, if there are any."""

    default_code = grpc.StatusCode.DATA_LOSS
    default_reason = "CORRUPT"
    default_definite = True
    advice = "See the node's log, and docs/backup.md."


class PermissionDenied(KvError):
    """The caller is not allowed to perform the operation."""

    default_code = grpc.StatusCode.PERMISSION_DENIED
    default_reason = "PERMISSION_DENIED"
    default_definite = True


class Unauthenticated(PermissionDenied):
    """The caller's certificate or token is missing, expired or revoked."""

    default_code = grpc.StatusCode.UNAUTHENTICATED
    default_reason = "UNAUTHENTICATED"


class WrongCluster(PermissionDenied):
    """The caller belongs to another cluster or uses another protocol version."""

    default_reason = "WRONG_CLUSTER"


class Unsupported(KvError):
    """The server does not support this operation."""

    default_code = grpc.StatusCode.UNIMPLEMENTED
    default_reason = "UNIMPLEMENTED"
    default_definite = True
    advice = "Check that the address belongs to a kvnode whose version supports the operation."


class ClientClosed(KvError):
    """The client was closed before or during the operation. Check `definite` for a write."""

    default_code = grpc.StatusCode.CANCELLED
    default_reason = "CLIENT_CLOSED"

"""Tests how gRPC statuses map to SDK errors, and which errors are definite for a write."""

from __future__ import annotations

import grpc
import pytest

import kvnode.errors
from kvapi.v1 import kv_pb2
from kvclient import errors
from kvcommon.status import Failure, error_from, failure_of_call, failure_of_operation, never_connected
from tests.support.fake_cluster import Refusal

C = grpc.StatusCode
NODE = "127.0.0.1:7401"
REFUSED = (
    f"failed to connect to all addresses; last error: UNKNOWN: ipv4:{NODE}: "
    "Failed to connect to remote host: refused"
)
NOT_GRPC = (
    f"failed to connect to all addresses; last error: UNAVAILABLE: ipv4:{NODE}: "
    "Failed parsing HTTP/2 (got 79)"
)

# Columns: code, reason, error class for a read, error class for a write, whether the write error is definite.
TABLE = [
    (C.FAILED_PRECONDITION, "NOT_LEADER", errors.NotLeader, errors.NotLeader, True),
    (C.FAILED_PRECONDITION, "WRONG_SHARD", errors.WrongShard, errors.WrongShard, True),
    (C.FAILED_PRECONDITION, "SESSION_EXPIRED", errors.RequestIdExpired, errors.RequestIdExpired, True),
    (C.FAILED_PRECONDITION, "SESSION_LOST", errors.SessionInvalid, errors.SessionInvalid, True),
    (C.FAILED_PRECONDITION, "CHANGE_REFUSED", errors.KvError, errors.KvError, True),
    (C.FAILED_PRECONDITION, "COMPARE_FAILED", errors.CompareFailed, errors.CompareFailed, True),
    (C.UNAVAILABLE, "NO_LEADER", errors.NoLeader, errors.NoLeader, True),
    (C.UNAVAILABLE, "UNAVAILABLE", errors.Unavailable, errors.Unavailable, True),
    (C.UNAVAILABLE, "OUTCOME_UNKNOWN", errors.Unavailable, errors.OutcomeUnknown, False),
    (C.ABORTED, "CONFLICT", errors.Conflict, errors.Conflict, True),
    (C.RESOURCE_EXHAUSTED, "OVERLOADED", errors.Overloaded, errors.Overloaded, True),
    (C.RESOURCE_EXHAUSTED, "NO_SPACE", errors.NoSpace, errors.NoSpace, True),
    (C.INVALID_ARGUMENT, "INVALID_ARGUMENT", errors.InvalidArgument, errors.InvalidArgument, True),
    (C.DEADLINE_EXCEEDED, "DEADLINE_EXCEEDED", errors.DeadlineExceeded, errors.DeadlineExceeded, True),
    (C.OUT_OF_RANGE, "COMPACTED", errors.Compacted, errors.Compacted, True),
    (C.DATA_LOSS, "CORRUPT", errors.DataLoss, errors.DataLoss, True),
    (C.PERMISSION_DENIED, "WRONG_CLUSTER", errors.WrongCluster, errors.WrongCluster, True),
    (C.PERMISSION_DENIED, "STALE_DATA_DIR", errors.WrongCluster, errors.WrongCluster, True),
    (C.INTERNAL, "INTERNAL", errors.InternalError, errors.OutcomeUnknown, False),
    (C.ABORTED, "A_REASON_OF_THE_FUTURE", errors.InternalError, errors.OutcomeUnknown, False),
    # Statuses without ErrorInfo, which come from gRPC itself or from a proxy.
    (C.UNAVAILABLE, "", errors.Unavailable, errors.OutcomeUnknown, False),
    (C.DEADLINE_EXCEEDED, "", errors.DeadlineExceeded, errors.OutcomeUnknown, False),
    (C.CANCELLED, "", errors.ClientClosed, errors.OutcomeUnknown, False),
    (C.UNKNOWN, "", errors.InternalError, errors.OutcomeUnknown, False),
    (C.INTERNAL, "", errors.InternalError, errors.OutcomeUnknown, False),
    (C.RESOURCE_EXHAUSTED, "", errors.Overloaded, errors.OutcomeUnknown, False),
    (C.UNIMPLEMENTED, "", errors.Unsupported, errors.Unsupported, True),
    (C.UNAUTHENTICATED, "", errors.Unauthenticated, errors.Unauthenticated, True),
    (C.PERMISSION_DENIED, "", errors.PermissionDenied, errors.PermissionDenied, True),
]


@pytest.mark.parametrize(("code", "reason", "read", "write", "definite"), TABLE)
def test_status_maps_to_error_class_and_definiteness(
    code: grpc.StatusCode,
    reason: str,
    read: type[errors.KvError],
    write: type[errors.KvError],
    definite: bool,
) -> None:
    """A read error is always definite.

    A write error is definite only if the status proves that the write was not applied. The same mapping
    applies to single RPCs and to operations in a batch.
    """
    trailing = Refusal(code, reason, message="why").trailing() if reason else ()
    call_failure = failure_of_call(code, "why", trailing, NODE)
    operation_failure = failure_of_operation(
        kv_pb2.OperationError(code=code.value[0], message="why", reason=reason)
    )
    for failure in (call_failure, operation_failure):
        as_read = error_from(failure, is_write=False, key=b"k", node=NODE)
        as_write = error_from(failure, is_write=True, key=b"k", node=NODE)
        assert (type(as_read), as_read.definite) == (read, True)
        assert (type(as_write), as_write.definite) == (write, definite)
        assert as_read.code is code
        assert as_write.key == b"k"
        if isinstance(as_write, errors.OutcomeUnknown) and reason != "OUTCOME_UNKNOWN":
            assert isinstance(as_write.cause, read)


SERVER_ERRORS = [
    cls
    for cls in vars(kvnode.errors).values()
    if isinstance(cls, type)
    and issubclass(cls, kvnode.errors.KvnodeError)
    and cls is not kvnode.errors.KvnodeError
]


@pytest.mark.parametrize("server_error", SERVER_ERRORS, ids=lambda cls: cls.__name__)
def test_sdk_and_server_agree_on_which_errors_are_definite(
    server_error: type[kvnode.errors.KvnodeError],
) -> None:
    code = next(code for code in grpc.StatusCode if code.value[0] == server_error.code)
    error = error_from(
        Failure(code, "why", server_error.reason, {}, None), is_write=True, key=None, node=None
    )
    assert (error.reason, error.definite) == (server_error.reason, server_error.definite)
    assert not isinstance(error, errors.InternalError)


@pytest.mark.parametrize(
    ("message", "proof"),
    [
        (REFUSED, True),
        (
            "failed to connect to all addresses; last error: UNAVAILABLE: ipv6:%5B::1%5D:7401: "
            "connection timed out",
            True,
        ),
        (
            f"failed to connect to all addresses; last error: UNAVAILABLE: {NODE}: "
            "Failed to connect to remote host",
            True,
        ),
        (
            "failed to connect to all addresses; last error: UNAVAILABLE: ::1:7401: "
            "the connection attempt timed out",
            True,
        ),
        (
            "failed to connect to all addresses; last error: UNAVAILABLE: 127.0.0.1:7402: "
            "Failed to connect to remote host",
            False,
        ),
        (f"errors resolving {NODE}: [field:hostname lookup error:Domain name not found]", True),
        ("errors resolving other:1: [field:hostname lookup error]", False),
        (f"DNS resolution failed for {NODE}: C-ares status is not ARES_SUCCESS", True),
        ("failed to connect to all addresses", False),
        (REFUSED.replace("7401", "7402"), False),
        (f"forwarding: {REFUSED}", False),
        ("Socket closed", False),
        ("Stream removed (Socket closed)", False),
        ("recvmsg:Connection reset by peer", False),
        ("Cancelling all calls", False),
        ("", False),
    ],
)
def test_only_a_connect_failure_for_the_target_node_proves_that_a_write_was_not_sent(
    message: str, proof: bool
) -> None:
    assert never_connected(message, NODE) is proof
    error = error_from(failure_of_call(C.UNAVAILABLE, message, (), NODE), is_write=True, key=None, node=NODE)
    assert error.definite is proof
    assert error.reason == ("CONNECT_FAILED" if proof else "OUTCOME_UNKNOWN")


def test_connect_failure_message_with_trailing_metadata_is_not_definite() -> None:
    """Trailing metadata shows that a server was reached and only relayed gRPC's message."""
    failure = failure_of_call(C.UNAVAILABLE, REFUSED, (("x", "y"),), NODE)
    assert error_from(failure, is_write=True, key=None, node=NODE).definite is False


def test_failure_of_call_reads_status_details_and_ignores_malformed_ones() -> None:
    refusal = Refusal(C.FAILED_PRECONDITION, "COMPARE_FAILED", {"revision": "7"}, retry_after_ms=250)
    error = error_from(
        failure_of_call(refusal.code, "no", refusal.trailing(), NODE), is_write=True, key=b"k", node=NODE
    )
    assert isinstance(error, errors.CompareFailed)
    assert (error.revision, error.retry_after) == (7, 0.25)
    broken = failure_of_call(C.UNAVAILABLE, REFUSED, (("grpc-status-details-bin", b"\xff\xff"),), NODE)
    assert broken.reason == ""


def test_error_text_includes_key_node_reason_and_advice() -> None:
    """A long key is truncated."""
    error = errors.NoSpace("the disk is full", key=b"k" * 400, node=NODE)
    text = str(error)
    assert text.startswith("key 'kkk")
    assert f"at node {NODE}: the disk is full (NO_SPACE)." in text
    assert "quota" in text
    assert len(text) < 300


@pytest.mark.parametrize(
    ("key", "shown"),
    [
        (b"b", "'b'"),
        ("schl\u00fcssel/\u96ea".encode(), "'schl\u00fcssel/\u96ea'"),
        (b"\x00\xff", r"b'\x00\xff'"),
        (b"a\nb", r"b'a\nb'"),
    ],
)
def test_error_text_mentions_the_key_once(key: bytes, shown: str) -> None:
    """The server's message may also contain the key. A printable key is shown as text."""
    message = f"key {key!r} does not exist, not the expected 77"
    text = str(errors.CompareFailed(message, key=key, node=NODE))
    assert text.startswith(
        f"key {shown} at node {NODE}: does not exist, not the expected 77 (COMPARE_FAILED). "
    )
    assert text.count(shown) == 1
    inside = str(errors.DataLoss(f"the record of {key!r} is damaged.", key=key, node=NODE))
    assert inside.startswith(f"node {NODE}: the record of {shown} is damaged (CORRUPT). ")
    assert str(errors.KvError("broken", key=key)) == f"key {shown}: broken (INTERNAL)."


@pytest.mark.parametrize(
    ("code", "message", "words"),
    [
        (C.UNAVAILABLE, REFUSED, f"no connection could be made (gRPC: {REFUSED})"),
        (
            C.UNAVAILABLE,
            NOT_GRPC,
            f"the other side closed the connection, or does not speak gRPC (gRPC: {NOT_GRPC})",
        ),
        (C.UNAVAILABLE, "Socket closed", "the connection broke (gRPC: Socket closed)"),
        (
            C.UNKNOWN,
            "Stream removed (Deadline Exceeded)",
            "no response before the deadline (gRPC: Stream removed (Deadline Exceeded))",
        ),
        (C.DEADLINE_EXCEEDED, "Deadline Exceeded", "no response before the deadline"),
        (C.DEADLINE_EXCEEDED, "", "no response before the deadline"),
        (
            C.UNIMPLEMENTED,
            "Method not found!",
            "the server does not know this operation (gRPC: Method not found!)",
        ),
        (C.UNKNOWN, "", "the call failed"),
    ],
)
def test_grpc_message_follows_the_sdk_explanation(code: grpc.StatusCode, message: str, words: str) -> None:
    """This applies to reads and to unknown outcomes. A message from a node is left unchanged."""
    failure = failure_of_call(code, message, (), NODE)
    read = error_from(failure, is_write=False, key=None, node=NODE)
    assert str(read).startswith(f"node {NODE}: {words} (")
    write = error_from(failure, is_write=True, key=None, node=NODE)
    if isinstance(write, errors.OutcomeUnknown):
        assert write.message == f"the write was sent but got no response: {words}"
    assert failure_of_call(code, message, Refusal(code, "NO_LEADER").trailing(), NODE).message == message


@pytest.mark.parametrize(("hint", "leader"), [(NODE, NODE), ("", None)])
def test_not_leader_error_names_the_leader_if_known(hint: str, leader: str | None) -> None:
    """A node that knows no leader sends an empty hint."""
    refusal = kv_pb2.OperationError(
        code=C.FAILED_PRECONDITION.value[0], reason="NOT_LEADER", metadata={"leader": hint}
    )
    error = error_from(failure_of_operation(refusal), is_write=True, key=b"k", node=NODE)
    assert isinstance(error, errors.NotLeader)
    assert error.leader == leader

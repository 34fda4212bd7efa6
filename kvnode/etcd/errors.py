"""Translates the node's errors into etcd's. Clients recognize an error by its code and its exact text.

The node's own explanation travels in the status details.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from google.rpc import error_details_pb2
from grpc import StatusCode

from kvnode.errors import ErrorKind, KvnodeError
from kvnode.grpc_status import CODES, DETAILS_KEY, to_status


class EtcdStatus(NamedTuple):
    """The status of a failed call on a keyspace's port."""

    code: int
    text: str


def _status(code: StatusCode, text: str) -> EtcdStatus:
    return EtcdStatus(code.value[0], text)


NO_LEADER: Final = _status(StatusCode.UNAVAILABLE, "etcdserver: no leader")
TIMED_OUT: Final = _status(StatusCode.UNAVAILABLE, "etcdserver: request timed out")
PERMISSION_DENIED: Final = _status(StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")

BY_KIND: Final[Mapping[str, EtcdStatus]] = {
    ErrorKind.EMPTY_KEY: _status(StatusCode.INVALID_ARGUMENT, "etcdserver: key is not provided"),
    ErrorKind.KEY_NOT_FOUND: _status(StatusCode.INVALID_ARGUMENT, "etcdserver: key not found"),
    ErrorKind.VALUE_PROVIDED: _status(StatusCode.INVALID_ARGUMENT, "etcdserver: value is provided"),
    ErrorKind.LEASE_PROVIDED: _status(StatusCode.INVALID_ARGUMENT, "etcdserver: lease is provided"),
    ErrorKind.TOO_MANY_OPERATIONS: _status(
        StatusCode.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"
    ),
    ErrorKind.DUPLICATE_KEY: _status(
        StatusCode.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"
    ),
    ErrorKind.INVALID_SORT: _status(StatusCode.INVALID_ARGUMENT, "etcdserver: invalid sort option"),
    ErrorKind.TOO_LARGE: _status(StatusCode.INVALID_ARGUMENT, "etcdserver: request is too large"),
    ErrorKind.COMPACTED: _status(
        StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
    ),
    ErrorKind.FUTURE_REVISION: _status(
        StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"
    ),
    ErrorKind.LEASE_NOT_FOUND: _status(StatusCode.NOT_FOUND, "etcdserver: requested lease not found"),
    ErrorKind.LEASE_EXISTS: _status(StatusCode.FAILED_PRECONDITION, "etcdserver: lease already exists"),
    ErrorKind.TTL_TOO_LARGE: _status(StatusCode.OUT_OF_RANGE, "etcdserver: too large lease TTL"),
    ErrorKind.AUTH_DISABLED: _status(
        StatusCode.FAILED_PRECONDITION, "etcdserver: authentication is not enabled"
    ),
    ErrorKind.AUTH_FAILED: _status(
        StatusCode.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password"
    ),
    ErrorKind.NO_USER: _status(StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty"),
    ErrorKind.NO_TOKEN: PERMISSION_DENIED,
    ErrorKind.BAD_TRANSFEREE: _status(StatusCode.FAILED_PRECONDITION, "etcdserver: bad leader transferee"),
    ErrorKind.NOT_LEADER: _status(StatusCode.FAILED_PRECONDITION, "etcdserver: not leader"),
    ErrorKind.ELECTION_NO_LEADER: _status(StatusCode.UNKNOWN, "election: no leader"),
    ErrorKind.ELECTION_NOT_LEADER: _status(StatusCode.UNKNOWN, "election: not leader"),
    ErrorKind.SESSION_EXPIRED: _status(StatusCode.UNKNOWN, "mutex: session is expired"),
    ErrorKind.MISSING_LEADER_KEY: _status(StatusCode.UNKNOWN, '"leader" field must be provided'),
    ErrorKind.LOCK_LEASE_NOT_FOUND: _status(StatusCode.UNKNOWN, "etcdserver: requested lease not found"),
    # etcd has no equivalent of the following errors, so their text is the node's own message.
    ErrorKind.FOLLOWING: _status(StatusCode.UNAVAILABLE, ""),
    ErrorKind.MALFORMED: _status(StatusCode.INVALID_ARGUMENT, ""),
    ErrorKind.RESUME: _status(StatusCode.UNAVAILABLE, ""),
    ErrorKind.TOO_MUCH_WORK: _status(StatusCode.RESOURCE_EXHAUSTED, ""),
    ErrorKind.UNSUPPORTED: _status(StatusCode.UNIMPLEMENTED, ""),
}
"""The status for the metadata `kind` of an error."""

BY_REASON: Final[Mapping[str, EtcdStatus]] = {
    "NO_LEADER": NO_LEADER,
    "NOT_LEADER": NO_LEADER,
    "WRONG_SHARD": NO_LEADER,
    "UNAVAILABLE": NO_LEADER,
    "OUTCOME_UNKNOWN": TIMED_OUT,
    "DEADLINE_EXCEEDED": TIMED_OUT,
    "SESSION_EXPIRED": TIMED_OUT,
    "OVERLOADED": _status(StatusCode.RESOURCE_EXHAUSTED, "etcdserver: too many requests"),
    "NO_SPACE": _status(StatusCode.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
    "CORRUPT": _status(StatusCode.DATA_LOSS, "etcdserver: corrupt cluster"),
    "UNAUTHENTICATED": _status(StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token"),
    "PERMISSION_DENIED": PERMISSION_DENIED,
}
"""The status for the node's other errors."""


def etcd_status(error: KvnodeError) -> EtcdStatus:
    """Return the status that etcd's clients expect for an error."""
    known = BY_KIND.get(error.metadata.get("kind", "")) or BY_REASON.get(error.reason)
    if known is None:
        return EtcdStatus(error.code, error.message)
    return known if known.text else EtcdStatus(known.code, error.message)


def grpc_ending(error: KvnodeError) -> tuple[StatusCode, str, tuple[tuple[str, bytes], ...]]:
    """Return the code, the text and the trailing metadata with which a gRPC call ends."""
    code, text = etcd_status(error)
    # Go's client takes the code and the text from the details if there are any, so both must be etcd's.
    details = to_status(error)
    details.code = code
    details.message = text
    details.details.add().Pack(error_details_pb2.LocalizedMessage(locale="en", message=error.message))
    return CODES[code], text, ((DETAILS_KEY, details.SerializeToString()),)

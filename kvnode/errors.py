"""The server's error hierarchy. Each class defines its gRPC code, its reason, and whether it is definite.

An error is *definite* if the request did not take effect and never will. A client may always retry after a
definite, retryable error. After an indefinite error it may retry only if the server can deduplicate the
request.
"""

from __future__ import annotations

from enum import StrEnum
from typing import ClassVar

DOMAIN = "kvnode"
"""The `google.rpc.ErrorInfo.domain` of every error."""


class ErrorKind(StrEnum):
    """The metadata `kind` of an error. Peers and clients read the values; `etcd.errors` translates them."""

    ACTIVE = "active"
    AUTH_DISABLED = "auth_disabled"
    AUTH_FAILED = "auth_failed"
    BACKLOG = "backlog"
    BAD_TRANSFEREE = "bad_transferee"
    COMPACTED = "compacted"
    DIVERGED = "diverged"
    DUPLICATE_KEY = "duplicate_key"
    ELECTION_NO_LEADER = "election_no_leader"
    ELECTION_NOT_LEADER = "election_not_leader"
    EMPTY_KEY = "empty_key"
    EXISTS = "exists"
    FLUSH = "flush"
    FOLLOWING = "following"
    FUTURE_REVISION = "future_revision"
    INVALID_SORT = "invalid_sort"
    KEY_NOT_FOUND = "key_not_found"
    LEASE_EXISTS = "lease_exists"
    LEASE_NOT_FOUND = "lease_not_found"
    LEASE_PROVIDED = "lease_provided"
    LOCK_LEASE_NOT_FOUND = "lock_lease_not_found"
    MALFORMED = "malformed"
    MISSING = "missing"
    MISSING_LEADER_KEY = "missing_leader_key"
    NO_TOKEN = "no_token"
    NO_USER = "no_user"
    NOT_EMPTY = "not_empty"
    NOT_LEADER = "not_leader"
    RESPONSES = "responses"
    RESUME = "resume"
    SESSION_EXPIRED = "session_expired"
    SPLIT = "split"
    TOO_LARGE = "too_large"
    TOO_MANY_OPERATIONS = "too_many_operations"
    TOO_MUCH_WORK = "too_much_work"
    TTL_TOO_LARGE = "ttl_too_large"
    UNSUPPORTED = "unsupported"
    VALUE_PROVIDED = "value_provided"


class KvnodeError(Exception):
    """The base class of errors that are sent to clients and peers. `metadata` is sent in ErrorInfo."""

    code: ClassVar[int] = 13
    """The numeric `grpc.StatusCode`. 13 is INTERNAL."""
    reason: ClassVar[str] = "INTERNAL"
    definite: ClassVar[bool] = False
    transient: bool = False
    """True if the same request may succeed shortly, here or at a new leader. See `routing.retries`."""
    retry_after_ms: int | None = None
    """The delay for google.rpc.RetryInfo, or None if a plain retry will not help.

    An instance may override it.
    """

    def __init__(self, message: str, **metadata: object) -> None:
        super().__init__(message)
        self.message = message
        self.metadata = {name: str(value) for name, value in metadata.items()}


class InvalidRequest(KvnodeError):
    """A request field is missing, too long, or conflicts with another field. `field` is its path."""

    code = 3
    reason = "INVALID_ARGUMENT"
    definite = True

    def __init__(self, field: str, message: str) -> None:
        super().__init__(f"{field}: {message}", field=field)
        self.field = field
        self.description = message


class NotLeader(KvnodeError):
    """This node is not the shard's leader and could not forward the request.

    The metadata `leader` is the leader's "host:port", if known.
    """

    code = 9
    reason = "NOT_LEADER"
    definite = True
    transient = True
    retry_after_ms = 0


class NoLeader(KvnodeError):
    """The shard has no leader, or lost its leader before the request was proposed."""

    code = 14
    reason = "NO_LEADER"
    definite = True
    transient = True
    retry_after_ms = 50


class OutcomeUnknown(KvnodeError):
    """The leader was lost after the write was proposed. The write may or may not take effect.

    With the metadata `executed`, the write has been executed but its response is lost permanently.
    """

    code = 14
    reason = "OUTCOME_UNKNOWN"

    def __init__(self, message: str, **metadata: object) -> None:
        super().__init__(message, **metadata)
        self.transient = "executed" not in metadata


class Conflict(KvnodeError):
    """The transaction was aborted because it conflicted with another transaction."""

    code = 10
    reason = "CONFLICT"
    definite = True
    retry_after_ms = 10


class CompareFailed(KvnodeError):
    """The key does not have the expected revision. The metadata `revision` is the actual one (0: absent)."""

    code = 9
    reason = "COMPARE_FAILED"
    definite = True


class WouldBlock(KvnodeError):
    """A nonblocking request would have to wait for a lock or for a lagging replica. Nothing was stored."""

    code = 9
    reason = "WOULD_BLOCK"
    definite = True


class NotANumber(KvnodeError):
    """The operation needs a number, but the key's value is not a signed 64-bit integer."""

    code = 9
    reason = "NOT_A_NUMBER"
    definite = True


class ChangeRefused(KvnodeError):
    """A change to the cluster's members or access rules is not allowed. The message has advice."""

    code = 9
    reason = "CHANGE_REFUSED"
    definite = True


class SessionExpired(KvnodeError):
    """The request id is too old, or too far in the future, for the server to deduplicate the request.

    This attempt was not executed and never will be, but an earlier attempt may have been. The metadata
    `clock` is the value to use as `started` in a new request.
    """

    code = 9
    reason = "SESSION_EXPIRED"
    definite = True


class SessionLost(KvnodeError):
    """The session token comes from another cluster, or from before this cluster was restored or recreated."""

    code = 9
    reason = "SESSION_LOST"
    definite = True


class LeaseEnded(KvnodeError):
    """The lease has expired or was revoked, and cannot be renewed. Nothing was written."""

    code = 9
    reason = "LEASE_ENDED"
    definite = True


class Compacted(KvnodeError):
    """The replica no longer has the events that a watch needs next."""

    code = 11
    reason = "COMPACTED"
    definite = True


class KeyspaceError(KvnodeError):
    """A keyspace has refused a request. The metadata `kind` is an `ErrorKind`, which selects etcd's error."""

    code = 9
    reason = "KEYSPACE_ERROR"
    definite = True


class Overloaded(KvnodeError):
    """A queue is full. Nothing was stored."""

    code = 8
    reason = "OVERLOADED"
    definite = True
    retry_after_ms = 100


class NoSpace(KvnodeError):
    """The store or the disk has no space for the write. Nothing was stored."""

    code = 8
    reason = "NO_SPACE"
    definite = True


class DeadlineExpired(KvnodeError):
    """The client's deadline expired before the request was proposed."""

    code = 4
    reason = "DEADLINE_EXCEEDED"
    definite = True


RESTORE_ADVICE = (
    "restore the whole data directory from a copy made after this node last ran; never start the node from "
    "an older copy, which lacks votes and writes that it has acknowledged"
)
"""The advice that ends error messages about a corrupt data directory."""


class Corrupt(KvnodeError):
    """Stored data is corrupt. The replica stops, and can be repaired from its peers."""

    code = 15
    reason = "CORRUPT"
    definite = True


class CorruptRow(Corrupt):
    """One stored row is corrupt. The replica serves its other rows until the scrubber has repaired it."""


class Unavailable(KvnodeError):
    """The node is starting, stopping or partitioned from its peers. Nothing was stored."""

    code = 14
    reason = "UNAVAILABLE"
    definite = True
    transient = True
    retry_after_ms = 100


class NotAMember(KvnodeError):
    """The node has an empty data directory and has not joined a cluster yet. The message says what to do."""

    code = 14
    reason = "NOT_A_MEMBER"
    definite = True
    retry_after_ms = 500


class Unauthenticated(KvnodeError):
    """The client's certificate or token is missing, unknown or expired."""

    code = 16
    reason = "UNAUTHENTICATED"
    definite = True


class PermissionDenied(KvnodeError):
    """The client is authenticated but not authorized for this request."""

    code = 7
    reason = "PERMISSION_DENIED"
    definite = True


class WrongCluster(KvnodeError):
    """A peer belongs to another cluster, uses an unsupported protocol version, or is not a member."""

    code = 7
    reason = "WRONG_CLUSTER"
    definite = True


class StaleDataDir(WrongCluster):
    """A node was started from a stale copy of its data directory, which lacks data it has acknowledged."""

    reason = "STALE_DATA_DIR"


class StaleShardMap(KvnodeError):
    """This node does not host the shard for which the client routed the request here."""

    code = 9
    reason = "WRONG_SHARD"
    definite = True
    transient = True
    retry_after_ms = 0


def lease_of_other_shard(lease_shard: int, key_shard: int) -> InvalidRequest:
    """Return the error for a put whose lease was granted in a shard that has never had its key."""
    where = f"the lease belongs to shard {lease_shard}, but the key to shard {key_shard}"
    return InvalidRequest("lease", f"{where}; grant a lease for this key, or give the keys the same {{tag}}")


def split_in_progress(**metadata: object) -> StaleShardMap:
    """Return the error for a request that has met the handover of a split. It must be planned again."""
    return StaleShardMap(
        "the cluster is switching to more shards, and the request had no effect; try again",
        kind=ErrorKind.SPLIT,
        **metadata,
    )


def watch_outdated_by_split(shards: int) -> SessionLost:
    """Return the error that ends a watch of one shard after a split into `shards` shards.

    An SDK that knows about splits resumes the watch in the children. An older one would retry
    `split_in_progress` silently and forever, but it reports this error to the application.
    """
    return SessionLost(
        f"the cluster has split its shards into {shards}; open the watch again with its resume token, and "
        "upgrade the SDK so that it does this by itself",
        kind=ErrorKind.SPLIT,
        shards=shards,
    )


def is_split(error: KvnodeError) -> bool:
    """Return True for an error of `split_in_progress`, also if it comes from another node."""
    return error.metadata.get("kind") == ErrorKind.SPLIT


class UnusableDirectory(Exception):
    """The data directory is invalid or inaccessible, and an operator must fix it. Clients never see this."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message


class UnknownFormat(UnusableDirectory):
    """The data directory's format is unknown or not supported by this release. Nothing was changed."""

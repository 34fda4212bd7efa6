"""One tree of errors; each class knows its gRPC code, its reason, and whether it is *definite*.

Definite: the request did not take effect and never will. A client may retry a definite, retryable error blindly; what is
not definite is retried only where the server can tell the retry from the first try.
"""

from __future__ import annotations

from typing import ClassVar

DOMAIN = "kvnode"
"""`google.rpc.ErrorInfo.domain` of every error."""


class KvnodeError(Exception):
    """The root. `metadata` goes into ErrorInfo, as text."""

    code: ClassVar[int] = 13
    """grpc.StatusCode value: INTERNAL."""
    reason: ClassVar[str] = "INTERNAL"
    definite: ClassVar[bool] = False
    retry_after_ms: int | None = None
    """For google.rpc.RetryInfo; None: a blind retry does not help. Of the class, or of one error that knows better."""

    def __init__(self, message: str, **metadata: object) -> None:
        super().__init__(message)
        self.message = message
        self.metadata = {name: str(value) for name, value in metadata.items()}


class InvalidRequest(KvnodeError):
    """A field is missing, too long, or contradicts another. `field` is its path."""

    code = 3
    reason = "INVALID_ARGUMENT"
    definite = True

    def __init__(self, field: str, message: str) -> None:
        super().__init__(f"{field}: {message}", field=field)
        self.field = field
        self.description = message


class NotLeader(KvnodeError):
    """This node does not lead the shard and could not forward; `leader` is "host:port" where known."""

    code = 9
    reason = "NOT_LEADER"
    definite = True
    retry_after_ms = 0


class NoLeader(KvnodeError):
    """The shard has no leader now, or it was lost before the request was proposed."""

    code = 14
    reason = "NO_LEADER"
    definite = True
    retry_after_ms = 50


class OutcomeUnknown(KvnodeError):
    """The write was proposed and its leader was lost: it may take effect, or not."""

    code = 14
    reason = "OUTCOME_UNKNOWN"


class Conflict(KvnodeError):
    """A transaction lost against another."""

    code = 10
    reason = "CONFLICT"
    definite = True
    retry_after_ms = 10


class CompareFailed(KvnodeError):
    """The key's revision is not what the caller expected; `revision` says what it is (0: absent)."""

    code = 9
    reason = "COMPARE_FAILED"
    definite = True


class NotANumber(KvnodeError):
    """The key holds something to which nothing can be added, and which is neither more nor less than a number."""

    code = 9
    reason = "NOT_A_NUMBER"
    definite = True


class ChangeRefused(KvnodeError):
    """The cluster's members cannot change in this way; the message says what can be done."""

    code = 9
    reason = "CHANGE_REFUSED"
    definite = True


class SessionExpired(KvnodeError):
    """The request's id is too old, or its clock too far ahead, to know whether it was executed before: this attempt was not,
    and never will be. `clock` is what a new request's `started` should be."""

    code = 9
    reason = "SESSION_EXPIRED"
    definite = True


class SessionLost(KvnodeError):
    """The session saw a history of its shards that is not this cluster's: it was made anew, or is another one."""

    code = 9
    reason = "SESSION_LOST"
    definite = True


class LeaseEnded(KvnodeError):
    """The lease has expired or was revoked, for good; nothing was written."""

    code = 9
    reason = "LEASE_ENDED"
    definite = True


class Compacted(KvnodeError):
    """This replica does not remember the changes that a watch would have to be told next."""

    code = 11
    reason = "COMPACTED"
    definite = True


class Overloaded(KvnodeError):
    """A queue is full. Nothing was stored."""

    code = 8
    reason = "OVERLOADED"
    definite = True
    retry_after_ms = 100


class NoSpace(KvnodeError):
    """The store or the disk has no room for the write. Nothing was stored."""

    code = 8
    reason = "NO_SPACE"
    definite = True


class DeadlineExpired(KvnodeError):
    """The caller's deadline passed before the request was proposed."""

    code = 4
    reason = "DEADLINE_EXCEEDED"
    definite = True


RESTORE = (
    "restore the whole data directory from a copy made after this node last ran; an older one has forgotten what the node "
    "promised to the others, and must never be started"
)
"""What to do about a data directory that is damaged."""


class Corrupt(KvnodeError):
    """Stored bytes are not what was written. The shard stops; its peers can repair it."""

    code = 15
    reason = "CORRUPT"
    definite = True


class DamagedRow(Corrupt):
    """One stored row is not what was written. The shard's other rows are served until it is repaired (`peer.scrubber`)."""


class Unavailable(KvnodeError):
    """The node is starting, stopping or cut off; nothing was stored."""

    code = 14
    reason = "UNAVAILABLE"
    definite = True
    retry_after_ms = 100


class NotAMember(KvnodeError):
    """The node has an empty data directory, and no cluster has taken it in yet; the message says what to do about that."""

    code = 14
    reason = "NOT_A_MEMBER"
    definite = True
    retry_after_ms = 500


class Unauthenticated(KvnodeError):
    """Nobody knows who calls: a certificate or token is missing, unknown, or over."""

    code = 16
    reason = "UNAUTHENTICATED"
    definite = True


class PermissionDenied(KvnodeError):
    """The caller is known, and may not do this."""

    code = 7
    reason = "PERMISSION_DENIED"
    definite = True


class WrongCluster(KvnodeError):
    """A peer of another cluster, another protocol version, or no member at all."""

    code = 7
    reason = "WRONG_CLUSTER"
    definite = True


class OldCopy(WrongCluster):
    """A node's data directory is an old copy: it has forgotten what the node promised since."""

    reason = "OLD_COPY"


class StaleShardMap(KvnodeError):
    """This node does not hold the shard that the caller routed here for."""

    code = 9
    reason = "WRONG_SHARD"
    definite = True
    retry_after_ms = 0


class UnusableDirectory(Exception):
    """The data directory is none, or this process may not use it. A person must see to it; no client ever sees this."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message


class UnknownFormat(UnusableDirectory):
    """The data directory is of a format that this release does not read, or nobody can say of which. Nothing was changed."""

"""The exceptions of the SDK.

All of them derive from `KvError`, whose `definite` attribute is True if the operation did not take effect and
never will. A write that may have taken effect raises `OutcomeUnknown`. `TransientError` is the base class
of the errors which mean that the cluster cannot serve a request now.

Some also derive from a built-in exception: `DeadlineExceeded` from `TimeoutError`, `Unavailable` from
`ConnectionError`, and `InvalidArgument` and `InvalidJson` from `ValueError`. `OutcomeUnknown` deliberately
does not, so that generic code that retries after a timeout does not repeat a write.
"""

from kvcommon.errors import (
    ClientClosed,
    Compacted,
    CompareFailed,
    Conflict,
    DataLoss,
    DeadlineExceeded,
    InternalError,
    InvalidArgument,
    InvalidJson,
    KvError,
    LeaseExpired,
    LockLost,
    LockTimeout,
    NoLeader,
    NoSpace,
    NotANumber,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    QueueTimeout,
    RequestIdExpired,
    SessionInvalid,
    TransientError,
    Unauthenticated,
    Unavailable,
    Unsupported,
    WrongCluster,
    WrongShard,
)

__all__ = [
    "ClientClosed",
    "Compacted",
    "CompareFailed",
    "Conflict",
    "DataLoss",
    "DeadlineExceeded",
    "InternalError",
    "InvalidArgument",
    "InvalidJson",
    "KvError",
    "LeaseExpired",
    "LockLost",
    "LockTimeout",
    "NoLeader",
    "NoSpace",
    "NotANumber",
    "NotLeader",
    "OutcomeUnknown",
    "Overloaded",
    "PermissionDenied",
    "QueueTimeout",
    "RequestIdExpired",
    "SessionInvalid",
    "TransientError",
    "Unauthenticated",
    "Unavailable",
    "Unsupported",
    "WrongCluster",
    "WrongShard",
]

# Tracebacks and pickles name the public module.
for _name in __all__:
    globals()[_name].__module__ = __name__

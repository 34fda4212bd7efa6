"""The Python SDK of kvnode, a replicated key-value store.

`connect` returns a client for asyncio and `connect_sync` a client for threads. Both have the same operations.

Example:
    async with kvclient.connect("kv://127.0.0.1:7401,127.0.0.1:7402") as kv:
        await kv.put("greeting", "hello")

    with kvclient.connect_sync("kv://127.0.0.1:7401,127.0.0.1:7402") as kv:
        if (greeting := kv.get("greeting")) is not None:
            print(greeting.text)
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from kvclient import _hints, errors, hashing
from kvclient._requests import KEY_SIZE_BYTES_MAX, VALUE_SIZE_BYTES_MAX
from kvclient.changes import Change, ChangeCause, ChangeKind, DeliveryLatency, Resync
from kvclient.errors import (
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
from kvclient.expressions import Compare, Delete, Expire, Get, Increment, Key, Operation, Put, Range
from kvclient.types import (
    Consistency,
    DeleteResult,
    Duration,
    GetResult,
    IncrementResult,
    KeyValue,
    LeaseStatus,
    Location,
    OperationStatistics,
    PutResult,
    RangePage,
    ReplicaRole,
    Served,
    Statistics,
    StrOrBytes,
    SupersededReason,
    TxnOpResult,
    TxnResult,
    UnknownCount,
    Value,
    WriteState,
    WriteStatus,
)
from kvclient.uri import parse_uri
from kvcommon import __version__
from kvcommon.credentials import Credentials

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.trace import TracerProvider

    from kvclient._async.batch import AsyncBatch
    from kvclient._async.client import AsyncClient
    from kvclient._async.election import AsyncElection
    from kvclient._async.lease import AsyncLease, AsyncLossEvent
    from kvclient._async.lock import AsyncLock
    from kvclient._async.mirror import AsyncMirror
    from kvclient._async.session import AsyncSession
    from kvclient._async.transaction import AsyncOptimisticTransaction
    from kvclient._async.txn import AsyncTxn
    from kvclient._async.watch import AsyncWatch
    from kvclient._sync.batch import Batch
    from kvclient._sync.client import Client
    from kvclient._sync.election import Election
    from kvclient._sync.lease import Lease, LossEvent
    from kvclient._sync.lock import Lock
    from kvclient._sync.mirror import Mirror
    from kvclient._sync.session import Session
    from kvclient._sync.transaction import OptimisticTransaction
    from kvclient._sync.txn import Txn
    from kvclient._sync.watch import Watch
    from kvclient.mirror_snapshot import MirrorSnapshot

_LAZY = {
    "AsyncBatch": "_async.batch",
    "AsyncClient": "_async.client",
    "AsyncElection": "_async.election",
    "AsyncLease": "_async.lease",
    "AsyncLossEvent": "_async.lease",
    "AsyncLock": "_async.lock",
    "AsyncMirror": "_async.mirror",
    "AsyncSession": "_async.session",
    "AsyncOptimisticTransaction": "_async.transaction",
    "AsyncTxn": "_async.txn",
    "AsyncWatch": "_async.watch",
    "Batch": "_sync.batch",
    "Client": "_sync.client",
    "Election": "_sync.election",
    "Lease": "_sync.lease",
    "LossEvent": "_sync.lease",
    "Lock": "_sync.lock",
    "Mirror": "_sync.mirror",
    "MirrorSnapshot": "mirror_snapshot",
    "Session": "_sync.session",
    "OptimisticTransaction": "_sync.transaction",
    "Txn": "_sync.txn",
    "Watch": "_sync.watch",
}
"""The module of each class that is imported at its first use, because most programs use only one client."""


__all__ = [
    "KEY_SIZE_BYTES_MAX",
    "VALUE_SIZE_BYTES_MAX",
    "AsyncBatch",
    "AsyncClient",
    "AsyncElection",
    "AsyncLease",
    "AsyncLock",
    "AsyncLossEvent",
    "AsyncMirror",
    "AsyncOptimisticTransaction",
    "AsyncSession",
    "AsyncTxn",
    "AsyncWatch",
    "Batch",
    "Change",
    "ChangeCause",
    "ChangeKind",
    "Client",
    "ClientClosed",
    "Compacted",
    "Compare",
    "CompareFailed",
    "Conflict",
    "Consistency",
    "Credentials",
    "DataLoss",
    "DeadlineExceeded",
    "Delete",
    "DeleteResult",
    "DeliveryLatency",
    "Duration",
    "Election",
    "Expire",
    "Get",
    "GetResult",
    "Increment",
    "IncrementResult",
    "InternalError",
    "InvalidArgument",
    "InvalidJson",
    "Key",
    "KeyValue",
    "KvError",
    "Lease",
    "LeaseExpired",
    "LeaseStatus",
    "Location",
    "Lock",
    "LockLost",
    "LockTimeout",
    "LossEvent",
    "Mirror",
    "MirrorSnapshot",
    "NoLeader",
    "NoSpace",
    "NotANumber",
    "NotLeader",
    "Operation",
    "OperationStatistics",
    "OptimisticTransaction",
    "OutcomeUnknown",
    "Overloaded",
    "PermissionDenied",
    "Put",
    "PutResult",
    "QueueTimeout",
    "Range",
    "RangePage",
    "ReplicaRole",
    "RequestIdExpired",
    "Resync",
    "Served",
    "Session",
    "SessionInvalid",
    "Statistics",
    "StrOrBytes",
    "SupersededReason",
    "TransientError",
    "Txn",
    "TxnOpResult",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
    "UnknownCount",
    "Unsupported",
    "Value",
    "Watch",
    "WriteState",
    "WriteStatus",
    "WrongCluster",
    "WrongShard",
    "__version__",
    "connect",
    "connect_sync",
    "errors",
    "hashing",
]


if not TYPE_CHECKING:  # A type checker would otherwise accept any misspelled name.

    def __getattr__(name: str) -> object:
        if name not in _LAZY:
            raise _hints.no_attribute("module 'kvclient'", name, _hints.MODULE, __all__)
        found = globals()[name] = getattr(import_module(f"kvclient.{_LAZY[name]}"), name)
        return found


def __dir__() -> list[str]:
    return sorted({*globals(), *_LAZY})


@_hints.explains_arguments
def connect(
    uri: str | None = None,
    *,
    credentials: Credentials | None = None,
    fail_fast: bool | None = None,
    tracer_provider: TracerProvider | None = None,
    meter_provider: MeterProvider | None = None,
) -> AsyncClient:
    """Create a client for asyncio.

    The client is bound to the event loop on which it is first used, so create one for each `asyncio.run`.

    Args:
        uri: The addresses of one or more nodes, an optional namespace and optional settings, as in
            `kv://host:port,host:port/myapp?timeout=5`. Defaults to the environment variable KVCLIENT_URL.
            The setting `timeout` is the default for operations in seconds, `max_inflight` the number of
            concurrent RPCs per node (default 2), `transport` either "kvwire" (default) or "grpcio", and
            `credentials` a directory of TLS files.
        credentials: The certificates and the token for a secure cluster. By default they are read from the
            directory in `uri`, or else from the one in the environment variable KVCLIENT_CREDENTIALS.
        fail_fast: If True, operations raise `Unavailable` at once while all nodes are known to be
            unreachable. Defaults to the setting `fail_fast` in `uri`, or else False.
        tracer_provider: The OpenTelemetry provider for the client's spans. Defaults to the global one.
        meter_provider: The OpenTelemetry provider for the client's metric. Defaults to the global one.

    Returns:
        The client. It connects when it is entered or first used, and must be closed.

    Raises:
        InvalidArgument: The URI or the credentials are invalid.

    Example:
        async with kvclient.connect("kv://127.0.0.1:7401") as kv:
            await kv.put("greeting", "hello")
    """
    from kvclient._async.client import AsyncClient

    return AsyncClient(parse_uri(uri, credentials, fail_fast), tracer_provider, meter_provider=meter_provider)


@_hints.explains_arguments
def connect_sync(
    uri: str | None = None,
    *,
    credentials: Credentials | None = None,
    fail_fast: bool | None = None,
    tracer_provider: TracerProvider | None = None,
    meter_provider: MeterProvider | None = None,
) -> Client:
    """Create a blocking client, which any number of threads may share.

    Args:
        uri: The addresses of one or more nodes, an optional namespace and optional settings, as in
            `kv://host:port,host:port/myapp?timeout=5`. Defaults to the environment variable KVCLIENT_URL.
            The setting `timeout` is the default for operations in seconds, `max_inflight` the number of
            concurrent RPCs per node (by default 2, but up to 8 callers never queue), `transport` either
            "kvwire" (default) or "grpcio", and `credentials` a directory of TLS files.
        credentials: The certificates and the token for a secure cluster. By default they are read from the
            directory in `uri`, or else from the one in the environment variable KVCLIENT_CREDENTIALS.
        fail_fast: If True, operations raise `Unavailable` at once while all nodes are known to be
            unreachable. Defaults to the setting `fail_fast` in `uri`, or else False.
        tracer_provider: The OpenTelemetry provider for the client's spans. Defaults to the global one.
        meter_provider: The OpenTelemetry provider for the client's metric. Defaults to the global one.

    Returns:
        The client. It connects when it is entered or first used, and must be closed.

    Raises:
        InvalidArgument: The URI or the credentials are invalid.

    Example:
        with kvclient.connect_sync("kv://127.0.0.1:7401") as kv:
            kv.put("greeting", "hello")
    """
    from kvclient._sync.client import Client

    return Client(parse_uri(uri, credentials, fail_fast), tracer_provider, meter_provider=meter_provider)

"""kvclient: the Python SDK of kvnode.

    import kvclient

    async with kvclient.connect("kv://127.0.0.1:7401,127.0.0.1:7402") as kv:
        await kv.put("greeting", "hello")
        print((await kv.get("greeting")).text)

    with kvclient.connect_sync("kv://127.0.0.1:7401,127.0.0.1:7402") as kv:
        print(kv.get("greeting").text)

Both clients have the same operations; the second is for threads. Owns the public names; imports no server code.
"""

from __future__ import annotations

from opentelemetry.trace import TracerProvider

from kvclient import errors
from kvclient._async.batch import AsyncBatch
from kvclient._async.client import AsyncClient
from kvclient._async.lease import AsyncLease
from kvclient._async.lock import AsyncLock
from kvclient._async.mirror import AsyncMirror
from kvclient._async.session import AsyncSession
from kvclient._async.transaction import AsyncOptimisticTransaction
from kvclient._async.txn import AsyncTxn
from kvclient._async.watch import AsyncWatch
from kvclient._sync.batch import Batch
from kvclient._sync.client import Client
from kvclient._sync.lease import Lease
from kvclient._sync.lock import Lock
from kvclient._sync.mirror import Mirror
from kvclient._sync.session import Session
from kvclient._sync.transaction import OptimisticTransaction
from kvclient._sync.txn import Txn
from kvclient._sync.watch import Watch
from kvclient.changes import ChangeCause, Change, ChangeKind, DeliveryLatency, Resync
from kvclient.errors import (
    CompareFailed,
    Conflict,
    KvError,
    LeaseExpired,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
)
from kvclient.expressions import Compare, Delete, Get, Increment, Key, Operation, Put, Range
from kvclient.types import (
    Consistency,
    DeleteResult,
    GetResult,
    IncrementResult,
    KeyValue,
    LeaseStatus,
    Location,
    WriteStatus,
    WriteState,
    OperationStatistics,
    PutResult,
    RangePage,
    ReplicaRole,
    Served,
    Statistics,
    SupersededReason,
    TxnResult,
    Value,
)
from kvclient.uri import parse_uri
from kvcommon.credentials import Credentials

__all__ = [
    "AsyncBatch",
    "AsyncClient",
    "AsyncLease",
    "AsyncLock",
    "AsyncMirror",
    "AsyncSession",
    "AsyncOptimisticTransaction",
    "AsyncTxn",
    "AsyncWatch",
    "Batch",
    "ChangeCause",
    "Change",
    "ChangeKind",
    "Client",
    "Compare",
    "CompareFailed",
    "Conflict",
    "Consistency",
    "Credentials",
    "DeliveryLatency",
    "Delete",
    "DeleteResult",
    "Get",
    "GetResult",
    "Increment",
    "IncrementResult",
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
    "Mirror",
    "Operation",
    "WriteStatus",
    "WriteState",
    "OperationStatistics",
    "OutcomeUnknown",
    "Put",
    "PutResult",
    "Range",
    "RangePage",
    "Resync",
    "ReplicaRole",
    "Served",
    "Session",
    "Statistics",
    "SupersededReason",
    "OptimisticTransaction",
    "Txn",
    "TxnResult",
    "Value",
    "Watch",
    "connect",
    "connect_sync",
    "errors",
]


def connect(
    uri: str, *, credentials: Credentials | None = None, tracer_provider: TracerProvider | None = None
) -> AsyncClient:
    """A client for asyncio, for one event loop: the one on which it is first used. Make one for each `asyncio.run`.

    `uri` is `kv://host:port,host:port?timeout=5&pipeline=2&transport=kvwire`: some of the cluster's nodes, the seconds an
    operation may take, the calls in flight to one node, and what carries them, "kvwire" or "grpcio". Use it with `async with`,
    or `await client.close()` in the end. It connects with its first operation. Raises `InvalidArgument` for a wrong address.

    A cluster with TLS wants `credentials`; or their directory in `uri`, as `credentials=DIR`, or in KVCLIENT_CREDENTIALS.
    """
    return AsyncClient(parse_uri(uri, credentials), tracer_provider)


def connect_sync(
    uri: str, *, credentials: Credentials | None = None, tracer_provider: TracerProvider | None = None
) -> Client:
    """A client for threads, which may share it; `uri` as for `connect`. Use it with `with`, or call `client.close()`."""
    return Client(parse_uri(uri, credentials), tracer_provider)

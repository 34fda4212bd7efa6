"""The unary methods of the services `KV` and `Keyspaces`, and the parsing of their requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from kvapi.v1 import keyspaces_pb2, kv_pb2
from kvnode import limits
from kvnode.codec import protobuf
from kvnode.codec.errors import TooManyParts
from kvnode.codec.messages import (
    BatchRequest,
    DeletePrefixRequest,
    DeleteRequest,
    GetRequest,
    IncrementRequest,
    KeyspaceRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from kvnode.errors import ErrorKind, InvalidRequest, KeyspaceError
from kvnode.shard.keyspace.kinds import is_logged

type LeaseRequest = kv_pb2.GrantRequest | kv_pb2.RenewRequest | kv_pb2.RevokeRequest | kv_pb2.LeasesRequest
type KvRequest = (
    PutRequest
    | GetRequest
    | DeleteRequest
    | DeletePrefixRequest
    | IncrementRequest
    | RangeRequest
    | BatchRequest
    | TxnRequest
    | KeyspaceRequest
    | kv_pb2.OperationRequest
    | LeaseRequest
)
"""A request that `KvService` serves."""

KEYSPACES_SERVICE: Final = "kvapi.v1.Keyspaces"
_KEYSPACES_PATH: Final = f"/{KEYSPACES_SERVICE}/"
_COUNTED_PARTS_MAX: Final = 2 * limits.BATCH_OPERATIONS_MAX
_UNCOUNTED_SIZE_BYTES_MAX: Final = 1_024
WRITE_REQUESTS: Final = (
    PutRequest,
    DeleteRequest,
    DeletePrefixRequest,
    IncrementRequest,
    kv_pb2.GrantRequest,
    kv_pb2.RenewRequest,
    kv_pb2.RevokeRequest,
)


def request_size_bytes_max(path: str) -> int:
    """Return the size limit of a client's request to a method."""
    is_keyspace = path.startswith(_KEYSPACES_PATH)
    return limits.KEYSPACE_REQUEST_SIZE_BYTES_MAX if is_keyspace else limits.REQUEST_SIZE_BYTES_MAX


class Method:
    """A unary method that `KvService` serves."""

    def __init__(
        self, name: str, decode: Callable[[bytes, int], KvRequest], service: str = "kvapi.v1.KV"
    ) -> None:
        self.name = name
        self.service = service
        self.path = f"/{service}/{name}"
        self.label = name.lower()
        """The operation's name in metrics and traces."""
        self.is_renewal = name in ("Renew", "KeepAlive")
        self.is_read = name in ("Get", "Range", "Operation", "Leases")
        self._has_operations = name in ("Batch", "Txn") and service != KEYSPACES_SERVICE
        self._decode = decode
        is_native = service != KEYSPACES_SERVICE
        self._size_bytes_max = request_size_bytes_max(self.path)
        self._parts_max = limits.REQUEST_PARTS_MAX if is_native else limits.KEYSPACE_REQUEST_PARTS_MAX

    def labelled(self, label: str) -> Method:
        """Return the same method with another name in metrics and traces."""
        method = Method(self.name, self._decode, self.service)
        method.label = label
        return method

    def operations_in(self, message: bytes) -> int:
        """Estimate the operations of a request without parsing it, which takes fifty times its size."""
        if self._has_operations:
            fields = protobuf.Reader(message, _COUNTED_PARTS_MAX).count_fields()
            return min(fields, limits.BATCH_OPERATIONS_MAX)
        if len(message) <= _UNCOUNTED_SIZE_BYTES_MAX or self.service != KEYSPACES_SERVICE:
            return 0
        return (
            protobuf.Reader(message, _COUNTED_PARTS_MAX).measure(keyspaces_pb2.KeyspaceRequest.DESCRIPTOR)
            // 2
        )

    def parse(self, message: bytes) -> KvRequest:
        """Return the request. Raise `InvalidRequest` if it is malformed or too large."""
        if len(message) > self._size_bytes_max:
            size = f"has {len(message)} bytes, but the limit is {self._size_bytes_max}"
            if self.name == "Batch":
                raise InvalidRequest("operations", f"the batch {size}; split it")
            if self.name == "Txn":
                raise InvalidRequest("then", f"the transaction {size}")
            if self.service == KEYSPACES_SERVICE:
                raise InvalidRequest("request", size)
        try:
            return self._decode(message, self._parts_max)
        except TooManyParts:
            if self.service == KEYSPACES_SERVICE:
                raise KeyspaceError(
                    f"the request has more than {self._parts_max} nested messages; split it",
                    kind=ErrorKind.TOO_MANY_OPERATIONS,
                ) from None
            raise InvalidRequest(
                "request",
                f"has too many operations or fields; the limit is {limits.BATCH_OPERATIONS_MAX} for a batch, "
                f"{limits.TRANSACTION_OPERATIONS_MAX} for a transaction and {limits.RENEW_LEASES_MAX} for a "
                "renewal",
            ) from None
        except DecodeError as error:
            raise InvalidRequest("request", f"cannot be parsed: {error}") from None


def _with_library(name: str, request_class: type[kv_pb2.OperationRequest | LeaseRequest]) -> Method:
    return Method(name, lambda message, parts_max: protobuf.parse(request_class, message, parts_max))


METHODS: Final = (
    Method("Put", PutRequest.decode),
    Method("Get", GetRequest.decode),
    Method("Delete", DeleteRequest.decode),
    Method("DeletePrefix", DeletePrefixRequest.decode),
    Method("Increment", IncrementRequest.decode),
    Method("Range", RangeRequest.decode),
    Method("Batch", BatchRequest.decode),
    Method("Txn", TxnRequest.decode),
    _with_library("Operation", kv_pb2.OperationRequest),
    _with_library("Grant", kv_pb2.GrantRequest),
    _with_library("Renew", kv_pb2.RenewRequest),
    _with_library("Revoke", kv_pb2.RevokeRequest),
    _with_library("Leases", kv_pb2.LeasesRequest),
)
KEYSPACE: Final = Method("Keyspace", KeyspaceRequest.decode, KEYSPACES_SERVICE)
KEEP_ALIVE: Final = Method("KeepAlive", KeyspaceRequest.decode, KEYSPACES_SERVICE)
KEYSPACE_METHODS: Final = (
    KEYSPACE,
    KEEP_ALIVE,
    Method("ChangeKeyspace", KeyspaceRequest.decode, KEYSPACES_SERVICE),
)
CLIENT_PATHS: Final = frozenset(
    method.path for method in (*METHODS, *KEYSPACE_METHODS) if not method.is_renewal
)
"""The methods whose requests may wait for memory. Renewals never wait for other requests (invariant 21)."""


def may_write(request: object) -> bool:
    """Return True if a request to `KvService` can change data."""
    if isinstance(request, KeyspaceRequest):
        return is_logged(request) or request.lease_keep_alive is not None
    if isinstance(request, BatchRequest):
        operations = request.operations
    elif isinstance(request, TxnRequest):
        operations = request.then + request.otherwise
    else:
        return isinstance(request, WRITE_REQUESTS)
    return any(
        item.put is not None or item.delete is not None or item.increment is not None for item in operations
    )

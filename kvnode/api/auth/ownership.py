"""Binds the identifiers that a client chooses to its authenticated user (invariant 59).

A user who learns another user's request id or reservation id therefore gains nothing from it. Only the node
that has authenticated the caller does this. It forwards the bound request.
"""

from __future__ import annotations

import hashlib

from kvnode.api.auth.policy import key_of, prefix_of
from kvnode.api.methods import KvRequest
from kvnode.api.validation.kv import REQUEST_SESSION_SIZE_BYTES
from kvnode.api.validation.txn import request_of
from kvnode.codec.messages import (
    BatchRequest,
    DeletePrefixRequest,
    DeleteRequest,
    GetRequest,
    IncrementRequest,
    KeyspaceRequest,
    PutRequest,
    RangeRequest,
    RequestId,
    TxnRequest,
)
from kvnode.shard.keyspace.requests import Footprint


def bind(request: KvRequest | None, owner: int) -> None:
    """Bind the identifiers of an authorized request to the user with the number `owner`. Call this once."""
    if isinstance(request, BatchRequest):
        for operation in request.operations:
            bind(request_of(operation)[1], owner)
    elif isinstance(request, GetRequest):
        if request.turn is not None:
            request.turn.transaction = _reservation_id(request.turn.transaction, owner)
    elif isinstance(request, TxnRequest):
        request.turn = _reservation_id(request.turn, owner)
        _bind_request_id(request.request, owner, request)
    elif isinstance(
        request, (PutRequest, DeleteRequest, IncrementRequest, DeletePrefixRequest, KeyspaceRequest)
    ):
        _bind_request_id(request.request, owner, request)


def _reservation_id(chosen: bytes, owner: int) -> bytes:
    if len(chosen) != REQUEST_SESSION_SIZE_BYTES:  # The id is absent, or validation rejects it.
        return chosen
    return hashlib.blake2b(b"%d %b" % (owner, chosen), digest_size=REQUEST_SESSION_SIZE_BYTES).digest()


def _bind_request_id(request_id: RequestId | None, owner: int, request: KvRequest | None) -> None:
    if request_id is not None:
        named = b"".join([len(key).to_bytes(4, "big") + key for key in _keys_of(request)])
        request_id.owner = owner
        request_id.keys_digest = int.from_bytes(hashlib.blake2b(named, digest_size=8).digest(), "big")


def _keys_of(request: KvRequest | None) -> list[bytes]:
    """Return the keys and bounds on which the authorization of a request depends."""
    if isinstance(request, (PutRequest, GetRequest, DeleteRequest, IncrementRequest)):
        return [key_of(request)]
    if isinstance(request, (DeletePrefixRequest, RangeRequest)):
        # A prefix must differ from a key with the same bytes, which needs a narrower permission.
        return [b"", prefix_of(request)]
    if isinstance(request, TxnRequest):
        keys = [key_of(compare) for compare in request.compare]
        for operation in request.then + request.otherwise:
            keys.extend(_keys_of(request_of(operation)[1]))
        return keys
    if isinstance(request, KeyspaceRequest):
        footprint = Footprint(request)
        keys = [b"", b"", footprint.prefix, *footprint.puts]
        for interval in footprint.reads + footprint.deletes:
            keys.extend([b"", interval.start, interval.end or b""])
        return keys
    return []

"""Describes requests for the audit log, without values or secrets."""

from __future__ import annotations

from typing import Any

from google.protobuf import text_format

from kvapi.v1 import access_pb2, cluster_pb2, keyspaces_pb2
from kvcommon.addresses import redact_message
from kvcommon.credentials import TOKEN_FORM
from kvcommon.key_text import quote_key
from kvnode import limits
from kvnode.api.auth import policy
from kvnode.api.methods import may_write
from kvnode.api.validation.txn import request_of
from kvnode.codec.messages import (
    BatchRequest,
    DeletePrefixRequest,
    DeleteRequest,
    IncrementRequest,
    KeyspaceRequest,
    PutRequest,
    TxnRequest,
)
from kvnode.shard.keyspace.kinds import is_logged
from kvnode.shard.keyspace.requests import Footprint

MEMBERS_CHANGE_SIZE_MAX = 400
"""The characters that are logged of a change of members."""


def describe(request: Any) -> str | None:
    """Return the description of a request, or None if it is a batch or a transaction without writes."""
    if isinstance(request, BatchRequest | TxnRequest):
        parts = request.operations if isinstance(request, BatchRequest) else request.then + request.otherwise
        items = map(request_of, parts[: max(limits.BATCH_OPERATIONS_MAX, limits.TRANSACTION_OPERATIONS_MAX)])
        return ", ".join(f"{kind} {describe(item)}" for kind, item in items if may_write(item)) or None
    if isinstance(request, PutRequest | DeleteRequest | IncrementRequest):
        return quote_key(policy.key_of(request))[1:]
    if isinstance(request, KeyspaceRequest):
        return _describe_in_keyspace(request)
    if isinstance(request, DeletePrefixRequest):
        return quote_key(policy.prefix_of(request))[1:]
    if isinstance(request, access_pb2.ChangeAccessRequest) and request.HasField("add_token"):
        request = access_pb2.ChangeAccessRequest(add_token=request.add_token)
        request.add_token.ClearField("sha256")
    if isinstance(request, access_pb2.ChangeAccessRequest) and request.HasField("set_password"):
        request = access_pb2.ChangeAccessRequest(set_password={"user": request.set_password.user})
    text = TOKEN_FORM.sub(r"kvt_\1", text_format.MessageToString(request, as_one_line=True))
    if isinstance(request, cluster_pb2.ChangeMembersRequest):
        return redact_message(text[:MEMBERS_CHANGE_SIZE_MAX])
    return text


def _describe_in_keyspace(request: KeyspaceRequest) -> str | None:
    if not is_logged(request):
        return None
    if request.copy is not None:
        copy = f"revision: {request.copy.revision} promote: {request.copy.promote}"
        return f"keyspace: {request.keyspace[:64]!r} copy {{ {copy} }}"
    footprint = Footprint(request)
    count_max = limits.TRANSACTION_OPERATIONS_MAX
    writes = [f"put {quote_key(key)[1:]}" for key in footprint.puts[:count_max]]
    writes += [
        f"delete {quote_key(start)[1:]} to {quote_key(end or b'')[1:]}"
        for start, end in footprint.deletes[:count_max]
    ]
    return ", ".join(writes) or text_format.MessageToString(
        keyspaces_pb2.KeyspaceRequest.FromString(request.encode()), as_one_line=True
    )

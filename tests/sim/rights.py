"""Checks each response to a call with a token against its node's current access rules (invariant 58).

The rules are interpreted here a second time, independently of `kvnode.security`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from kvapi.v1 import access_pb2, etcd_pb2, kv_pb2
from kvcommon.keyspaces import prefix_of

from .keyspace.model import KEYSPACE, NO_END, parts

if TYPE_CHECKING:
    from .machine import SimNode
    from .wire import Pairs

REVOKED_RIGHTS = "no response under revoked permissions"
READ = "read"
WRITE = "write"


def accesses(request: Any, response: Any = None) -> Iterator[tuple[str, bytes]]:
    """Yield the permission and the key or prefix of each access in the response.

    `request` is None for a watch.
    """
    if isinstance(response, kv_pb2.WatchResponse):
        yield from ((READ, event.item.key) for event in response.events)
    elif isinstance(request, kv_pb2.GetRequest):
        yield READ, request.key
    elif isinstance(request, kv_pb2.RangeRequest):
        yield READ, request.prefix
    elif isinstance(
        request, kv_pb2.PutRequest | kv_pb2.DeleteRequest | kv_pb2.IncrementRequest | kv_pb2.GrantRequest
    ):
        yield WRITE, request.key
    elif isinstance(request, kv_pb2.BatchOperation):
        yield from accesses(getattr(request, request.WhichOneof("operation") or ""))
    elif isinstance(request, kv_pb2.BatchRequest):
        for operation, result in zip(request.operations, response.results, strict=True):
            if not result.HasField("error"):
                yield from accesses(operation)
    elif isinstance(request, kv_pb2.TxnRequest):
        yield from ((READ, compare.key) for compare in request.compare)
        for operation in (*request.then, *request.otherwise):
            yield from accesses(operation)
    else:
        yield from ((right, prefix_of(KEYSPACE) + key) for right, key in _etcd_accesses(request, response))


def _etcd_accesses(request: Any, response: Any) -> Iterator[tuple[str, bytes]]:
    """Yield the accesses of a call of etcd's API. The empty key stands for the whole keyspace."""
    if isinstance(response, etcd_pb2.EtcdWatchResponse):
        yield from ((READ, event.kv.key) for event in response.events)
    for part in parts(request):
        if isinstance(part, etcd_pb2.EtcdPutRequest):
            yield WRITE, part.key
        elif isinstance(part, etcd_pb2.EtcdDeleteRangeRequest):
            yield from ((WRITE, key) for key in _ends_of(part))
        elif isinstance(part, etcd_pb2.EtcdRangeRequest):
            yield from ((READ, key) for key in _ends_of(part))
        elif isinstance(part, etcd_pb2.EtcdTxnRequest):
            yield from ((READ, key) for compare in part.compare for key in _ends_of(compare))
        elif isinstance(part, etcd_pb2.EtcdCompactionRequest):
            yield WRITE, b""
        elif isinstance(part, etcd_pb2.EtcdHashRequest):
            yield READ, b""


def _ends_of(request: Any) -> list[bytes]:
    """Return the first key of a range, and one just below its end."""
    end = request.range_end
    if not end:
        return [request.key]
    return [request.key, b"\xff" if end == NO_END else end[:-1] + bytes([end[-1] - 1, 0xFF])]


def denial_reason(
    rules: access_pb2.AccessRules, token_id: str, wall_ms: int, request: Any, response: Any
) -> str:
    """Return why the holder of a token must not get the response, or "" if it may."""
    token = next((candidate for candidate in rules.tokens if candidate.id == token_id), None)
    if token is None:
        return "the token is revoked"
    if wall_ms > token.expires_ms:
        return "the token has expired"
    names = [name for user in rules.users if user.name == token.user for name in user.roles]
    if "admin" in names:
        return ""
    roles = [role for role in rules.roles if role.name in names]
    writable = tuple(prefix for role in roles for prefix in role.write)
    allowed = {WRITE: writable, READ: writable + tuple(prefix for role in roles for prefix in role.read)}
    denied = [
        (permission, key)
        for permission, key in accesses(request, response)
        if not key.startswith(allowed[permission])
    ]
    return f"{token.user} lacks the permissions {denied}" if denied else ""


def watch_call(sim: SimNode, metadata: Pairs, request: Any) -> Callable[[Any], None] | None:
    """Return the check for the response of a call that arrives now, or None if the call has no token.

    Expiry is checked against the node's wall clock at arrival, because a call in flight may outlive its token
    by 0.1 s.
    """
    authorization = dict(metadata).get("authorization") or dict(metadata).get("token")
    if not isinstance(authorization, str) or sim.node is None:
        return None
    if isinstance(request, access_pb2.ChangeAccessRequest):
        return None  # Its response holds no data, and an admin may revoke its own token.
    node = sim.node
    token_id = authorization.split("_")[1]
    arrived_ms = sim.wall_ms()
    # The server removes the denied operations from a batch.
    original = request and type(request).FromString(request.SerializeToString())

    def check(response: Any) -> None:
        sim.world.counts["answers checked against the access rules"] += 1
        if reason := denial_reason(node.map.access, token_id, arrived_ms, original, response):
            sim.world.violate(
                REVOKED_RIGHTS, f"{sim.name} sent a {type(response).__name__} for token {token_id}: {reason}"
            )

    return check

"""The access policy of every gRPC method. A method that is missing from the table is denied.

Invariant 27: nothing is read, locked, written or disclosed for an unauthorized caller. A rule therefore
inspects only the caller and the request, never stored data, and runs before the service sees the request.

Requests are not yet validated at that point. If one has a key both as bytes and as text, the rule checks the
bytes, and validation rejects the request afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from kvapi.v1 import kv_pb2
from kvcommon.key_text import quote_key
from kvcommon.lease_ids import OWNER_SHIFT
from kvcommon.member_names import node_of
from kvnode import limits
from kvnode.api.validation import kv, txn
from kvnode.codec.messages import (
    BatchOperation,
    BatchRequest,
    Compare,
    DeletePrefixRequest,
    DeleteRequest,
    GetRequest,
    IncrementRequest,
    KeyspaceRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from kvnode.errors import PermissionDenied, Unavailable
from kvnode.peer.header import header_of
from kvnode.peer.rpcs import PEER_RPCS
from kvnode.routing.ranges import range_bounds
from kvnode.security.audit import CHANGE, WRITE
from kvnode.security.principal import Principal, covers
from kvnode.shard.keyspace.kinds import Access, access_of
from kvnode.shard.keyspace.requests import Footprint

Rule = Callable[[Principal, Any], None]
"""A check of one request, which raises the error of `denied` if the caller may not make it."""


class MethodPolicy(NamedTuple):
    """The requirements for calling one method."""

    permission: str = ""
    """The required field of `Permissions`. If it is empty, any authenticated caller qualifies."""
    rule: Rule | None = None
    """An additional check of each request."""
    audited: str = ""
    """The audit event for calls of the method, or an empty string if they are not audited."""


def key_of(request: PutRequest | GetRequest | DeleteRequest | IncrementRequest | Compare) -> bytes:
    """Return the key of a request, from either its bytes form or its text form."""
    return _either(request.key, request.key_text)


def _either(value: bytes, text: str) -> bytes:
    return value if len(value) else text.encode()


def denied(caller: Principal, action: str) -> PermissionDenied | Unavailable:
    """Return the error for a denied action. `action` completes the sentence "CALLER may not ..."."""
    # The node is not a member. A retryable error makes the clients that it forwards for try another node.
    if caller.kind == "node" and not caller.permissions.read:
        return Unavailable(
            f"{caller.name} is not a member of the cluster according to the node it called; use another node"
        )
    return PermissionDenied(f"{caller} may not {action}", caller=caller, credential=caller.credential)


def _read(caller: Principal, key: bytes) -> None:
    if not key.startswith(caller.permissions.read):
        raise denied(caller, f"read key {quote_key(key)}")


def _write(caller: Principal, key: bytes) -> None:
    if not key.startswith(caller.permissions.write):
        raise denied(caller, f"write key {quote_key(key)}")


def _change(caller: Principal, request: DeleteRequest | IncrementRequest) -> None:
    _write(caller, key_of(request))


def prefix_of(request: DeletePrefixRequest | RangeRequest) -> bytes:
    """Return the prefix of a request, from either its bytes form or its text form."""
    return _either(request.prefix, request.prefix_text)


def _delete_prefix(caller: Principal, request: DeletePrefixRequest) -> None:
    prefix = prefix_of(request)
    if not prefix.startswith(caller.permissions.write):
        raise denied(caller, f"delete all keys with the prefix {quote_key(prefix)}")


def _get(caller: Principal, request: GetRequest) -> None:
    key = key_of(request)
    _read(caller, key)
    if request.turn is not None and not request.turn.over and not key.startswith(caller.permissions.write):
        request.turn = None  # A caller that cannot write the key must not delay those that can.


def _put(caller: Principal, request: PutRequest) -> None:
    _write(caller, key_of(request))
    # `keep_ttl` may keep another user's lease on the key. That is safe, because it neither extends the lease
    # nor attaches another key to it.
    if request.lease:
        _require_lease_owner(caller, [request.lease])
    if request.new_lease is not None and caller.kind == "user":
        request.new_lease.owner = caller.number


def _range(caller: Principal, request: Any) -> None:
    """Require read permission for the whole range. The page token is ignored, because it only narrows it."""
    bounds = RangeRequest(
        prefix=_either(request.prefix, request.prefix_text),
        start=_either(request.start, request.start_text),
        end=_either(request.end, request.end_text),
    )
    start, end = range_bounds(bounds)
    if not caller.permissions.reads_between(start, end):
        if start.startswith((b"lock/{", b"barrier/{")):
            raise denied(caller, f"use {quote_key(start)}; grant one of its roles `--lock` for that name")
        until = "onwards" if end is None else f"to {quote_key(end)}"
        raise denied(
            caller,
            f"read all keys from {quote_key(start)} {until}; "
            "limit the range to one prefix that its roles can read",
        )


def authorize_operation(caller: Principal, item: BatchOperation) -> None:
    """Authorize one operation of a batch or a transaction."""
    kind, request = txn.request_of(item)
    if request is not None:
        OPERATIONS[kind](caller, request)


def _batch(caller: Principal, request: BatchRequest) -> None:
    kv.check_batch(request)
    for item in request.operations:
        authorize_operation(caller, item)


def _txn(caller: Principal, request: TxnRequest) -> None:
    txn.check_size(request)
    for compare in request.compare:
        _read(caller, key_of(compare))
    for item in request.then + request.otherwise:
        authorize_operation(caller, item)


def _watch(caller: Principal, request: kv_pb2.WatchRequest) -> None:
    if request.stop or request.grant:
        return
    if key := _either(request.key, request.key_text):
        _read(caller, key)
    else:
        _range(caller, request)


def _grant(caller: Principal, request: kv_pb2.GrantRequest) -> None:
    _write(caller, _either(request.key, request.key_text))
    if caller.kind == "user":
        request.owner = caller.number


def may_use_lease(caller: Principal, lease: int) -> bool:
    """Return True if the caller owns the lease and may still write, or may write every key."""
    return b"" in caller.permissions.write or (
        bool(caller.permissions.write) and lease >> OWNER_SHIFT == caller.number
    )


def _require_lease_owner(caller: Principal, leases: Sequence[int]) -> None:
    for lease in leases[: limits.RENEW_LEASES_MAX]:  # Validation rejects a longer list.
        if not may_use_lease(caller, lease):
            raise denied(
                caller, f"use lease {lease}: this requires owning the lease and having write permission"
            )


def _renew(caller: Principal, request: kv_pb2.RenewRequest) -> None:
    _require_lease_owner(caller, request.leases)
    keys = request.keys
    if len(keys) <= limits.RENEW_KEYS_MAX:  # Validation rejects a longer list.
        # Even the time that reading a key takes reveals its size. A denial would cost the caller its leases.
        for position in reversed(range(len(keys))):
            if not keys[position].key.startswith(caller.permissions.read):
                del keys[position]


def _revoke(caller: Principal, request: kv_pb2.RevokeRequest) -> None:
    _require_lease_owner(caller, [request.lease])
    request.allowed_prefixes[:] = _allowed_prefixes(b"", caller.permissions.write)


def _allowed_prefixes(whole: bytes, prefixes: tuple[bytes, ...]) -> list[bytes]:
    """Return the caller's prefixes, or none if they cover `whole`, the prefix of all keys in question."""
    return [] if whole.startswith(prefixes) else list(prefixes)


def _keyspace(caller: Principal, request: KeyspaceRequest) -> None:
    """Check the native keys that a request may touch, and state whose leases it may use."""
    permissions = caller.permissions
    access = access_of(request)
    if access is Access.ADMIN or access is Access.LIST:
        if access is Access.ADMIN or not (permissions.operate or b"" in permissions.read):
            raise denied(caller, "list or change keyspaces: these require --operator and the role admin")
        return
    footprint = Footprint(request)
    for key in footprint.puts:
        _write(caller, key)
    for intervals, prefixes, action in (
        (footprint.reads, permissions.read, "read"),
        (footprint.deletes, permissions.write, "delete"),
    ):
        for start, end in intervals:
            if not covers(prefixes, start, end):
                raise denied(caller, f"{action} all keys from {quote_key(start)} to {quote_key(end or b'')}")
    prefix = footprint.prefix
    needed = (
        permissions.write if access is Access.WRITE_ANY or access is Access.WRITE_ALL else permissions.read
    )
    is_allowed = prefix.startswith(needed)
    if access is not Access.READ_ALL and access is not Access.WRITE_ALL:
        is_allowed = is_allowed or any(own.startswith(prefix) for own in needed)
    if not is_allowed and not (access is Access.DESCRIBE and permissions.operate):
        raise denied(
            caller, f"make this request, because its roles do not cover the prefix {quote_key(prefix)}"
        )
    request.owner = caller.number if caller.kind == "user" else 0
    request.own_leases_only = not prefix.startswith(permissions.write)
    if request.lease_time_to_live is not None:
        request.own_leases_only = request.lease_time_to_live.keys and not prefix.startswith(permissions.read)
        request.allowed_prefixes = _allowed_prefixes(prefix, permissions.read)
    elif request.lease_revoke is not None:  # Native puts may have attached keys outside the keyspace.
        request.allowed_prefixes = _allowed_prefixes(b"", permissions.write)
    elif request.lease_keep_alive is not None or footprint.attaches_keys:
        request.allowed_prefixes = _allowed_prefixes(prefix, permissions.write)
    # The id may be that of an ended lease, whose holder would take the new lease for its own (invariant 19).
    if request.lease_grant is not None and request.lease_grant.ID and request.own_leases_only:
        raise denied(
            caller,
            f"choose the lease id {request.lease_grant.ID}: this requires write permission for the whole "
            "keyspace; send the id 0, and the server assigns one",
        )


def _read_all(caller: Principal, request: Any) -> None:
    if b"" not in caller.permissions.read:
        raise denied(
            caller, "call this method, which can reveal any key: this requires a role with --read ''"
        )


def _sender(caller: Principal, request: Any) -> None:
    sender = header_of(request).from_node
    if node_of(sender) != caller.name:
        raise PermissionDenied(f"{caller} may not send messages as node {sender[:64]!r}")


def _service(name: str, **policies: MethodPolicy) -> dict[str, MethodPolicy]:
    return {f"/{name}/{method}": policy for method, policy in policies.items()}


OPERATIONS: Mapping[str, Rule] = {
    "put": _put,
    "get": _get,
    "delete": _change,
    "increment": _change,
    "range": _range,
}
UNAUTHENTICATED_METHOD = "/grpc.health.v1.Health/Check"
"""The only method that needs no authentication."""
AUTHENTICATED = MethodPolicy()
OPERATE = MethodPolicy("operate")
READ_ALL = MethodPolicy(rule=_read_all)
ADMINISTER = MethodPolicy("admin", audited=CHANGE)
DENY_ALL = MethodPolicy("denied")
POLICIES: Mapping[str, MethodPolicy] = {
    **_service(
        "kvapi.v1.KV",
        Put=MethodPolicy(rule=_put, audited=WRITE),
        Get=MethodPolicy(rule=_get),
        Delete=MethodPolicy(rule=_change, audited=WRITE),
        DeletePrefix=MethodPolicy(rule=_delete_prefix, audited=WRITE),
        Increment=MethodPolicy(rule=_change, audited=WRITE),
        Range=MethodPolicy(rule=_range),
        Batch=MethodPolicy(rule=_batch, audited=WRITE),
        Txn=MethodPolicy(rule=_txn, audited=WRITE),
        Operation=MethodPolicy("write"),
        Watch=MethodPolicy(rule=_watch),
        Grant=MethodPolicy(rule=_grant),
        Renew=MethodPolicy(rule=_renew),
        Revoke=MethodPolicy(rule=_revoke, audited=WRITE),
        Leases=READ_ALL,
    ),
    **_service(
        "kvapi.v1.Keyspaces",
        Keyspace=MethodPolicy(rule=_keyspace, audited=WRITE),
        KeepAlive=MethodPolicy(rule=_keyspace),
        ChangeKeyspace=ADMINISTER,
    ),
    **_service(
        "kvapi.v1.Cluster",
        **dict.fromkeys(("Locate", "Topology", "Members"), AUTHENTICATED),
        **dict.fromkeys(
            ("Status", "Events", "Stats", "Latency", "Availability", "Nodes", "SplitStatus"), OPERATE
        ),
        History=OPERATE,  # The handler omits the keys and users unless the caller may read all keys.
        **dict.fromkeys(
            ("TransferLeadership", "ResolveTransaction", "Compact"), MethodPolicy("operate", audited=CHANGE)
        ),
        **dict.fromkeys(("Superseded", "Transactions", "Traces"), READ_ALL),
        Activity=AUTHENTICATED,  # The handler omits what the caller may not see.
        ChangeMembers=ADMINISTER,
        Quarantined=MethodPolicy("admin"),
        DiscardQuarantined=ADMINISTER,
    ),
    **_service(
        "kvapi.v1.Access", WhoAmI=AUTHENTICATED, ListAccess=MethodPolicy("admin"), ChangeAccess=ADMINISTER
    ),
    **_service(
        "kvapi.v1.Backup",
        BeginBackup=MethodPolicy(rule=_read_all, audited=CHANGE),
        ReadBackup=READ_ALL,
        KeepBackup=READ_ALL,
        EndBackup=READ_ALL,
        RecordBackup=MethodPolicy(rule=_read_all, audited=CHANGE),
    ),
    **_service(
        "kvapi.v1.Fault",
        InjectFault=ADMINISTER,
        Heal=ADMINISTER,
        AdvanceLeaseTime=ADMINISTER,
        ListFaults=OPERATE,
    ),
    **_service("grpc.health.v1.Health", Watch=AUTHENTICATED, List=AUTHENTICATED),
    **_service("grpc.reflection.v1alpha.ServerReflection", ServerReflectionInfo=AUTHENTICATED),
    **{f"/{rpc.service}/{rpc.name}": MethodPolicy("peer", _sender) for rpc in PEER_RPCS.values()},
}
REQUIREMENTS = {
    "write": "this requires a role with write permission",
    "operate": "this requires a role with --operator",
    "admin": "this requires the role admin",
    "peer": "only nodes may call it",
    "denied": "the method has no access policy",
}

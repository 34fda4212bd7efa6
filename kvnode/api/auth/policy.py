"""Who may call what: one table over every method of every service. A method without a row is refused.

Invariant 27: nothing is read, locked, written or told for who may not. So a rule looks at the caller and the request alone,
never at what is stored, and `door` asks it before a service sees the request. Requests are not validated yet: where one has a
key both as bytes and as text, the rule sees the first, and validation refuses it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from kvapi.v1 import kv_pb2
from kvcommon.lease_ids import OWNER_SHIFT
from kvnode import limits
from kvnode.api.validation import kv, txn
from kvnode.errors import PermissionDenied, Unavailable
from kvnode.peer.rpcs import PEER_RPCS
from kvnode.protocol.placement.cluster_map import node_of
from kvnode.routing.ranges import range_bounds
from kvnode.security.audit import CHANGE, WRITE
from kvnode.security.principal import Principal

Rule = Callable[[Principal, Any], None]
"""Raises `PermissionDenied`."""
WRITES = ("put", "delete", "increment")
WRITE_REQUESTS = (
    *(kv_pb2.PutRequest, kv_pb2.DeleteRequest, kv_pb2.IncrementRequest),
    *(kv_pb2.GrantRequest, kv_pb2.RenewRequest, kv_pb2.RevokeRequest),
)
SHOWN_SIZE_BYTES_MAX = limits.KEY_SIZE_BYTES_MAX


class MethodPolicy(NamedTuple):
    """Of one method."""

    right: str = ""
    """The field of `Permissions` that it takes; empty: whoever is known may call it."""
    rule: Rule | None = None
    """What is asked of each request besides."""
    audited: str = ""
    """As which event."""


def key_of(request: Any, field: str = "key") -> bytes:
    """From whichever of its two fields has it."""
    key: bytes = getattr(request, field) or getattr(request, f"{field}_text").encode()
    return key


def denied(caller: Principal, what: str) -> PermissionDenied | Unavailable:
    """The error for what the caller may not do."""
    if caller.kind == "node" and not caller.rights.read:  # (Its clients shall go elsewhere.)
        return Unavailable(
            f"{caller.name} is no member of the cluster, as far as is known here; use another node"
        )
    return PermissionDenied(f"{caller} may not {what}", caller=caller, credential=caller.credential)


def _read(caller: Principal, request: Any) -> None:
    if not (key := key_of(request)).startswith(caller.rights.read):
        raise denied(caller, f"read key {key[:SHOWN_SIZE_BYTES_MAX]!r}")


def _write(caller: Principal, request: Any) -> None:
    if not (key := key_of(request)).startswith(caller.rights.write):
        raise denied(caller, f"write key {key[:SHOWN_SIZE_BYTES_MAX]!r}")


def _get(caller: Principal, request: kv_pb2.GetRequest) -> None:
    _read(caller, request)
    if (
        request.HasField("turn")
        and not request.turn.over
        and not key_of(request).startswith(caller.rights.write)
    ):
        request.ClearField("turn")  # Who cannot write the key keeps nobody waiting who can.


def _put(caller: Principal, request: kv_pb2.PutRequest) -> None:
    _write(caller, request)
    # `keep_ttl` may keep another user's lease on the key: it neither extends that lease nor attaches another key to it.
    if request.lease:
        _own(caller, [request.lease])


def _range(caller: Principal, request: Any) -> None:
    """(A page's token can only narrow it.)"""
    bounds = kv_pb2.RangeRequest(
        prefix=key_of(request, "prefix"), start=key_of(request, "start"), end=key_of(request, "end")
    )
    start, end = range_bounds(bounds)
    if not caller.rights.reads_between(start, end):
        until = "on" if end is None else f"to {end[:SHOWN_SIZE_BYTES_MAX]!r}"
        raise denied(
            caller,
            f"read all keys from {start[:SHOWN_SIZE_BYTES_MAX]!r} {until}; ask for one prefix of its roles",
        )


def operation(caller: Principal, one: kv_pb2.BatchOperation) -> None:
    """The rule of a part of a batch or a transaction."""
    if (which := one.WhichOneof("operation")) is not None:
        OPERATIONS[which](caller, getattr(one, which))


def may_write(request: Any) -> bool:
    """Return True if a request of the service `KV` can change data."""
    if isinstance(request, kv_pb2.BatchRequest):
        return any(one.WhichOneof("operation") in WRITES for one in request.operations)
    if isinstance(request, kv_pb2.TxnRequest):
        return any(one.WhichOneof("operation") in WRITES for one in (*request.then, *request.otherwise))
    return isinstance(request, WRITE_REQUESTS)


def _batch(caller: Principal, request: kv_pb2.BatchRequest) -> None:
    kv.check_batch(request)
    for one in request.operations:
        operation(caller, one)


def _txn(caller: Principal, request: kv_pb2.TxnRequest) -> None:
    txn.check_size(request)
    for compare in request.compare:
        _read(caller, compare)
    for one in (*request.then, *request.otherwise):
        operation(caller, one)


def _watch(caller: Principal, request: kv_pb2.WatchRequest) -> None:
    if not (request.stop or request.grant):
        (_read if key_of(request) else _range)(caller, request)


def _grant(caller: Principal, request: kv_pb2.GrantRequest) -> None:
    _write(caller, request)
    if caller.kind == "user":
        request.owner = caller.number


def may_use_lease(caller: Principal, lease: int) -> bool:
    """Return True if the caller owns the lease and may still write, or may write every key."""
    return b"" in caller.rights.write or (bool(caller.rights.write) and lease >> OWNER_SHIFT == caller.number)


def _own(caller: Principal, leases: Sequence[int]) -> None:
    for lease in leases[: limits.RENEW_LEASES_MAX]:  # Validation refuses a longer list.
        if not may_use_lease(caller, lease):
            raise denied(caller, f"use lease {lease}: that takes its owner, with the right to write")


def _read_all(caller: Principal, request: Any) -> None:
    if b"" not in caller.rights.read:
        raise denied(caller, "see this, which shows everybody's keys: that takes a role with --read ''")


def _sender(caller: Principal, request: Any) -> None:
    if node_of(request.message.from_node) != caller.name:
        raise PermissionDenied(f"{caller} may not speak as {request.message.from_node[:64]!r}")


def _service(name: str, **rows: MethodPolicy) -> dict[str, MethodPolicy]:
    return {f"/{name}/{method}": row for method, row in rows.items()}


OPERATIONS: Mapping[str, Rule] = {
    "put": _put,
    "get": _get,
    "delete": _write,
    "increment": _write,
    "range": _range,
}
UNAUTHENTICATED_METHOD = "/grpc.health.v1.Health/Check"
"""The one method for which nobody is asked who they are."""
KNOWN = MethodPolicy()
OPERATE = MethodPolicy("operate")
READ_ALL = MethodPolicy(rule=_read_all)
ADMINISTER = MethodPolicy("admin", audited=CHANGE)
DENY_ALL = MethodPolicy("nobody")
POLICIES: Mapping[str, MethodPolicy] = {
    **_service(
        "kvapi.v1.KV",
        Put=MethodPolicy(rule=_put, audited=WRITE),
        Get=MethodPolicy(rule=_get),
        Delete=MethodPolicy(rule=_write, audited=WRITE),
        Increment=MethodPolicy(rule=_write, audited=WRITE),
        Range=MethodPolicy(rule=_range),
        Batch=MethodPolicy(rule=_batch, audited=WRITE),
        Txn=MethodPolicy(rule=_txn, audited=WRITE),
        Operation=MethodPolicy("write"),
        Watch=MethodPolicy(rule=_watch),
        Grant=MethodPolicy(rule=_grant),
        Renew=MethodPolicy(rule=lambda caller, request: _own(caller, request.leases)),
        Revoke=MethodPolicy(rule=lambda caller, request: _own(caller, [request.lease]), audited=WRITE),
        Leases=READ_ALL,
    ),
    **_service(
        "kvapi.v1.Cluster",
        **dict.fromkeys(("Locate", "Topology", "Members"), KNOWN),
        **dict.fromkeys(("Status", "Events", "Stats", "Latency", "Availability", "Nodes"), OPERATE),
        **dict.fromkeys(
            ("TransferLeadership", "ResolveTransaction", "Compact"), MethodPolicy("operate", audited=CHANGE)
        ),
        **dict.fromkeys(("Superseded", "Transactions", "Traces"), READ_ALL),
        ChangeMembers=ADMINISTER,
    ),
    **_service("kvapi.v1.Access", WhoAmI=KNOWN, ListAccess=MethodPolicy("admin"), ChangeAccess=ADMINISTER),
    **_service(
        "kvapi.v1.Backup",
        BeginBackup=MethodPolicy(rule=_read_all, audited=CHANGE),
        ReadBackup=READ_ALL,
        KeepBackup=READ_ALL,
        EndBackup=READ_ALL,
    ),
    **_service("kvapi.v1.Fault", InjectFault=ADMINISTER, Heal=ADMINISTER, ListFaults=OPERATE),
    **_service("grpc.health.v1.Health", Watch=KNOWN, List=KNOWN),
    **_service("grpc.reflection.v1alpha.ServerReflection", ServerReflectionInfo=KNOWN),
    **{f"/{rpc.service}/{rpc.name}": MethodPolicy("peer", _sender) for rpc in PEER_RPCS.values()},
}
LACKS = {
    "write": "that takes a role that writes",
    "operate": "that takes a role with --operator",
    "admin": "that takes the role admin",
    "peer": "only nodes do",
    "nobody": "nobody may",
}

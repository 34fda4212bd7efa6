"""Reads etcd's users and roles, and copies them as the keyspace's own.

Invariant: a copied role allows nothing that etcd's role forbids. Roles here consist of prefixes, and writing
includes reading, so a permission of another form is left out and reported.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvapi.v1 import access_pb2
from kvapi.v1 import etcd_pb2 as pb
from kvapi.v1.access_pb2_grpc import AccessStub
from kvcommon.key_text import quote_key
from kvcommon.keyspaces import prefix_of
from kvctl.migration.etcd_cluster import EtcdCluster
from kvctl.remote.keyspaces import KeyspaceClient

ROOT_ROLE = "root"
NAME_SIZE_MAX = 128
ACCESS_TEXTS = {
    pb.EtcdPermission.READ: "read",
    pb.EtcdPermission.WRITE: "write, but not read,",
    pb.EtcdPermission.READWRITE: "read and write",
}


@dataclass
class CopiedRules:
    """etcd's users and roles in their native form."""

    roles: list[access_pb2.AccessRole] = field(default_factory=list)
    users: list[access_pb2.AccessUser] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    """A sentence for each user, role or permission that cannot be expressed."""


def prefix_of_range(key: bytes, range_end: bytes) -> bytes | None:
    """Return the prefix that matches exactly the keys of one of etcd's ranges, or None if there is none."""
    if range_end == b"\0" and key == b"\0":
        return b""
    stem = key.rstrip(b"\xff")
    end = stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"
    return key if range_end == end else None


def convert_role(
    keyspace: str, name: str, permissions: Sequence[pb.EtcdPermission]
) -> tuple[access_pb2.AccessRole, list[pb.EtcdPermission]]:
    """Return the native role, and the permissions that it does not cover."""
    if name == ROOT_ROLE:
        permissions = [pb.EtcdPermission(permType=pb.EtcdPermission.READWRITE, range_end=b"\0")]
    found = [(each, prefix_of_range(each.key, each.range_end)) for each in permissions]
    read = [prefix for each, prefix in found if prefix is not None and each.permType != each.WRITE]
    write = [
        prefix
        for each, prefix in found
        if prefix is not None and each.permType != each.READ and _covers(read, each)
    ]
    role = access_pb2.AccessRole(
        name=f"{keyspace}/{name}",
        read=[prefix_of(keyspace) + prefix for prefix in sorted(set(read).difference(write))],
        write=[prefix_of(keyspace) + prefix for prefix in sorted(set(write))],
    )
    return role, [
        each for each in permissions if not _covers(read if each.permType == each.READ else write, each)
    ]


def _covers(prefixes: Sequence[bytes], permission: pb.EtcdPermission) -> bool:
    key, end = permission.key, permission.range_end
    return any(
        key.startswith(prefix)
        and (not end or prefix_of_range(prefix, end) is not None or end.startswith(prefix))
        and (end != b"\0" or not prefix.strip(b"\xff"))
        for prefix in prefixes
    )


def read_rules(source: EtcdCluster, keyspace: str) -> CopiedRules:
    """Read and convert etcd's users and roles."""
    rules = CopiedRules()

    def details(kind: str, response: Any) -> dict[str, Any]:
        names = []
        for name in source.call(f"Auth/{kind}List", pb.EtcdEmptyRequest(), pb.EtcdAuthNamesResponse).names:
            if name.isprintable() and 0 < len(name) <= NAME_SIZE_MAX:
                names.append(name)
            else:
                rules.left_out.append(
                    f"{kind.lower()} {name[:40]!r} needs a name of 1 to {NAME_SIZE_MAX} printable characters"
                )
        requests = [pb.EtcdAuthGetRequest(name=name) for name in names]
        return dict(zip(names, source.call_all(f"Auth/{kind}Get", requests, response), strict=True))

    # etcd lets users have the role root even if no role of that name was created.
    roles = {ROOT_ROLE: pb.EtcdAuthRoleGetResponse(), **details("Role", pb.EtcdAuthRoleGetResponse)}
    for name, found in roles.items():
        role, uncovered = convert_role(keyspace, name, found.perm)
        rules.roles.append(role)
        rules.left_out += [f"role {name} may {_permission_text(each)}" for each in uncovered]
    for name, found in details("User", pb.EtcdAuthNamesResponse).items():
        own = [f"{keyspace}/{role}" for role in found.names if role in roles]
        rules.users.append(access_pb2.AccessUser(name=f"{keyspace}/{name}", roles=own))
    return rules


def _permission_text(permission: pb.EtcdPermission) -> str:
    key = quote_key(permission.key)
    if not permission.range_end:
        keys = f"the single key {key}"
    elif permission.range_end == b"\0":
        keys = f"all keys from {key} on"
    else:
        keys = f"the keys from {key} up to {quote_key(permission.range_end)}"
    return f"{ACCESS_TEXTS[permission.permType]} {keys}"


def _call_access(keyspace: KeyspaceClient, method: str, request: Any) -> Any:
    def send(stub: Any, timeout_s: float) -> Any:
        return getattr(stub, method)(request, timeout=timeout_s)

    is_change = method == "ChangeAccess"
    return keyspace.call_admin(lambda admin: admin.any(send, AccessStub, is_change=is_change))[1]


def list_rules(keyspace: KeyspaceClient) -> access_pb2.AccessRules:
    """Return the access rules of the kvnode cluster."""
    request = access_pb2.ListAccessRequest()
    rules: access_pb2.AccessRules = _call_access(keyspace, "ListAccess", request).rules
    return rules


def copy_rules(keyspace: KeyspaceClient, wanted: CopiedRules, report: Callable[[str], None]) -> None:
    """Make the keyspace's users and roles those of etcd. Users keep their passwords and other roles."""

    def change(**fields: Any) -> None:
        _call_access(keyspace, "ChangeAccess", access_pb2.ChangeAccessRequest(**fields))

    prefix = f"{keyspace.name}/"
    current = list_rules(keyspace)
    users = {user.name: list(user.roles) for user in current.users if user.name.startswith(prefix)}
    for role in wanted.roles:
        if role not in current.roles:
            change(set_role=role)
    for user in wanted.users:
        before = users.pop(user.name, None)
        roles = [*user.roles, *(role for role in before or () if not role.startswith(prefix))]
        if before is None or set(before) != set(roles):
            change(set_user={"name": user.name, "roles": roles})
    for name in users:
        change(delete_user=name)
        report(f"deleted user {name}, which etcd does not have")

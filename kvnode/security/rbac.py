"""Role-based access control: pure functions that evaluate and change the users, roles and tokens.

The access rules are stored in the cluster map. A user `KEYSPACE/NAME` belongs to one keyspace, and no role
gives it a permission outside of it (invariant 60).
"""

from __future__ import annotations

import re
from operator import attrgetter
from typing import Any

from kvapi.v1.access_pb2 import (
    AccessPassword,
    AccessRole,
    AccessRules,
    AccessToken,
    AccessUser,
    ChangeAccessRequest,
    UserNames,
)
from kvcommon.keyspaces import NAME_PATTERN, prefix_of
from kvcommon.lease_ids import MIGRATED_OWNER, OWNER_MAX
from kvnode.errors import ChangeRefused, InvalidRequest, PermissionDenied
from kvnode.rules import KEY_SIZE_BYTES_MAX
from kvnode.security.principal import ALL, Permissions

ADMIN = "admin"
"""The built-in user and role. They exist from bootstrap, so they cannot be claimed by a race or deleted."""
ADMIN_USER = AccessUser(name=ADMIN, roles=[ADMIN])
ADMIN_ROLE = AccessRole(name=ADMIN, write=ALL, operate=True, admin=True)
USERS_MAX = 1_000
SIZE_BYTES_MAX = 256 * 1024
"""The total size of the access rules. They are part of the cluster map, which is always replaced as a whole.
"""
EXPIRED_KEPT_MS = 30 * 86_400_000
"""An expired token is kept at least this long, so that the error can say "expired" instead of "unknown"."""
EXPIRES_MS_MAX = 221_845_391_999_999
"""The latest expiry of a token, which is before the year 9000."""
ETCD_NAME_SIZE_MAX = 128
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,62}")


def keyspace_of(user: str) -> str:
    """Return the keyspace to which a user belongs, or "" for a user of the whole cluster."""
    keyspace, slash, _ = user.partition("/")
    return keyspace if slash else ""


def keyspaces_with_users(rules: AccessRules) -> set[str]:
    """Return the keyspaces that have users of their own, or whose ports stay closed after they had some."""
    return {*rules.closed_keyspaces, *(keyspace_of(user.name) for user in rules.users)} - {""}


def password_of(rules: AccessRules, user: str) -> AccessToken | None:
    """Return the token that stands for the user's password, or None."""
    return next((token for token in rules.tokens if token.from_password and token.user == user), None)


def user_of(rules: AccessRules, name: str) -> AccessUser | None:
    """Return the user with this name, or None."""
    return ADMIN_USER if name == ADMIN else next((user for user in rules.users if user.name == name), None)


def permissions_of(rules: AccessRules, user: AccessUser) -> Permissions:
    """Return the union of the permissions of the user's roles, within the user's keyspace if it has one."""
    granted = _union([role for role in (ADMIN_ROLE, *rules.roles) if role.name in user.roles])
    keyspace = keyspace_of(user.name)
    return granted.within(prefix_of(keyspace)) if keyspace else granted


def _union(roles: list[AccessRole]) -> Permissions:
    if any(role.admin for role in roles):
        return Permissions(ALL, ALL, operate=True, admin=True)
    write = {prefix for role in roles for prefix in role.write}
    read = write | {prefix for role in roles for prefix in role.read}
    return Permissions(tuple(sorted(read)), tuple(sorted(write)), any(role.operate for role in roles))


def check_admin(rules: AccessRules, by: AccessToken) -> None:
    """Raise `PermissionDenied` unless the requester is still an admin under `rules`.

    The node that received the request may have authorized it under older rules.
    """
    if by.user:
        user = user_of(rules, by.user)
        if (
            user is None
            or not permissions_of(rules, user).admin
            or (by.id and all(other.id != by.id for other in rules.tokens))
        ):
            raise PermissionDenied(f"user {by.user[:64]} is no longer allowed to change the cluster")


def apply_change(rules: AccessRules, request: ChangeAccessRequest, now_ms: int) -> AccessRules:
    """Return the rules with the requested change applied, or `rules` itself if nothing changes.

    Raises:
        InvalidRequest: The request is malformed, or names an unknown user or role.
        ChangeRefused: The change is not allowed, or would exceed a limit.
    """
    kind = request.WhichOneof("change")
    if kind is None:
        raise InvalidRequest("change", "is required")
    updated = AccessRules()
    updated.CopyFrom(rules)
    _CHANGES[kind](updated, getattr(request, kind))
    if updated == rules:
        return rules
    # A wrong clock must not delete valid tokens, so expired tokens are kept until their space is needed.
    if updated.ByteSize() > SIZE_BYTES_MAX // 2:
        for token in [token.id for token in updated.tokens if token.expires_ms + EXPIRED_KEPT_MS < now_ms]:
            _revoke_token(updated, token)
    if len(updated.users) > USERS_MAX or updated.ByteSize() > max(SIZE_BYTES_MAX, rules.ByteSize()):
        raise ChangeRefused(
            f"the access rules are limited to at most {USERS_MAX} users and {SIZE_BYTES_MAX} bytes: delete "
            "users, roles or tokens first"
        )
    former = {user.name: user for user in rules.users}
    taken = _numbers_in_use(updated)
    for user in updated.users:
        is_affected = user.name == request.set_user.name or request.set_role.name in user.roles
        if is_affected and (before := former.get(user.name)) is not None:
            writes = permissions_of(updated, user).write
            if not all(prefix.startswith(writes) for prefix in permissions_of(rules, before).write):
                # Detach the user from its leases, which may have keys that it can no longer write.
                user.first_number = user.first_number or user.number
                user.number = _next_number(updated, taken)
    updated.epoch += 1
    return updated


def _set_role(rules: AccessRules, role: AccessRole) -> None:
    _check_name("set_role.name", role.name)
    if any(len(prefix) > KEY_SIZE_BYTES_MAX for prefix in (*role.read, *role.write)):
        raise InvalidRequest(
            "set_role", f"a prefix is longer than the maximum key size of {KEY_SIZE_BYTES_MAX} bytes"
        )
    _replace(rules.roles, "name", role.name, role)


def _delete_role(rules: AccessRules, name: str) -> None:
    _check_name("delete_role", name)
    if holders := [user.name for user in rules.users if name in user.roles]:
        raise ChangeRefused(
            f"role {name} is still assigned to {', '.join(holders[:9])}: remove it from them first with "
            "kvctl user set"
        )
    _replace(rules.roles, "name", name)


def _set_user(rules: AccessRules, user: AccessUser) -> None:
    _check_name("set_user.name", user.name)
    if unknown := set(user.roles) - {ADMIN, *(role.name for role in rules.roles)}:
        raise InvalidRequest(
            "set_user.roles", f"there is no role {min(unknown)[:64]!r}; create it with kvctl role set"
        )
    known = user_of(rules, user.name)
    number = _next_number(rules, _numbers_in_use(rules)) if known is None else known.number
    updated = AccessUser(name=user.name, roles=sorted(set(user.roles)), number=number)
    updated.first_number = 0 if known is None else known.first_number
    # Keep the suspension, so that a provisioning script cannot resume the user by accident.
    updated.suspended = known is not None and known.suspended
    _replace(rules.users, "name", user.name, updated)


def _resume_users(rules: AccessRules, users: UserNames) -> None:
    for user in rules.users:
        if user.name in users.names:
            user.suspended = False


def _numbers_in_use(rules: AccessRules) -> set[int]:
    return {number for user in rules.users for number in (user.number, user.first_number)}


def _next_number(rules: AccessRules, taken: set[int]) -> int:
    """Allocate a user number. Numbers are reused as late as possible, because old leases may still exist."""
    taken.update((rules.last_number, MIGRATED_OWNER))
    while rules.last_number in taken:
        rules.last_number = rules.last_number % OWNER_MAX + 1
    return rules.last_number


def _delete_user(rules: AccessRules, name: str) -> None:
    _check_name("delete_user", name)
    # A revocation must not give anyone more: without users, a port without TLS would be open.
    if keyspace_of(name) and user_of(rules, name) is not None:
        rules.closed_keyspaces[:] = sorted({*rules.closed_keyspaces, keyspace_of(name)})
    _replace(rules.users, "name", name)
    _replace(rules.tokens, "user", name)


def _open_port(rules: AccessRules, keyspace: str) -> None:
    if not NAME_PATTERN.fullmatch(keyspace):
        raise InvalidRequest("open_port", "must be the name of a keyspace")
    for user in rules.users:
        if keyspace_of(user.name) == keyspace:
            raise ChangeRefused(
                f"keyspace {keyspace} still has the user {user.name}: delete its users with kvctl user delete"
            )
    rules.closed_keyspaces[:] = [name for name in rules.closed_keyspaces if name != keyspace]


def _set_password(rules: AccessRules, request: AccessPassword) -> None:
    if not keyspace_of(request.user) or user_of(rules, request.user) is None:
        raise InvalidRequest(
            "set_password.user",
            f"no keyspace has the user {request.user[:200]!r}, and other users have no password; create it "
            "with: kvctl user set KEYSPACE/NAME ROLE",
        )
    if (former := password_of(rules, request.user)) is not None:
        if former.id == request.same_as:
            return
        _revoke_token(rules, former.id)
    _store_token(rules, request.token)


def _add_token(rules: AccessRules, token: AccessToken) -> None:
    if token.from_password or token.salt:
        raise InvalidRequest("add_token", "must not stand for a password; use set_password")
    _store_token(rules, token)


def _store_token(rules: AccessRules, token: AccessToken) -> None:
    if (
        not re.fullmatch("[0-9a-f]{12}", token.id)
        or len(token.sha256) != 32
        or not 0 < token.expires_ms <= EXPIRES_MS_MAX
    ):
        raise InvalidRequest(
            "add_token", "must have an id of 12 hexadecimal digits, a SHA-256 hash and an expiry time"
        )
    if user_of(rules, token.user) is None:
        raise InvalidRequest(
            "add_token.user", f"there is no user {token.user[:64]!r}; create it with kvctl user set"
        )
    if any(other.id == token.id and other != token for other in rules.tokens):
        raise ChangeRefused(f"another token has the id {token.id}")
    _replace(rules.tokens, "id", token.id, token)


def _revoke_token(rules: AccessRules, token: str) -> None:
    _replace(rules.tokens, "id", token)


def _check_name(field: str, name: str) -> None:
    if name == ADMIN:
        raise ChangeRefused(
            "the built-in admin user and role cannot be changed; to invalidate an admin certificate, run "
            "kvctl cert rotate"
        )
    keyspace, _, rest = name.partition("/")
    is_etcd_name = 0 < len(rest) <= ETCD_NAME_SIZE_MAX and rest.isprintable()
    if not _NAME.fullmatch(name) and not (is_etcd_name and NAME_PATTERN.fullmatch(keyspace)):
        raise InvalidRequest(
            field,
            "must be 1 to 63 letters, digits, '_', '.', '@' or '-', and begin with a letter or digit; or it "
            f"must be a keyspace's name, '/', and 1 to {ETCD_NAME_SIZE_MAX} printable characters",
        )


def _replace(messages: Any, field: str, value: str, by: Any = None) -> None:
    for index in reversed(range(len(messages))):
        if getattr(messages[index], field) == value:
            del messages[index]
    if by is not None:
        messages.append(by)
        messages.sort(key=attrgetter(field))


_CHANGES: dict[str, Any] = {
    "set_role": _set_role,
    "delete_role": _delete_role,
    "set_user": _set_user,
    "resume_users": _resume_users,
    "delete_user": _delete_user,
    "open_port": _open_port,
    "set_password": _set_password,
    "add_token": _add_token,
    "revoke_token": _revoke_token,
}

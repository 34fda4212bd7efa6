"""Users, roles and tokens as the cluster's map has them: what they amount to, and how they change. Pure."""

from __future__ import annotations

import re
from operator import attrgetter
from typing import Any

from kvapi.v1.access_pb2 import (
    AccessRole,
    AccessRules,
    AccessToken,
    AccessUser,
    ChangeAccessRequest,
    UserNames,
)
from kvcommon.lease_ids import OWNER_MAX
from kvnode import limits
from kvnode.errors import ChangeRefused, InvalidRequest, PermissionDenied
from kvnode.security.principal import ALL, Permissions

ADMIN = "admin"
"""A user and a role that exist from the founding on: nothing to race for, and nothing to lose."""
ADMIN_USER = AccessUser(name=ADMIN, roles=[ADMIN])
ADMIN_ROLE = AccessRole(name=ADMIN, write=ALL, operate=True, admin=True)
USERS_MAX = 1_000
SIZE_BYTES_MAX = 256 * 1024
"""Of all rules: they are part of the map, which is replaced whole."""
EXPIRED_KEPT_MS = 30 * 86_400_000
"""An expired token is kept at least this long, so that the error can say "expired" instead of "unknown"."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,62}")
_YEAR_9000_MS = 221_845_392_000_000


def user_of(rules: AccessRules, name: str) -> AccessUser | None:
    """The user of that name."""
    return ADMIN_USER if name == ADMIN else next((user for user in rules.users if user.name == name), None)


def rights_of(rules: AccessRules, user: AccessUser) -> Permissions:
    """Its roles together."""
    roles = [role for role in (ADMIN_ROLE, *rules.roles) if role.name in user.roles]
    if any(role.admin for role in roles):
        return Permissions(ALL, ALL, operate=True, admin=True)
    write = {prefix for role in roles for prefix in role.write}
    read = write | {prefix for role in roles for prefix in role.read}
    return Permissions(tuple(sorted(read)), tuple(sorted(write)), any(role.operate for role in roles))


def check_admin(rules: AccessRules, by: AccessToken) -> None:
    """Raises `PermissionDenied` for a wish that a node has let in by older rules than these."""
    if by.user:
        user = user_of(rules, by.user)
        if (
            user is None
            or not rights_of(rules, user).admin
            or (by.id and all(one.id != by.id for one in rules.tokens))
        ):
            raise PermissionDenied(f"user {by.user[:64]} may not change the cluster any more")


def changed(rules: AccessRules, request: ChangeAccessRequest, now_ms: int) -> AccessRules:
    """The next rules; the same ones if it is so already. Raises `InvalidRequest`, `ChangeRefused`."""
    kind = request.WhichOneof("change")
    if kind is None:
        raise InvalidRequest("change", "none is named")
    following = AccessRules()
    following.CopyFrom(rules)
    _CHANGES[kind](following, getattr(request, kind))
    if following == rules:
        return rules
    # A wrong clock must not cost tokens, so expired ones stay until their room is needed.
    if following.ByteSize() > SIZE_BYTES_MAX // 2:
        for token in [token.id for token in following.tokens if token.expires_ms + EXPIRED_KEPT_MS < now_ms]:
            _revoke_token(following, token)
    if len(following.users) > USERS_MAX or following.ByteSize() > max(SIZE_BYTES_MAX, rules.ByteSize()):
        raise ChangeRefused(
            f"there are at most {USERS_MAX} users, and {SIZE_BYTES_MAX} bytes of rules: delete some first"
        )
    for user in following.users:
        is_concerned = user.name == request.set_user.name or request.set_role.name in user.roles
        if is_concerned and (before := user_of(rules, user.name)) is not None:
            writes = rights_of(following, user).write
            if not all(prefix.startswith(writes) for prefix in rights_of(rules, before).write):
                user.number = _next_number(
                    following
                )  # Its leases may have keys that are not its own any more.
    following.epoch += 1
    return following


def _set_role(rules: AccessRules, role: AccessRole) -> None:
    _check_name("set_role.name", role.name)
    if any(len(prefix) > limits.KEY_SIZE_BYTES_MAX for prefix in (*role.read, *role.write)):
        raise InvalidRequest(
            "set_role",
            f"a prefix is longer than any key, which has at most {limits.KEY_SIZE_BYTES_MAX} bytes",
        )
    _replace(rules.roles, "name", role.name, role)


def _delete_role(rules: AccessRules, name: str) -> None:
    _check_name("delete_role", name)
    if holders := [user.name for user in rules.users if name in user.roles]:
        raise ChangeRefused(
            f"{name} is a role of {', '.join(holders[:9])}: take it from them first, by kvctl user set"
        )
    _replace(rules.roles, "name", name)


def _set_user(rules: AccessRules, user: AccessUser) -> None:
    _check_name("set_user.name", user.name)
    if unknown := set(user.roles) - {ADMIN, *(role.name for role in rules.roles)}:
        raise InvalidRequest(
            "set_user.roles", f"there is no role {min(unknown)[:64]!r}; kvctl role set makes one"
        )
    known = user_of(rules, user.name)
    number = _next_number(rules) if known is None else known.number
    following = AccessUser(name=user.name, roles=sorted(set(user.roles)), number=number)
    following.suspended = (
        known is not None and known.suspended
    )  # A provisioning script must not resume it unnoticed.
    _replace(rules.users, "name", user.name, following)


def _resume_users(rules: AccessRules, users: UserNames) -> None:
    for user in rules.users:
        if user.name in users.names:
            user.suspended = False


def _next_number(rules: AccessRules) -> int:
    """One returns as late as can be: its leases may still live."""
    taken = {rules.last_number, *(one.number for one in rules.users)}
    while rules.last_number in taken:
        rules.last_number = rules.last_number % OWNER_MAX + 1
    return rules.last_number


def _delete_user(rules: AccessRules, name: str) -> None:
    _check_name("delete_user", name)
    _replace(rules.users, "name", name)
    _replace(rules.tokens, "user", name)


def _add_token(rules: AccessRules, token: AccessToken) -> None:
    if (
        not re.fullmatch("[0-9a-f]{12}", token.id)
        or len(token.sha256) != 32
        or not 0 < token.expires_ms < _YEAR_9000_MS
    ):
        raise InvalidRequest("add_token", "it needs an id of 12 hexadecimal digits, a SHA-256, and an end")
    if user_of(rules, token.user) is None:
        raise InvalidRequest(
            "add_token.user", f"there is no user {token.user[:64]!r}; kvctl user set makes one"
        )
    if any(one.id == token.id and one != token for one in rules.tokens):
        raise ChangeRefused(f"another token has the id {token.id}")
    _replace(rules.tokens, "id", token.id, token)


def _revoke_token(rules: AccessRules, token: str) -> None:
    _replace(rules.tokens, "id", token)


def _check_name(field: str, name: str) -> None:
    if name == ADMIN:
        raise ChangeRefused(
            "the user and the role admin are as they are; a certificate of admin ends by kvctl cert rotate"
        )
    if not _NAME.fullmatch(name):
        raise InvalidRequest(field, "a name has up to 63 letters, digits, '_', '.', '@' or '-'")


def _replace(messages: Any, field: str, value: str, by: Any = None) -> None:
    for at in reversed(range(len(messages))):
        if getattr(messages[at], field) == value:
            del messages[at]
    if by is not None:
        messages.append(by)
        messages.sort(key=attrgetter(field))


_CHANGES: dict[str, Any] = {
    "set_role": _set_role,
    "delete_role": _delete_role,
    "set_user": _set_user,
    "resume_users": _resume_users,
    "delete_user": _delete_user,
    "add_token": _add_token,
    "revoke_token": _revoke_token,
}

"""The access control commands: `kvctl role`, `kvctl user`, `kvctl token` and `kvctl whoami`."""

from __future__ import annotations

import getpass
import hashlib
import secrets
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any

import typer

from kvcommon.times import DAY_MS, time_text
from kvctl.cli.errors import ExitCode, not_found, usage
from kvctl.cli.options import SECURITY, Context, app, command, command_group
from kvctl.cli.output import Notice, Part, Result
from kvctl.cli.stdio import read_input, standard_input
from kvctl.cli.table import Table

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the role or user.")]

roles = command_group("role", SECURITY, "Manage roles, which grant access to key prefixes.")
users = command_group("user", SECURITY, "Manage users and their roles.")
tokens = command_group(
    "token", SECURITY, "Manage bearer tokens, which authenticate users without a certificate."
)
HAS_FULL_KEYS = "the prefixes of a role are those of full keys"


def _call_access(context: Context, method: str, **fields: Any) -> Any:
    from kvapi.v1 import access_pb2, access_pb2_grpc

    request = getattr(access_pb2, f"{method}Request")(**fields)
    with context.admin() as admin:
        return admin.any(
            lambda stub, wait_s: getattr(stub, method)(request, timeout=wait_s),
            access_pb2_grpc.AccessStub,
            is_change=method == "ChangeAccess",
        )[1]


def _change(context: Context, message: str, missing: str = "", **change: Any) -> Result:
    """Apply a change to the access rules.

    If `missing` is set and nothing changed, report that message with exit code 1. An administrator who
    revokes access must notice a mistyped name.
    """
    response = _call_access(context, "ChangeAccess", **change)
    is_missing = bool(missing) and not response.changed
    parts: list[Part] = [missing if is_missing else message]
    if response.untold:
        consequence = "the old rules apply there until a node with the new rules becomes reachable"
        parts.append(Notice(f"{', '.join(response.untold)} did not confirm the change: {consequence}"))
    return Result(
        {"changed": response.changed, "unconfirmed": list(response.untold)},
        parts,
        ExitCode.NOT_FOUND if is_missing else ExitCode.OK,
    )


def _prefixes(context: Context, prefixes: Iterable[bytes]) -> str:
    return " ".join(context.encoding.encode(prefix) or "(all)" for prefix in prefixes) or "-"


def _permissions_row(context: Context, role: Any) -> list[object]:
    return [
        _prefixes(context, role.read),
        _prefixes(context, role.write),
        "admin" if role.admin else "operator" if role.operate else "-",
    ]


def _permissions_json(context: Context, role: Any) -> dict[str, Any]:
    prefixes = {kind: list(map(context.encoding.encode, getattr(role, kind))) for kind in ("read", "write")}
    return {**prefixes, "operator": role.operate, "admin": role.admin}


@command(app, "whoami", panel=SECURITY, takes_bytes=True)
def whoami(context: Context) -> Result:
    """Show your authenticated identity and your permissions."""
    context.ignore_namespace(HAS_FULL_KEYS)
    found = _call_access(context, "WhoAmI")
    until = f", until {time_text(found.expires_ms)}" if found.expires_ms else ""
    data = {
        "caller": found.caller,
        "credential": found.credential,
        "expires_ms": found.expires_ms,
        **_permissions_json(context, found.may),
    }
    table = Table(["reads", "writes", "privileges"], [_permissions_row(context, found.may)])
    return Result(data, [f"{found.caller}, authenticated by {found.credential}{until}", table])


@command(roles, "set", takes_bytes=True)
def set_role(
    context: Context,
    name: Name,
    read: Annotated[
        list[str] | None,
        typer.Option(
            "--read", metavar="PREFIX", help="Allow reading keys with this prefix ('' for all keys)."
        ),
    ] = None,
    write: Annotated[
        list[str] | None,
        typer.Option("--write", metavar="PREFIX", help="Allow reading and writing keys with this prefix."),
    ] = None,
    lock: Annotated[
        list[str] | None,
        typer.Option(
            "--lock", metavar="PREFIX", help="Allow using locks and barriers whose names have this prefix."
        ),
    ] = None,
    is_operator: Annotated[
        bool,
        typer.Option(
            "--operator", help="Allow inspecting nodes, transferring leadership and other maintenance."
        ),
    ] = False,
) -> Result:
    """Create a role, or replace all its permissions.

    The built-in role admin has every permission.
    """
    if read or write or lock:
        context.reject_namespace(HAS_FULL_KEYS)
    reads = [context.encoding.decode(prefix, "PREFIX") for prefix in read or ()]
    writes = [context.encoding.decode(prefix, "PREFIX") for prefix in write or ()]
    writes += [
        kind + context.encoding.decode(prefix, "PREFIX")
        for prefix in lock or ()
        for kind in (b"lock/{", b"barrier/{")
    ]
    message = (
        f"role {name} reads {_prefixes(context, reads)}, reads and writes {_prefixes(context, writes)}"
        + ", and is an operator" * is_operator
    )
    role = {"name": name, "read": reads, "write": writes, "operate": is_operator}
    return _change(context, message, set_role=role)


@command(roles, "delete")
def delete_role(context: Context, name: Name) -> Result:
    """Delete a role that is not assigned to any user.

    Exits with code 1 if the role does not exist.
    """
    return _change(context, "deleted", f"there is no role {name}", delete_role=name)


@command(roles, "list", "ls", takes_bytes=True)
def list_roles(context: Context) -> Result:
    """List the roles and their permissions."""
    context.ignore_namespace(HAS_FULL_KEYS)
    found = _call_access(context, "ListAccess").rules.roles
    rows = [[role.name, *_permissions_row(context, role)] for role in found]
    table = Table(["role", "reads", "writes", "privileges"], rows)
    data = [{"name": role.name, **_permissions_json(context, role)} for role in found]
    return Result({"roles": data}, [table])


@command(users, "set")
def set_user(
    context: Context,
    name: Name,
    roles: Annotated[
        list[str], typer.Argument(metavar="ROLE...", help="The complete list of the user's roles.")
    ],
) -> Result:
    """Create a user, or replace the user's roles.

    A user KEYSPACE/NAME logs in as NAME on that keyspace's port, and can use nothing outside the keyspace.
    """
    return _change(context, f"user {name} has {', '.join(roles)}", set_user={"name": name, "roles": roles})


@command(users, "password")
def set_password(
    context: Context,
    name: Annotated[str, typer.Argument(metavar="KEYSPACE/NAME", help="A user of a keyspace.")],
    file: Annotated[
        Path | None, typer.Option("--file", metavar="FILE", help="Read the password from this file.")
    ] = None,
) -> Result:
    """Set the password with which a user logs in on its keyspace's port.

    The password is read from a prompt, or from standard input if that is not a terminal. A final line break
    is ignored. A different password ends the user's earlier logins.
    """
    return _change(
        context,
        f"user {name} has this password",
        set_password={"user": name, "password": _read_password(file)},
    )


def _read_password(file: Path | None) -> str:
    if file is None and standard_input().isatty():
        password = getpass.getpass("Password: ")
        if getpass.getpass("Repeat the password: ") != password:
            raise usage("the passwords differ; nothing was changed")
        return password
    try:
        text = (read_input() if file is None else file.read_bytes()).decode()
    except UnicodeDecodeError:
        raise usage("the password is not UTF-8 text") from None
    return text.removesuffix("\n").removesuffix("\r")


@command(users, "delete")
def delete_user(context: Context, name: Name) -> Result:
    """Delete a user and the user's tokens. The user's certificates are no longer accepted.

    Exits with code 1 if the user does not exist.
    """
    return _change(context, "deleted", f"there is no user {name}", delete_user=name)


@command(users, "open-port")
def open_port(
    context: Context,
    keyspace: Annotated[
        str, typer.Argument(metavar="KEYSPACE", help="A keyspace whose users were all deleted.")
    ],
) -> Result:
    """Treat a keyspace as if it had never had users.

    A port without TLS requires a password even after its last user is deleted. This opens it to everyone.
    """
    return _change(context, f"keyspace {keyspace} no longer requires its own users", open_port=keyspace)


@command(users, "resume")
def resume_users(
    context: Context,
    names: Annotated[
        list[str], typer.Argument(metavar="NAME...", help="Users to resume. Review their roles first.")
    ],
) -> Result:
    """Accept the certificates of users that were suspended by a restore.

    Exits with code 1 if one of the users does not exist.
    """
    known = {user.name for user in _call_access(context, "ListAccess").rules.users}
    if unknown := [name for name in names if name not in known]:
        raise not_found(f"there is no user {unknown[0]}", "kvctl user list shows the users")
    return _change(context, f"resumed {', '.join(names)}", resume_users={"names": names})


@command(users, "list", "ls")
def list_users(context: Context) -> Result:
    """List the users and their roles."""
    found = _call_access(context, "ListAccess").rules.users
    parts: list[Part] = [Table(["user", "roles"], [[user.name, " ".join(user.roles)] for user in found])]
    if suspended := " ".join(user.name for user in found if user.suspended):
        parts.append(
            "some users were suspended by a restore; review their roles, "
            f"then run kvctl user resume {suspended}"
        )
    data = [{"name": user.name, "roles": list(user.roles), "suspended": user.suspended} for user in found]
    return Result({"users": data}, parts)


@command(tokens, "new")
def new_token(
    context: Context,
    user: Annotated[str, typer.Argument(metavar="USER", help="User that the token authenticates.")],
    days: Annotated[
        float, typer.Option("--days", min=0.0001, max=3650, metavar="DAYS", help="Lifetime of the token.")
    ] = 90,
) -> Result:
    """Create a token and print it.

    The token is shown only once. The cluster stores only its hash.
    """
    name = secrets.token_hex(6)
    token = f"kvt_{name}_{secrets.token_hex(32)}"
    now_ms = int(time.time() * 1000)
    known = {"id": name, "user": user, "created_ms": now_ms, "expires_ms": now_ms + round(days * DAY_MS)}
    result = _change(context, token, add_token={**known, "sha256": hashlib.sha256(token.encode()).digest()})
    return Result({**result.data, **known, "token": token}, result.parts)


@command(tokens, "revoke")
def revoke_token(
    context: Context,
    token: Annotated[str, typer.Argument(metavar="ID", help="Token id, as shown by kvctl token list.")],
) -> Result:
    """Revoke a token.

    Returns once all reachable nodes reject the token, and lists the nodes that did not confirm. Exits with
    code 1 if the token does not exist.
    """
    name = token.removeprefix("kvt_").partition("_")[0]
    return _change(context, "revoked", f"there is no token {name}", revoke_token=name)


@command(tokens, "list", "ls")
def list_tokens(context: Context) -> Result:
    """List the tokens, without their secrets.

    Each password has one token. Revoking it removes the password.
    """
    found = _call_access(context, "ListAccess").rules.tokens
    rows = [
        [token.id, token.user, "with the password" if token.from_password else time_text(token.expires_ms)]
        for token in found
    ]
    table = Table(["token", "user", "expires"], rows)
    data = [
        {"id": token.id, "user": token.user, "expires_ms": token.expires_ms, "password": token.from_password}
        for token in found
    ]
    return Result({"tokens": data}, [table if found else "no tokens"])

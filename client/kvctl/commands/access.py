"""`kvctl role`, `user`, `token` and `whoami`: who may do what."""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Iterable
from typing import Annotated, Any

import typer

from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.format import time_text
from kvctl.cli.options import SECURITY, Context, app, command
from kvctl.cli.output import Notice, Part, Result
from kvctl.cli.table import Table

Name = Annotated[str, typer.Argument(metavar="NAME", help="Its name.")]

roles = typer.Typer(no_args_is_help=True, help="Say which keys a role may read and write.")
users = typer.Typer(no_args_is_help=True, help="Say who is let in, and with which roles.")
tokens = typer.Typer(
    no_args_is_help=True, help="Make and revoke tokens, by which users call without a certificate."
)
for title, group in (("role", roles), ("user", users), ("token", tokens)):
    app.add_typer(group, name=title, rich_help_panel=SECURITY)


def _ask(call: Context, method: str, **fields: Any) -> Any:
    from kvapi.v1 import access_pb2, access_pb2_grpc

    request = getattr(access_pb2, f"{method}Request")(**fields)
    with call.admin() as admin:
        return admin.any(
            lambda stub, wait_s: getattr(stub, method)(request, timeout=wait_s), access_pb2_grpc.AccessStub
        )[1]


def _change(call: Context, said: str, missing: str = "", **change: Any) -> Result:
    """`missing`: what is wrong if nothing has changed. Who takes rights away must hear of a typing error."""
    done = _ask(call, "ChangeAccess", **change)
    is_missing = bool(missing) and not done.changed
    parts: list[Part] = [missing if is_missing else said]
    if done.untold:
        consequence = "the old rules apply there until any node with the new ones is in reach"
        parts.append(Notice(f"{', '.join(done.untold)} did not confirm the change: {consequence}"))
    return Result(
        {"changed": done.changed, "untold": list(done.untold)},
        parts,
        ExitCode.NOT_FOUND if is_missing else ExitCode.OK,
    )


def _prefixes(call: Context, prefixes: Iterable[bytes]) -> str:
    return " ".join(call.encoding.encode(prefix) or "(all)" for prefix in prefixes) or "-"


def _row(call: Context, role: Any) -> list[object]:
    return [
        _prefixes(call, role.read),
        _prefixes(call, role.write),
        "admin" if role.admin else "operate" if role.operate else "-",
    ]


def _plain(call: Context, role: Any) -> dict[str, Any]:
    prefixes = {kind: list(map(call.encoding.encode, getattr(role, kind))) for kind in ("read", "write")}
    return {**prefixes, "operate": role.operate, "admin": role.admin}


@command(app, "whoami", panel=SECURITY, takes_bytes=True)
def whoami(call: Context) -> Result:
    """Show whom the cluster takes you for, and what you may do."""
    found = _ask(call, "WhoAmI")
    until = f", until {time_text(found.expires_ms)}" if found.expires_ms else ""
    data = {
        "caller": found.caller,
        "credential": found.credential,
        "expires_ms": found.expires_ms,
        **_plain(call, found.may),
    }
    table = Table(["reads", "writes", "besides"], [_row(call, found.may)])
    return Result(data, [f"{found.caller}, by {found.credential}{until}", table])


@command(roles, "set", takes_bytes=True)
def set_role(
    call: Context,
    name: Name,
    read: Annotated[
        list[str] | None, typer.Option("--read", metavar="PREFIX", help="Keys that it reads; '' for all.")
    ] = None,
    write: Annotated[
        list[str] | None, typer.Option("--write", metavar="PREFIX", help="Keys that it writes and reads.")
    ] = None,
    lock: Annotated[
        list[str] | None, typer.Option("--lock", metavar="PREFIX", help="Names of its locks and barriers.")
    ] = None,
    operate: Annotated[
        bool, typer.Option("--operate", help="It may look at nodes and move leaderships.")
    ] = False,
) -> Result:
    """Make a role, or replace all that it may do. The role admin exists, and may do everything."""
    reads, writes = (
        [call.encoding.decode(prefix, "PREFIX") for prefix in given or ()] for given in (read, write)
    )
    writes += [
        kind + call.encoding.decode(prefix, "PREFIX")
        for prefix in lock or ()
        for kind in (b"lock/{", b"barrier/{")
    ]
    said = (
        f"role {name} reads {_prefixes(call, reads)}, reads and writes {_prefixes(call, writes)}"
        + ", operates" * operate
    )
    return _change(call, said, set_role={"name": name, "read": reads, "write": writes, "operate": operate})


@command(roles, "delete")
def delete_role(call: Context, name: Name) -> Result:
    """Delete a role that no user has. Exit code 1 if there is none."""
    return _change(call, "deleted", f"there is no role {name}", delete_role=name)


@command(roles, "list", "ls", takes_bytes=True)
def list_roles(call: Context) -> Result:
    """Show the roles."""
    found = _ask(call, "ListAccess").rules.roles
    table = Table(["role", "reads", "writes", "besides"], [[role.name, *_row(call, role)] for role in found])
    return Result({"roles": [{"name": role.name, **_plain(call, role)} for role in found]}, [table])


@command(users, "set")
def set_user(
    call: Context,
    name: Name,
    roles: Annotated[list[str], typer.Argument(metavar="ROLE...", help="All that it has from now on.")],
) -> Result:
    """Make a user, or replace its roles."""
    return _change(call, f"user {name} has {', '.join(roles)}", set_user={"name": name, "roles": roles})


@command(users, "delete")
def delete_user(call: Context, name: Name) -> Result:
    """Delete a user with its tokens; its certificates let nobody in any more. Exit code 1 if there is none."""
    return _change(call, "deleted", f"there is no user {name}", delete_user=name)


@command(users, "resume")
def resume_users(
    call: Context,
    names: Annotated[
        list[str], typer.Argument(metavar="NAME...", help="Users whose roles you have checked.")
    ],
) -> Result:
    """Accept the certificates of users again that a restore has suspended. Exit code 1 if one of them does not exist."""
    known = {user.name for user in _ask(call, "ListAccess").rules.users}
    if unknown := [name for name in names if name not in known]:
        raise CliError(
            ExitCode.NOT_FOUND,
            "NOT_FOUND",
            f"there is no user {unknown[0]}",
            "kvctl user list shows the users",
        )
    return _change(call, f"resumed {', '.join(names)}", resume_users={"names": names})


@command(users, "list", "ls")
def list_users(call: Context) -> Result:
    """Show the users."""
    found = _ask(call, "ListAccess").rules.users
    parts: list[Part] = [Table(["user", "roles"], [[user.name, " ".join(user.roles)] for user in found])]
    if suspended := " ".join(user.name for user in found if user.suspended):
        parts.append(f"suspended since a restore; check their roles, then: kvctl user resume {suspended}")
    return Result(
        {
            "users": [
                {"name": one.name, "roles": list(one.roles), "suspended": one.suspended} for one in found
            ]
        },
        parts,
    )


@command(tokens, "new")
def new_token(
    call: Context,
    user: Annotated[str, typer.Argument(metavar="USER", help="Whom it stands for.")],
    days: Annotated[int, typer.Option("--days", min=1, max=3650, help="How long it lasts.")] = 90,
) -> Result:
    """Make a token, and print it: this once. The cluster keeps only its hash."""
    name = secrets.token_hex(6)
    token = f"kvt_{name}_{secrets.token_hex(32)}"
    now_ms = int(time.time() * 1000)
    known = {"id": name, "user": user, "created_ms": now_ms, "expires_ms": now_ms + days * 86_400_000}
    answer = _change(call, token, add_token={**known, "sha256": hashlib.sha256(token.encode()).digest()})
    return Result({**answer.data, **known, "token": token}, answer.parts)


@command(tokens, "revoke")
def revoke_token(
    call: Context, token: Annotated[str, typer.Argument(metavar="ID", help="As kvctl token list shows it.")]
) -> Result:
    """End a token. Returns when all nodes that answer refuse it, and names the others. Exit code 1 if there is none."""
    name = token.removeprefix("kvt_").partition("_")[0]
    return _change(call, "revoked", f"there is no token {name}", revoke_token=name)


@command(tokens, "list", "ls")
def list_tokens(call: Context) -> Result:
    """Show the tokens, without their secrets."""
    found = _ask(call, "ListAccess").rules.tokens
    table = Table(
        ["token", "user", "until"], [[one.id, one.user, time_text(one.expires_ms)] for one in found]
    )
    data = [{"id": one.id, "user": one.user, "expires_ms": one.expires_ms} for one in found]
    return Result({"tokens": data}, [table if found else "no tokens"])

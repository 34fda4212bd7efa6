"""The `kvctl etcd` commands, which manage the keyspaces that etcd's API serves."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvcommon.keyspaces import REQUEST_SIZE_BYTES_CEILING, TXN_OPERATIONS_CEILING
from kvctl.cli.errors import CliError, ExitCode, error_for_reason, usage
from kvctl.cli.format import count_text, duration_text, enum_name, size_text
from kvctl.cli.options import CLUSTER, Context, OperationTimeout, command, command_group, timeout_option
from kvctl.cli.output import Notice, Part, Result, note, spinner
from kvctl.cli.table import Table
from kvctl.cli.time_args import parse_duration_ms

if TYPE_CHECKING:
    from kvapi.v1.keyspaces_pb2 import KeyspaceInfo, KeyspaceStatus
    from kvctl.migration.etcd_cluster import EtcdAccess, EtcdCluster
    from kvctl.migration.lease_keeper import LeaseKeeper
    from kvctl.migration.promotion import Promoted
    from kvctl.remote.keyspaces import KeyspaceClient

MIGRATION_TIMEOUT_S = 30.0

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the keyspace.")]
AgeOption = Annotated[
    str | None,
    typer.Option(
        "--history-age",
        metavar="DURATION",
        help="Keep changes for at least this long, such as 2h (initially 15m).",
    ),
]
RevisionsOption = Annotated[
    int | None,
    typer.Option(
        "--history-revisions",
        min=1,
        max=1 << 62,
        metavar="COUNT",
        help="Keep at least this many revisions (initially 10000).",
    ),
]
SizeOption = Annotated[
    int | None,
    typer.Option(
        "--history-size-mib",
        min=1,
        max=1 << 30,
        metavar="MIB",
        help="Keep at most this much history, whatever the other two options say (initially 256).",
    ),
]
OperationsOption = Annotated[
    int | None,
    typer.Option(
        "--max-txn-ops",
        min=1,
        max=TXN_OPERATIONS_CEILING,
        metavar="COUNT",
        help="Accept this many operations in a transaction, like etcd's option (initially 128).",
    ),
]
RequestSizeOption = Annotated[
    int | None,
    typer.Option(
        "--max-request-bytes",
        min=1,
        max=REQUEST_SIZE_BYTES_CEILING,
        metavar="BYTES",
        help="Accept writes of this size, like etcd's option (initially 1572864).",
    ),
]

group = command_group("etcd", CLUSTER, "Manage the keyspaces that serve etcd's API, and migrate from etcd.")


@contextmanager
def _open_keyspace(context: Context, name: str, patience_s: float = 0) -> Iterator[KeyspaceClient]:
    from kvctl.remote.keyspaces import KeyspaceClient

    context.reject_namespace("a keyspace is outside it")
    with context.admin() as admin:
        yield KeyspaceClient(admin, name, patience_s)


def _retention(age: str | None, revisions: int | None, size_mib: int | None) -> dict[str, int]:
    """Return the fields of `KeyspaceRetention`, in which 0 keeps the current value."""
    return {
        "age_ms": 0 if age is None else parse_duration_ms("--history-age", age),
        "revisions": revisions or 0,
        "size_bytes_max": (size_mib or 0) << 20,
    }


def _retention_text(info: KeyspaceInfo) -> str:
    retention = info.retention
    return (
        f"{duration_text(retention.age_ms / 1000)} and {count_text(retention.revisions, 'revision')}, "
        f"at most {size_text(retention.size_bytes_max)}"
    )


def _limits(operations: int | None, size_bytes: int | None) -> dict[str, int]:
    """Return the fields of `KeyspaceLimits`, in which 0 keeps the current value."""
    return {"txn_operations_max": operations or 0, "request_size_bytes_max": size_bytes or 0}


def _limits_text(info: KeyspaceInfo) -> str:
    limits = info.request_limits
    return (
        f"{count_text(limits.txn_operations_max, 'operation')} and {size_text(limits.request_size_bytes_max)}"
    )


def _status_json(status: KeyspaceStatus) -> dict[str, Any]:
    from kvapi.v1.keyspaces_pb2 import KeyspaceState

    info = status.info
    return {
        "name": info.name,
        "state": enum_name(KeyspaceState, info.state),
        "revision": info.revision,
        "compacted_revision": max(0, info.compacted),
        "keys": info.keys,
        "size_bytes": info.size_bytes,
        "history_size_bytes": info.history_size_bytes,
        "retention": {
            "age_s": info.retention.age_ms / 1000,
            "revisions": info.retention.revisions,
            "size_bytes_max": info.retention.size_bytes_max,
        },
        "limits": _limits(info.request_limits.txn_operations_max, info.request_limits.request_size_bytes_max),
        "shard": status.shard,
        "endpoints": {endpoint.node: endpoint.url for endpoint in info.endpoints},
    }


@command(group, "create", timeout=OperationTimeout)
def create(
    context: Context,
    name: NameArgument,
    age: AgeOption = None,
    revisions: RevisionsOption = None,
    size_mib: SizeOption = None,
    operations: OperationsOption = None,
    request_bytes: RequestSizeOption = None,
) -> Result:
    """Create an empty keyspace.

    A node serves the keyspace on the port that its setting etcd.listen.NAME names. The command fails if the
    keyspace exists, or if a native key has its prefix.
    """
    retention = _retention(age, revisions, size_mib)
    with _open_keyspace(context, name) as keyspace:
        keyspace.change(create={"retention": retention, "request_limits": _limits(operations, request_bytes)})
        status = keyspace.status()
    if (operations or request_bytes) and not status.info.HasField("request_limits"):
        raise error_for_reason(
            "UNIMPLEMENTED", f"created keyspace {name}, but the cluster has ignored its limits"
        )
    advice = f"nodes serve it on the port in their setting etcd.listen.{name}; see kvctl etcd list"
    return Result(_status_json(status), [f"created keyspace {name} in shard {status.shard}", Notice(advice)])


@command(group, "list", "ls", timeout=OperationTimeout)
def list_(context: Context) -> Result:
    """List the keyspaces with their state, size and endpoints."""
    from kvctl.remote.keyspaces import list_keyspaces

    with context.admin() as admin:
        statuses = list_keyspaces(admin)
    data = [_status_json(status) for status in statuses]
    rows = [
        [
            shown["name"],
            shown["state"],
            shown["revision"],
            f"{shown['keys']:,}",
            size_text(shown["size_bytes"]),
            size_text(shown["history_size_bytes"]),
            shown["compacted_revision"] or "",
            _retention_text(status.info),
            _limits_text(status.info),
            shown["shard"],
            " ".join(shown["endpoints"].values()),
        ]
        for status, shown in zip(statuses, data, strict=True)
    ]
    headers = ["name", "state", "revision", "keys", "size", "history"]
    headers += ["compacted", "retention", "limits", "shard", "endpoints"]
    table = Table(
        headers, rows, right="revision keys size history compacted shard", wide="compacted retention limits"
    )
    return Result(
        {"keyspaces": data}, [table if rows else "no keyspaces; create one: kvctl etcd create NAME"]
    )


@command(group, "set", timeout=OperationTimeout)
def set_(
    context: Context,
    name: NameArgument,
    age: AgeOption = None,
    revisions: RevisionsOption = None,
    size_mib: SizeOption = None,
    operations: OperationsOption = None,
    request_bytes: RequestSizeOption = None,
) -> Result:
    """Change a keyspace's history or limits. Settings that are not given keep their values."""
    retention = _retention(age, revisions, size_mib)
    if not (any(retention.values()) or operations or request_bytes):
        raise usage(
            "give at least one of --history-age, --history-revisions, --history-size-mib, --max-txn-ops and "
            "--max-request-bytes",
            "kvctl etcd list -o wide shows the current values",
        )
    with _open_keyspace(context, name) as keyspace:
        keyspace.change(retain=retention)
        keyspace.change(set_limits=_limits(operations, request_bytes))
        status = keyspace.status()
    history = f"keyspace {name} keeps a history of {_retention_text(status.info)}"
    return Result(_status_json(status), [history, f"a request may have {_limits_text(status.info)}"])


@command(group, "drop", timeout=OperationTimeout)
def drop(
    context: Context,
    name: NameArgument,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Skip the confirmation. Required in scripts.")
    ] = False,
) -> Result:
    """Delete a keyspace with all its keys, leases and history.

    The command asks for confirmation, and waits until the keyspace is gone. If you interrupt the wait, the
    cluster still completes the deletion.
    """
    with _open_keyspace(context, name) as keyspace:
        info = keyspace.status().info
        if not yes and not _confirms_drop(info):
            return Result({"name": name, "dropped": False}, ["nothing was deleted"])
        began = time.monotonic()
        with spinner(f"Dropping {name} …", context.as_json) as show:
            for left in keyspace.drop(info):
                show(f"Dropping {name} … {_contents_text(left)} to go")
    seconds = time.monotonic() - began
    return Result(
        {"name": name, "dropped": True, "keys": info.keys, "seconds": round(seconds, 3)},
        [f"dropped keyspace {name} with {count_text(info.keys, 'key')} in {duration_text(seconds)}"],
    )


def _contents_text(info: KeyspaceInfo) -> str:
    return f"{count_text(info.keys, 'key')} and {size_text(info.history_size_bytes)} of history"


def _confirms_drop(info: KeyspaceInfo) -> bool:
    summary = f"keyspace {info.name} with {_contents_text(info)}"
    if not (sys.stdin and sys.stdin.isatty()):
        raise usage(f"this would delete {summary}", "nothing was deleted; pass --yes to confirm")
    note(summary)
    return typer.confirm("Delete it?", err=True)


_source_option = partial(typer.Option, rich_help_panel="Connection to etcd")
FromOption = Annotated[
    str,
    _source_option("--from", metavar="URL,...", help="Client URLs of etcd, such as https://10.0.0.1:2379."),
]
CaOption = Annotated[
    Path | None, _source_option("--from-cacert", metavar="FILE", help="CA certificate that verifies etcd.")
]
CertificateOption = Annotated[
    Path | None, _source_option("--from-cert", metavar="FILE", help="Client certificate for etcd.")
]
KeyOption = Annotated[
    Path | None, _source_option("--from-key", metavar="FILE", help="Private key of the client certificate.")
]
UserOption = Annotated[
    str | None,
    _source_option(
        "--from-user", metavar="NAME", help="User of etcd, whose password is in ETCDCTL_PASSWORD."
    ),
]
MigrationTimeout = Annotated[float | None, timeout_option("Timeout for each request (default: 30).")]
AllowOpenOption = Annotated[
    bool,
    typer.Option("--allow-open", help="Accept that the copy admits clients that the original rejects."),
]
CutOffOption = Annotated[
    str | None,
    typer.Option(
        "--cut-off",
        metavar="COMMAND",
        help="Shell command that stops the applications or blocks their access. Without it, a terminal asks "
        "you to do so, and a script must have done so already.",
    ),
]


def _access(
    ca: Path | None, certificate: Path | None, key: Path | None, user: str | None, option: str = "--from"
) -> EtcdAccess:
    from kvctl.migration.etcd_cluster import EtcdAccess

    password = os.environ.get("ETCDCTL_PASSWORD", "")
    if user and (":" in user or not password):
        raise usage(
            f"{option}-user takes only a name, and the password must be in the variable ETCDCTL_PASSWORD",
            "other users of this host could read a password on the command line",
        )
    return EtcdAccess(ca, certificate, key, user or "", password, option)


def _with_migration_timeout(context: Context) -> Context:
    return replace(context, timeout_option_s=context.timeout_option_s or MIGRATION_TIMEOUT_S)


@contextmanager
def _open_both(
    context: Context, name: str, urls: str, access: EtcdAccess
) -> Iterator[tuple[EtcdCluster, KeyspaceClient, Callable[[str], None]]]:
    """Yield clients of etcd and of the keyspace, and a function that shows the progress."""
    from kvctl.migration.etcd_cluster import EtcdCluster

    context = _with_migration_timeout(context)
    with (
        _open_keyspace(context, name, context.timeout_s) as keyspace,
        EtcdCluster(urls, access, context.timeout_s) as etcd,
        spinner("Connecting …", context.as_json) as show,
    ):
        yield etcd, keyspace, show


def _reporter(context: Context) -> Callable[[str], None]:
    return (lambda _: None) if context.as_json else note


def _cut_off(shell_command: str | None, server: str) -> Callable[[], None] | None:
    """Return the function that cuts the applications off, or None if a script has done that already."""

    def ask() -> None:
        note(f"cut all applications off from {server} now, and then press Enter")
        if not sys.stdin.readline():
            raise usage("the input has ended before the cut-off was confirmed", "pass --cut-off COMMAND")

    def run(line: str) -> None:
        # The command's output goes to standard error, because standard output may be JSON.
        if code := subprocess.run(line, shell=True, stdout=2, check=False).returncode:
            raise CliError(
                ExitCode.REFUSED,
                "MIGRATION_REFUSED",
                f"the cut-off command has exited with code {code}, so the applications must stay at {server}",
                "reconnect the applications that it has cut off, and correct the command",
            )

    if shell_command is not None:
        return partial(run, shell_command)
    return ask if sys.stdin and sys.stdin.isatty() else None


@contextmanager
def _warning_on_failure(
    context: Context, cut_off: Callable[[], None] | None, advice: str
) -> Iterator[Callable[[], None] | None]:
    """Provide `cut_off`, and warn about the leases if the block fails or is interrupted after its start."""
    has_begun = False

    def begin(action: Callable[[], None]) -> None:
        nonlocal has_begun
        has_begun = True
        action()

    try:
        yield None if cut_off is None else partial(begin, cut_off)
    except BaseException:
        if has_begun:
            _reporter(context)(
                f"warning: nothing renews the leases of applications that are cut off; {advice}"
            )
        raise


@command(group, "check", timeout=MigrationTimeout)
def check(
    context: Context,
    name: NameArgument,
    urls: FromOption,
    allow_open: AllowOpenOption = False,
    ca: CaOption = None,
    certificate: CertificateOption = None,
    key: KeyOption = None,
    user: UserOption = None,
) -> Result:
    """List what would not work after a migration from etcd. The command changes nothing.

    It exits with code 6 if an error blocks the migration, and with code 3 if there are only warnings.
    """
    from kvctl.migration.check import Check

    with _open_both(context, name, urls, _access(ca, certificate, key, user)) as (source, keyspace, show):
        findings = Check(source, keyspace, show, allow_open=allow_open).findings(reads_keys=True)
    width = max(40, shutil.get_terminal_size().columns - 27)  # A table would truncate the remedies.
    levels = [finding.level for finding in findings]
    rows = [
        ["", "", line] if number else [finding.level, finding.subject, line]
        for finding in findings
        for number, line in enumerate(
            textwrap.wrap(f"{finding.problem}; {finding.remedy}", width, break_on_hyphens=False)
        )
    ]
    summary = (
        f"{count_text(levels.count('error'), 'error')} and {count_text(levels.count('warning'), 'warning')}"
    )
    code = ExitCode.COMPARE_FAILED if "warning" in levels else ExitCode.OK
    return Result(
        {"findings": [asdict(finding) for finding in findings]},
        [Table(["level", "subject", "finding"], rows), summary],
        ExitCode.REFUSED if "error" in levels else code,
    )


@command(group, "follow", timeout=MigrationTimeout)
def follow(
    context: Context,
    name: NameArgument,
    urls: FromOption,
    once: Annotated[
        bool, typer.Option("--once", help="Exit when the keyspace has caught up with etcd.")
    ] = False,
    allow_open: AllowOpenOption = False,
    ca: CaOption = None,
    certificate: CertificateOption = None,
    key: KeyOption = None,
    user: UserOption = None,
) -> Result:
    """Copy a running etcd cluster into a new keyspace, and keep copying its changes.

    The keys keep their revisions, versions and leases. The keyspace serves no clients until kvctl etcd
    promote opens it, which also ends this command. After an interruption, run the command again to continue.
    """
    from kvctl.migration.check import Check
    from kvctl.migration.follower import Follower

    with _open_both(context, name, urls, _access(ca, certificate, key, user)) as (source, keyspace, show):
        Check(source, keyspace, show, allow_open=allow_open).prepare(_reporter(context))
        data = _status_json(Follower(source, keyspace, show, _reporter(context)).follow(once=once))
    outcome = "was promoted" if data["state"] == "ACTIVE" else "has caught up"
    return Result(data, [f"keyspace {name} {outcome}, and is at revision {data['revision']}"])


@command(group, "promote", timeout=MigrationTimeout)
def promote(
    context: Context,
    name: NameArgument,
    urls: FromOption,
    cut_off: CutOffOption = None,
    copy: Annotated[
        bool, typer.Option("--copy", help="Also make the initial copy, while etcd's leases are kept alive.")
    ] = False,
    allow_open: AllowOpenOption = False,
    ca: CaOption = None,
    certificate: CertificateOption = None,
    key: KeyOption = None,
    user: UserOption = None,
) -> Result:
    """Verify a keyspace that follows etcd, cut the applications off from etcd, and open the keyspace.

    The command keeps etcd's leases alive, and compares all keys while the applications still run. If a key
    differs, a lease is lost, or etcd changes after the cut-off, it exits with code 6, and the keyspace stays
    closed.
    """
    from kvctl.migration.check import Check
    from kvctl.migration.follower import Follower
    from kvctl.migration.lease_keeper import LeaseKeeper
    from kvctl.migration.promotion import Promotion

    with (
        _open_both(context, name, urls, _access(ca, certificate, key, user)) as (source, keyspace, show),
        source.connect_again() as renewing,
        LeaseKeeper(renewing) as keeper,
    ):
        follower = Follower(source, keyspace, show, _reporter(context))
        if not copy:
            follower.status()
        checker = Check(source, keyspace, show, allow_open=allow_open)
        checker.prepare(_reporter(context))
        if copy:
            follower.follow(once=True)
        advice = "unless kvctl etcd list shows ACTIVE, repeat the command or reconnect them to etcd now"
        with _warning_on_failure(context, _cut_off(cut_off, "etcd"), advice) as action:
            promoted = Promotion(source, keyspace, follower, keeper, show).run(action)
        return _promotion_result(promoted, checker.urls(), source, keeper)


def _promotion_result(
    promoted: Promoted, urls: list[str], source: EtcdCluster, keeper: LeaseKeeper
) -> Result:
    """Describe a promotion, and look for losses that it could not prevent."""
    from kvctl.migration.promotion import change_since, warnings_of_last_leases

    info = promoted.status.info
    warnings: list[str] = []
    code = ExitCode.OK
    try:
        warnings += warnings_of_last_leases(source, promoted.revision, keeper)
        if change := change_since(source, promoted.revision, promoted.leases):
            code = ExitCode.OUTCOME_UNKNOWN
            warnings.append(
                f"the keyspace lacks etcd's last changes: {change}; an application still writes to etcd"
            )
    except CliError as error:
        code = ExitCode.OUTCOME_UNKNOWN
        warnings.append(f"the keyspace is open, but the search for lost changes has failed: {error.message}")
    contents = f"{count_text(info.keys, 'key')} and {count_text(len(promoted.leases), 'lease')}"
    pause = {"leases": len(promoted.leases), "pause_s": round(promoted.pause_s, 3), "warnings": warnings}
    parts: list[Part] = [
        f"promoted keyspace {info.name} at revision {info.revision}, with {contents}, "
        f"after a pause of {duration_text(promoted.pause_s)}",
        *(Notice(f"warning: {warning}") for warning in warnings),
        Notice(f"point the applications at: {','.join(urls)}"),
    ]
    return Result({**_status_json(promoted.status), **pause}, parts, code)


@command(group, "copy-back", timeout=MigrationTimeout)
def copy_back(
    context: Context,
    name: NameArgument,
    urls: Annotated[str, _source_option("--to", metavar="URL,...", help="Client URLs of etcd.")],
    cut_off: CutOffOption = None,
    replaces: Annotated[
        bool, typer.Option("--replace", help="Delete all keys and leases that etcd has.")
    ] = False,
    allow_open: AllowOpenOption = False,
    ca: Annotated[
        Path | None, _source_option("--to-cacert", metavar="FILE", help="CA certificate that verifies etcd.")
    ] = None,
    certificate: Annotated[
        Path | None, _source_option("--to-cert", metavar="FILE", help="Client certificate for etcd.")
    ] = None,
    key: Annotated[
        Path | None, _source_option("--to-key", metavar="FILE", help="Private key of the client certificate.")
    ] = None,
    user: Annotated[
        str | None,
        _source_option(
            "--to-user", metavar="NAME", help="User of etcd, whose password is in ETCDCTL_PASSWORD."
        ),
    ] = None,
) -> Result:
    """Copy the keys and leases of a keyspace into etcd, and verify the result.

    etcd must have been restored with --bump-revision and --mark-compacted, so that revisions do not fall. The
    applications are cut off from the keyspace during the whole copy, and kvctl keeps their leases alive.
    """
    from kvctl.migration.copy_back import CopyBack, check_stays_protected
    from kvctl.migration.lease_keeper import LeaseKeeper

    context = _with_migration_timeout(context)
    with (
        _open_both(context, name, urls, _access(ca, certificate, key, user, "--to")) as (
            etcd,
            keyspace,
            show,
        ),
        _open_keyspace(context, name, context.timeout_s) as renewing,
        LeaseKeeper(renewing) as keeper,
    ):
        if not allow_open:
            check_stays_protected(keyspace, etcd)
        advice = "repeat the command with --replace or reconnect them to kvnode now, and do not use etcd yet"
        with _warning_on_failure(context, _cut_off(cut_off, "kvnode"), advice) as action:
            done = CopyBack(keyspace, etcd, keeper, show).run(action, replace=replaces)
    contents = f"{count_text(done.keys, 'key')} and {count_text(done.leases, 'lease')}"
    return Result(
        asdict(done),
        [
            f"copied and verified {contents} of revision {done.keyspace_revision}; "
            f"etcd is at revision {done.etcd_revision}",
            *(Notice(f"warning: {warning}") for warning in done.warnings),
            Notice(f"restart the applications with etcd's endpoints, and then run: kvctl etcd drop {name}"),
        ],
    )

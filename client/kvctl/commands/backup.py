"""The `kvctl backup` commands, which take, verify and inspect backups."""

from __future__ import annotations

import errno
import math
import os
import sys
import time
from collections import Counter, deque
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvcommon.atomic_write import descriptor_named
from kvcommon.backup_storage import Storage, StorageError, locate, write_parts
from kvcommon.times import time_text
from kvctl.cli.backup_options import (
    PREFIX_HELP,
    AtOption,
    IdentityOption,
    KeyspaceOption,
    SourceArgument,
    StepTimeout,
    backup_errors,
    native_prefix,
    opened,
    optional_time_ms,
)
from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.files import open_output, output_name
from kvctl.cli.format import count_text, duration_text, size_text
from kvctl.cli.options import CLUSTER, PAUSE_MS, Context, PauseOption, Results, command, command_group
from kvctl.cli.output import Notice, Part, Result, note, verbatim
from kvctl.cli.parser import GroupWithDefault
from kvctl.cli.progress import Progress, track_progress
from kvctl.cli.table import Table
from kvctl.cli.time_args import DEFAULT_PERIOD_MS, parse_duration_ms

if TYPE_CHECKING:
    from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader, BeginBackupRequest
    from kvcommon.backup_catalog import Cut
    from kvcommon.backup_encryption import Encryption
    from kvcommon.backup_format import BackupFile
    from kvctl.remote.backup_stream import BackupStream

MIB = 1024 * 1024
CLOCK_TOLERANCE_S = 60
ENCRYPT_TO_VARIABLE = "KVCTL_ENCRYPT_TO"
INTERVAL_MS_MIN = 100
INTERVAL_MS_MAX = 10_000
DELTA_STEP_TIMEOUT_S = 3.0
"""A delta is cheap to take again, so it does not wait long for a node that has failed."""
PREFIXES_SHOWN_MAX = 50
PREFIXES_MAX = 100_000
HAS_ALL_KEYS = "a backup contains all keys of the cluster"

group = command_group(
    "backup",
    CLUSTER,
    "Take, verify and inspect backups. kvctl backup PATH is short for save.",
    GroupWithDefault,
)
RateOption = Annotated[
    float,
    typer.Option("--rate", min=0.01, metavar="MIB", help="Maximum rate of a full backup in MiB per second."),
]
EncryptOption = Annotated[
    list[str] | None,
    typer.Option(
        "--encrypt-to",
        envvar=ENCRYPT_TO_VARIABLE,
        metavar="KEY",
        help="Encrypt for this public key of age. Can be repeated.",
    ),
]
PrefixOption = Annotated[str, typer.Option("--prefix", metavar="PREFIX", help=PREFIX_HELP)]


@command(group, "save", timeout=StepTimeout)
def save(
    context: Context,
    target: Annotated[
        str,
        typer.Argument(
            metavar="PATH",
            help="A file, a directory, or a URL such as s3://bucket/prefix/; - is standard output.",
        ),
    ],
    rate: RateOption = 16,
    pause_ms: PauseOption = PAUSE_MS,
    keep: Annotated[
        int | None,
        typer.Option(
            "--keep",
            min=1,
            metavar="COUNT",
            help="Treat PATH as a directory or prefix, and keep only this many backups there.",
        ),
    ] = None,
    encrypt_to: EncryptOption = None,
) -> Result:
    """Save a consistent snapshot of all keys, keyspaces, users and roles.

    The cluster keeps serving during a backup. The backup is read back before it replaces another one. In a
    directory, or below a URL that ends with a slash, it gets a new name. Use kvnode restore to restore it, or
    kvctl restore for some of its keys.
    """
    from kvcommon.backup_encryption import Encryption

    context.ignore_namespace(HAS_ALL_KEYS)
    public_keys = _public_keys(encrypt_to)
    with backup_errors():
        job = _Job(context, rate, pause_ms, Encryption(public_keys) if public_keys else None)
        if keep is None and _is_stream(target):
            return _send(job, output_name(target))
        return _store(job, *locate(target, is_directory=keep is not None), keep)


def _public_keys(encrypt_to: list[str] | None) -> list[str]:
    if not encrypt_to and ENCRYPT_TO_VARIABLE in os.environ:
        raise usage(
            f"{ENCRYPT_TO_VARIABLE} is empty", "set it to a public key, or unset it for no encryption"
        )
    return encrypt_to or []


@command(group, "follow", timeout=StepTimeout)
def follow(
    context: Context,
    target: Annotated[
        str, typer.Argument(metavar="PATH", help="A directory, or a URL such as s3://bucket/prefix/.")
    ],
    keep: Annotated[
        str | None,
        typer.Option(
            "--keep", metavar="DURATION", help="Delete the cuts that are older than this, such as 7d."
        ),
    ] = None,
    interval: Annotated[
        str, typer.Option("--interval", metavar="DURATION", help="The time between two cuts, up to 10s.")
    ] = "5s",
    rate: RateOption = 16,
    pause_ms: PauseOption = PAUSE_MS,
    encrypt_to: EncryptOption = None,
) -> Results:
    """Take a continuous backup, until the command is stopped.

    It saves a full backup, and then the changes every few seconds. Each of these cuts can be restored with
    --at. A restarted command continues after the last cut. With -o json, it prints a line for each cut.
    """
    from kvctl.recovery.follower import Follower
    from kvctl.remote.backup_stream import BackupStream, record_backup

    context.ignore_namespace(HAS_ALL_KEYS)
    interval_ms = parse_duration_ms("--interval", interval)
    if not INTERVAL_MS_MIN <= interval_ms <= INTERVAL_MS_MAX:
        raise usage(
            f"--interval {interval} is not between 100ms and 10s", "for rarer backups, use kvctl backup save"
        )
    for_deltas = replace(context, timeout_option_s=context.timeout_option_s or DELTA_STEP_TIMEOUT_S)

    def begin(request: BeginBackupRequest) -> BackupStream:
        request.hold_ms = pause_ms
        return (
            BackupStream(for_deltas, request, math.inf)
            if request.since
            else BackupStream(context, request, rate * MIB)
        )

    with backup_errors():
        follower = Follower(
            storage=locate(target, is_directory=True)[0],
            begin=begin,
            record=partial(record_backup, for_deltas),
            public_keys=_public_keys(encrypt_to),
            interval_s=interval_ms / 1000,
            keep_ms=None if keep is None else parse_duration_ms("--keep", keep),
        )
        with closing(follower.run()) as events:
            for kind, text, data in events:
                part = Notice(f"warning: {text}") if kind in ("gap", "warning") else verbatim(text)
                yield Result(
                    {"event": kind, "message": text, **data}, [part] * (kind != "delta"), is_line=True
                )


@dataclass
class _Job:
    """Takes one backup from the cluster."""

    context: Context
    rate: float
    pause_ms: int
    encryption: Encryption | None

    @contextmanager
    def saving(self) -> Iterator[Iterator[bytes]]:
        """Begin the backup, which sets `header`, and provide the bytes to store."""
        from kvapi.v1.backup_pb2 import BeginBackupRequest
        from kvcommon.backup_format import encode_backup
        from kvctl.remote.backup_stream import BackupStream

        self._keyspaces: set[str] = set()
        self._size_bytes = 0
        with (
            BackupStream(self.context, BeginBackupRequest(hold_ms=self.pause_ms), self.rate * MIB) as stream,
            track_progress("Saving", "key", self.context.as_json, is_logged=True) as self._progress,
        ):
            self._paused_ms = stream.begun.held_us / 1000
            self.header = stream.begun.header
            self.cluster_time_ms = self.header.taken_ms
            self.header.taken_ms = int(time.time() * 1000)  # This host usually verifies the age, too.
            parts = self._sized(encode_backup(self.header, _counted(stream, self._progress, self._keyspaces)))
            with closing(self.encryption.encrypt(parts) if self.encryption else parts) as stored:
                yield stored

    def _sized(self, parts: Iterable[bytes]) -> Generator[bytes]:
        for part in parts:
            self._size_bytes += len(part)
            yield part

    def summary(self, file: str) -> tuple[dict[str, Any], list[str]]:
        """Describe the saved backup as JSON and as text."""
        data = _summary_json(file, self.header, self._keyspaces, self._progress.number, self._size_bytes)
        size = size_text(self._size_bytes)
        saved = f"saved  {self._progress}; {size}; commits paused for {self._paused_ms:.1f} ms"
        return data | {"paused_ms": self._paused_ms}, [saved, *_describe(self.header, self._keyspaces)]


def _is_stream(file: str) -> bool:
    """Return True for a pipe, a device or a descriptor, from which a backup cannot be read back."""
    is_special = os.path.exists(file) and not os.path.isfile(file) and not os.path.isdir(file)
    return file == "-" or is_special or ("://" not in file and descriptor_named(Path(file)) is not None)


def _send(job: _Job, file: str) -> Result:
    if file == "-" and sys.stdout.isatty():
        raise usage("cannot write a backup to a terminal", "pass a PATH, or redirect the output")
    with open_output(file) as target, job.saving() as parts:
        write_parts(target, parts)
    data, lines = job.summary(file)
    return Result(parts=[Notice(line) for line in lines]) if file == "-" else Result(data, lines)


def _store(job: _Job, storage: Storage, name: str, keep: int | None) -> Result:
    """Store a backup, read it back, tell the cluster, and prune. An empty `name` adds to a series."""
    from kvapi.v1.backup_pb2 import RecordBackupRequest
    from kvcommon.backup_series import BackupSeries
    from kvctl.remote.backup_stream import record_backup

    deleted: list[str] = []
    with storage.reserve(name):
        try:
            name, others = _add(job, storage, name)
        except OSError as error:
            # If `keep` was lowered because the disk is full, the new backup needs the surplus ones' space.
            if keep is not None and error.errno in (errno.ENOSPC, errno.EDQUOT):
                deleted += BackupSeries(storage).prune(job.header, keep)
            if not deleted:
                raise
        if deleted:
            name, others = _add(job, storage, name)
        path = storage.path_of(name)
        record = RecordBackupRequest(generation=job.header.generation, taken_ms=job.cluster_time_ms)
        failure = record_backup(job.context, record)
        try:
            deleted += [] if keep is None else BackupSeries(storage).prune(job.header, keep, exempt=name)
        except (StorageError, OSError) as error:
            cause = error.message if isinstance(error, StorageError) else str(error)
            raise StorageError(
                error.reason if isinstance(error, StorageError) else "PERMISSION_DENIED",
                f"the new backup {path} is good, but older ones were not deleted: {cause}",
                "allow deletions, or omit --keep and let a lifecycle rule of the bucket delete old backups",
            ) from None
    data, lines = job.summary(path)
    lines += [f"verified {path}", *(f"deleted {old}" for old in deleted)]
    if others and keep is not None:
        lines.append(
            f"kept {count_text(len(others), 'file')} of another cluster or generation, such as {others[0]}"
        )
    data |= {"deleted": deleted, "other_backups": others, "recorded": failure is None}
    if failure is None:
        return Result(data, lines)
    warning = f"warning: the backup is good, but the cluster did not record its time: {failure.message}"
    return Result(data, [*lines, Notice(warning)])


def _add(job: _Job, storage: Storage, name: str) -> tuple[str, list[str]]:
    """Store and verify a backup. Return its name, and the series' backups of other generations."""
    from kvcommon.backup_series import BackupSeries, mark_verified, open_backup

    series = None if name else BackupSeries(storage)
    with ExitStack() as stack:
        with job.saving() as parts:
            if series is not None:
                name = series.new_name(job.header, job.encryption is not None)
            stored = stack.enter_context(storage.write_checked(name, parts))
        identities = [job.encryption.identity] if job.encryption else []
        with (
            open_backup(f"the new backup {storage.path_of(name)}", stored, identities) as found,
            track_progress("Reading", "key", job.context.as_json, is_logged=True) as progress,
        ):
            deque(_counted(found, progress, set()), maxlen=0)
    if series is None:
        return name, []
    mark_verified(storage, name)
    return name, series.others(job.header)


@command(group, "verify")
def verify(
    context: Context,
    source: SourceArgument,
    at: AtOption = None,
    max_age: Annotated[
        float | None,
        typer.Option(
            "--max-age", min=0, metavar="HOURS", help="Exit with code 1 if the backup is older than this."
        ),
    ] = None,
    identity: IdentityOption = None,
) -> Result:
    """Read a whole backup, or the newest one of a directory or prefix, and summarize its contents.

    It exits with code 7 if the backup is corrupt. For a continuous backup, it also lists the gaps.
    """
    keyspaces: set[str] = set()
    with (
        opened(context, source, optional_time_ms("--at", at), identity) as (path, found),
        track_progress("Reading", "key", context.as_json, is_logged=True) as progress,
    ):
        expiring = sum(sum(map(bool, chunk.ttls_ms)) for chunk in _counted(found, progress, keyspaces))
        period, lines = _period(source) if found.header.lease_times_ms and source != "-" else ({}, [])
    file = "-" if source == "-" else path
    age_s = time.time() - found.header.taken_ms / 1000
    if max_age is not None and age_s < -CLOCK_TOLERANCE_S:
        ahead = (
            f"{file} is intact, but its age is unknown: "
            f"its timestamp is {duration_text(-age_s)} ahead of this host's clock"
        )
        raise CliError(
            ExitCode.NOT_FOUND,
            "AGE_UNKNOWN",
            ahead,
            "check the clocks of this host and of the host that took the backup",
        )
    age_s = max(0.0, age_s)
    if max_age is not None and age_s > max_age * 3600:
        raise CliError(
            ExitCode.NOT_FOUND,
            "TOO_OLD",
            f"{file} is intact, but {duration_text(age_s)} old, which exceeds --max-age",
            "check that the backup job is still running",
        )
    keys = f"{count_text(found.keys, 'key')}, {expiring:,} with a ttl"
    summary = f"intact  {keys}; {size_text(found.size_bytes)}; {duration_text(age_s)} old"
    data = _summary_json(file, found.header, keyspaces, found.keys, found.size_bytes) | {
        "expiring_keys": expiring,
        "age_s": round(age_s, 3),
    }
    return Result(data | period, [summary, *_describe(found.header, keyspaces), *lines])


def _period(source: str) -> tuple[dict[str, Any], list[str]]:
    """Describe the cuts and the gaps of a continuous backup, as JSON and as text."""
    from kvcommon.backup_catalog import Catalog

    catalog = Catalog.of(source)
    times_ms = [cut.time_ms for cut in catalog.cuts if cut.number]
    if not times_ms:
        return {}, []
    gaps = list(catalog.gaps())
    data = {"cuts": len(times_ms), "oldest_ms": min(times_ms), "gaps": [_gap_json(*gap) for gap in gaps]}
    cuts = f"{count_text(len(times_ms), 'cut')} from {time_text(min(times_ms))} to {time_text(max(times_ms))}"
    unread = "only the cut above was read; --at verifies another one"
    return data, [f"{cuts}; {unread}", *(_gap_text(*gap) for gap in gaps)]


def _gap_json(before: Cut, after: Cut) -> dict[str, Any]:
    return {"from_ms": before.time_ms, "to_ms": after.time_ms}


def _gap_text(before: Cut, after: Cut) -> str:
    cause = f": {before.missing}" if before.missing else ""
    return f"gap between {time_text(before.time_ms)} and {time_text(after.time_ms)}{cause}"


# ---- looking into a backup ---------------------------------------------------------------------------------


@command(group, "keys", takes_bytes=True)
def keys_(
    context: Context,
    source: SourceArgument,
    prefix: PrefixOption = "",
    keyspace: KeyspaceOption = "",
    at: AtOption = None,
    identity: IdentityOption = None,
) -> Results:
    """List the keys of a backup in order, one per line. This needs no cluster.

    With -o json, each line also has the value, and kvctl import can read it.
    """
    from kvcommon.backup_merge import rows_of, temporary_database

    selected = native_prefix(context, prefix, keyspace)
    namespace = context.namespace
    encoding = context.encoding
    with (
        opened(context, source, optional_time_ms("--at", at), identity) as (_, backup),
        temporary_database() as database,
    ):
        database.execute("CREATE TABLE found (key PRIMARY KEY, value, ttl_ms)")
        with track_progress("Reading", "key", context.as_json, is_logged=True) as progress:
            for chunk in _counted(backup, progress, set()):
                rows = (
                    row for row in rows_of(chunk) if row.key.startswith(selected) and row.key != namespace
                )
                found = (
                    (row.key.removeprefix(namespace), row.value * context.as_json, row.ttl_ms) for row in rows
                )
                database.executemany("INSERT INTO found VALUES (?, ?, ?)", found)
        for key, value, ttl_ms in database.execute("SELECT * FROM found ORDER BY key"):
            data = encoding.json_field("key", key) | encoding.json_field("value", value)
            ttl = {"ttl": ttl_ms / 1000} if ttl_ms else {}
            yield Result(data | ttl, [f"{encoding.encode(key)}\n".encode()], is_line=True)


@command(group, "size", takes_bytes=True)
def size_(
    context: Context,
    source: SourceArgument,
    prefix: PrefixOption = "",
    keyspace: KeyspaceOption = "",
    at: AtOption = None,
    separator: Annotated[
        str, typer.Option("--separator", metavar="TEXT", help="The text that ends each part of a key.")
    ] = "/",
    identity: IdentityOption = None,
) -> Result:
    """Show the number and size of a backup's keys by prefix, without a cluster. --prefix opens one."""
    selected = native_prefix(context, prefix, keyspace)
    end = separator.encode()
    if not end:
        raise usage("--separator is empty", "for example --separator :")
    keys = Counter[bytes]()
    sizes = Counter[bytes]()
    with (
        opened(context, source, optional_time_ms("--at", at), identity) as (_, backup),
        track_progress("Reading", "key", context.as_json, is_logged=True) as progress,
    ):
        for chunk in _counted(backup, progress, set()):
            for key, value in zip(chunk.keys, chunk.values, strict=True):
                if key.startswith(selected):
                    at_end = key.find(end, len(selected))
                    below = selected if at_end < 0 else key[: at_end + len(end)]
                    below = below if below in keys or len(keys) < PREFIXES_MAX else selected
                    keys[below] += 1
                    sizes[below] += len(key) + len(value)
    largest = [name for name, _ in sizes.most_common() if name != selected]
    for name in [] if context.as_json else largest[PREFIXES_SHOWN_MAX:]:
        keys[selected] += keys.pop(name)
        sizes[selected] += sizes.pop(name)
    names = [name for name in (*largest, selected) if name in keys]
    rows = [
        (
            "(others)" if name == selected else context.encoding.encode(name.removeprefix(context.namespace)),
            f"{keys[name]:,}",
            size_text(sizes[name]),
        )
        for name in names
    ]
    prefixes = [
        {
            **context.encoding.json_field("prefix", name.removeprefix(context.namespace)),
            "keys": keys[name],
            "size_bytes": sizes[name],
        }
        for name in names
    ]
    taken = time_text(backup.header.taken_ms)
    total = f"{count_text(keys.total(), 'key')}, {size_text(sizes.total())} as of {taken}"
    return Result(
        {
            "taken_ms": backup.header.taken_ms,
            "keys": keys.total(),
            "size_bytes": sizes.total(),
            "prefixes": prefixes,
        },
        [*[Table(("prefix", "keys", "size"), rows, right="keys size", data="prefix")] * bool(rows), total],
    )


@command(group, "log", takes_bytes=True)
def log(
    context: Context,
    source: SourceArgument,
    prefix: PrefixOption = "",
    keyspace: KeyspaceOption = "",
    since: Annotated[
        str | None,
        typer.Option("--since", metavar="TIME", help="The start. Default: an hour before the end."),
    ] = None,
    until: Annotated[
        str | None, typer.Option("--until", metavar="TIME", help="The end. Default: the last cut.")
    ] = None,
    has_keys: Annotated[bool, typer.Option("--keys", help="List the changed keys of each cut.")] = False,
    identity: IdentityOption = None,
) -> Results:
    """Count the puts and deletes of each cut of a continuous backup, without a cluster.

    Each line has the changes since the cut before it, and the --at that restores the state before them. A
    full backup shows its number of keys. Cuts without changes are left out.
    """
    from kvcommon.backup_catalog import Catalog
    from kvcommon.backup_encryption import read_identities
    from kvcommon.backup_merge import open_files

    selected = native_prefix(context, prefix, keyspace)
    with backup_errors():
        catalog = Catalog.of(source)
        to_ms = optional_time_ms("--until", until) or max((cut.time_ms for cut in catalog.cuts), default=0)
        from_ms = to_ms - DEFAULT_PERIOD_MS if since is None else optional_time_ms("--since", since) or 0
        cuts = [cut for cut in catalog.cuts if from_ms <= cut.time_ms <= to_ms]
        if not cuts:
            period = f" between {time_text(max(0, from_ms))} and {time_text(to_ms)}" if to_ms else ""
            message = f"{catalog.place} is no directory or prefix with a cut{period}"
            raise StorageError(
                "NOT_FOUND", message, "check the path, or see kvctl backup verify for its period"
            )
        gaps = {after: before for before, after in catalog.gaps()}
        with closing(open_files(cuts, read_identities(identity))) as files:
            for cut, file in files:
                if before := gaps.get(cut):
                    gap = {"kind": "gap", **_gap_json(before, cut)}
                    yield Result(gap, [verbatim(_gap_text(before, cut))], is_line=True)
                yield from _log_lines(context, file, selected, (cut.previous or cut).time_ms, has_keys)
        if cuts[-1].missing and cuts[-1] not in gaps.values():
            message = f"the cuts after {time_text(cuts[-1].time_ms)} cannot be read: {cuts[-1].missing}"
            raise StorageError("GAP", message, "put the file back")
    if not context.as_json:
        note(f"read {count_text(len(cuts), 'cut')} from {time_text(cuts[0].time_ms)} on; see --since")


def _log_lines(
    context: Context, file: BackupFile, prefix: bytes, previous_ms: int, has_keys: bool
) -> Results:
    taken_ms = file.header.taken_ms
    if not file.header.since:
        count = sum(key.startswith(prefix) for chunk in file for key in chunk.keys)
        text = f"{time_text(taken_ms)}  full backup with {count_text(count, 'key')}"
        yield Result({"kind": "base", "taken_ms": taken_ms, "keys": count}, [verbatim(text)], is_line=True)
        return
    changes: dict[bytes, str] = {}
    for chunk in file:
        changes.update((key, "put") for key in chunk.keys if key.startswith(prefix))
        changes.update((key, "delete") for key in chunk.deleted_keys if key.startswith(prefix))
    if not changes:
        return
    counts = Counter(changes.values())
    data: dict[str, Any] = {"kind": "delta", "taken_ms": taken_ms, "previous_ms": previous_ms}
    data |= {"puts": counts["put"], "deletes": counts["delete"]}
    text = f"{time_text(taken_ms)}  {counts['put']:>7,} put  {counts['delete']:>7,} deleted"
    parts: list[Part] = [verbatim(f"{text}  before: --at {time_text(previous_ms)}")]
    if has_keys:
        ordered = sorted((key.removeprefix(context.namespace), kind) for key, kind in changes.items())
        data["changes"] = [
            {**context.encoding.json_field("key", key), "change": kind} for key, kind in ordered
        ]
        parts.append(
            verbatim("\n".join(f"  {kind:6}  {context.encoding.encode(key)}" for key, kind in ordered))
        )
    yield Result(data, parts, is_line=True)


def _counted(chunks: Iterable[BackupChunk], progress: Progress, keyspaces: set[str]) -> Iterator[BackupChunk]:
    """Yield the chunks. Count their keys in `progress`, and add their keyspaces' names to `keyspaces`."""
    for chunk in chunks:
        keyspaces.update(keyspace.info.name for keyspace in chunk.keyspaces)
        progress.advance_to(progress.number + len(chunk.keys))
        yield chunk


def _describe(header: BackupHeader, keyspaces: set[str]) -> Iterator[str]:
    counts = (
        (len(header.cut), "shard"),
        (len(header.access.users), "user"),
        (len(header.access.roles), "role"),
    )
    contents = ", ".join(count_text(*count) for count in counts)
    yield f"{header.cluster_id} as of {time_text(header.taken_ms)}: {contents}"
    if keyspaces:
        yield f"keyspaces: {', '.join(sorted(keyspaces))}"
    if header.pending_eventual:
        yield f"not included: {count_text(header.pending_eventual, 'pending eventual write')}"
    if header.losses:
        yield from ("This backup was salvaged from data directories:", *header.losses)


def _summary_json(
    file: str, header: BackupHeader, keyspaces: set[str], keys: int, size_bytes: int
) -> dict[str, Any]:
    return {
        "file": file,
        "cluster_id": header.cluster_id,
        "release": header.release,
        "taken_ms": header.taken_ms,
        "shard_revisions": list(header.cut),
        "keys": keys,
        "keyspaces": sorted(keyspaces),
        "size_bytes": size_bytes,
        "users": len(header.access.users),
        "roles": len(header.access.roles),
        "pending_eventual": header.pending_eventual,
        "losses": list(header.losses),
    }

"""The `kvctl backup TARGET` and `kvctl backup verify SOURCE` commands."""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvcommon.atomic_write import descriptor_named
from kvcommon.backup_storage import Storage, StorageError, locate, read_parts, write_parts
from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.files import open_output, output_name
from kvctl.cli.format import count_text, duration_text, size_text, time_text
from kvctl.cli.options import CLUSTER, Context, PauseOption, app, command, timeout_option
from kvctl.cli.output import Notice, Result
from kvctl.cli.progress import Progress, track_progress
from kvctl.cli.stdio import standard_input

if TYPE_CHECKING:
    from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
    from kvcommon.backup_encryption import Encryption

EXIT_CODES = {"USAGE": ExitCode.USAGE, "NOT_FOUND": ExitCode.NOT_FOUND, "UNAVAILABLE": ExitCode.UNAVAILABLE}
"""The exit code for the reason of a `StorageError`. All other reasons are refusals."""
CLOCK_TOLERANCE_S = 60
ENCRYPT_TO_VARIABLE = "KVCTL_ENCRYPT_TO"
StepTimeout = Annotated[float | None, timeout_option("Timeout for each step (default: 30).")]


@command(app, "backup", panel=CLUSTER, timeout=StepTimeout)
def backup(
    context: Context,
    arguments: Annotated[
        list[str],
        typer.Argument(
            metavar="[verify] PATH",
            help="A file, a directory, or a URL such as s3://bucket/prefix/; - is standard output or input.",
        ),
    ],
    rate: Annotated[
        float,
        typer.Option("--rate", min=0.01, metavar="MIB", help="Maximum transfer rate in MiB per second."),
    ] = 16,
    pause_ms: PauseOption = 50,
    max_age: Annotated[
        float | None,
        typer.Option(
            "--max-age",
            min=0,
            metavar="HOURS",
            help="With verify, exit with code 1 if the backup is older than this.",
        ),
    ] = None,
    keep: Annotated[
        int | None,
        typer.Option(
            "--keep",
            min=1,
            metavar="COUNT",
            help="Treat PATH as a directory or prefix, and keep only this many backups there.",
        ),
    ] = None,
    encrypt_to: Annotated[
        list[str] | None,
        typer.Option(
            "--encrypt-to",
            envvar=ENCRYPT_TO_VARIABLE,
            metavar="KEY",
            help="Encrypt for this public key of age. Can be repeated.",
        ),
    ] = None,
    identity: Annotated[
        str | None,
        typer.Option("--identity", metavar="FILE", help="With verify, decrypt with the private key in FILE."),
    ] = None,
) -> Result:
    """Save a consistent snapshot of all keys, keyspaces, users and roles, or verify a backup.

    The cluster keeps serving during a backup. The backup is read back before it replaces another one. In a
    directory, or below a URL that ends with a slash, it gets a new name. Use kvnode restore to restore it.

    kvctl backup verify PATH reads a whole backup, or the newest one of a directory or prefix, and summarizes
    its contents. It exits with code 7 if the backup is corrupt.
    """
    from kvcommon.backup_encryption import Encryption, read_identities
    from kvcommon.backup_series import find_backup

    try:
        if arguments[0] == "verify" and len(arguments) == 2 and keep is None:
            identities = read_identities(identity)
            source = arguments[1]
            path, parts = ("-", read_parts(standard_input())) if source == "-" else find_backup(source)
            return _verify(context, path, parts, identities, max_age)
        if len(arguments) > 1 or arguments[0] == "verify" or max_age is not None or identity is not None:
            raise usage(
                "expected kvctl backup PATH, or kvctl backup verify PATH [--max-age HOURS] [--identity FILE]"
            )
        if not encrypt_to and ENCRYPT_TO_VARIABLE in os.environ:
            raise usage(
                f"{ENCRYPT_TO_VARIABLE} is empty", "set it to a public key, or unset it for no encryption"
            )
        job = _Job(context, rate, pause_ms, Encryption(encrypt_to) if encrypt_to else None)
        if keep is None and _is_stream(arguments[0]):
            return _send(job, output_name(arguments[0]))
        return _store(job, *locate(arguments[0], is_directory=keep is not None), keep)
    except StorageError as error:
        code = EXIT_CODES.get(error.reason, ExitCode.REFUSED)
        raise CliError(code, error.reason, error.message, error.hint) from None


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
        from kvcommon.backup_format import encode_backup
        from kvctl.remote.backup_stream import BackupStream

        self._keyspaces: set[str] = set()
        self._size_bytes = 0
        with (
            BackupStream(self.context, b"", self.rate * 1024 * 1024, self.pause_ms) as stream,
            track_progress("Saving", "key", self.context.as_json, is_logged=True) as self._progress,
        ):
            self._paused_ms = stream.begun.held_us / 1000
            self.header = stream.begun.header
            self.cluster_time_ms = self.header.taken_ms
            self.header.taken_ms = int(time.time() * 1000)  # This host usually verifies the age, too.
            parts = self._sized(encode_backup(self.header, _counted(stream, self._progress, self._keyspaces)))
            with closing(self.encryption.encrypt(parts) if self.encryption else parts) as stored:
                yield stored

    def _sized(self, parts: Iterable[bytes]) -> Generator[bytes, None, None]:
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
        failure = record_backup(job.context, job.header.generation, job.cluster_time_ms)
        if keep is not None:
            deleted += BackupSeries(storage).prune(job.header, keep, exempt=name)
    path = storage.path_of(name)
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
    from kvcommon.backup_series import BackupSeries, mark_verified

    series = None if name else BackupSeries(storage)
    with ExitStack() as stack:
        with job.saving() as parts:
            if series is not None:
                name = series.new_name(job.header, job.encryption is not None)
            stored = stack.enter_context(storage.write_checked(name, parts))
        identities = [job.encryption.identity] if job.encryption else []
        _verify(job.context, f"the new backup {storage.path_of(name)}", stored, identities, None)
    if series is None:
        return name, []
    mark_verified(storage, name)
    return name, series.others(job.header)


def _verify(
    context: Context,
    file: str,
    parts: Generator[bytes, None, None],
    identities: Sequence[Any],
    max_age: float | None,
) -> Result:
    from kvcommon.backup_format import InvalidBackup
    from kvcommon.backup_series import open_backup

    keyspaces: set[str] = set()
    name = "the input" if file == "-" else file
    try:
        with (
            open_backup(name, parts, identities) as found,
            track_progress("Reading", "key", context.as_json, is_logged=True) as progress,
        ):
            expiring = sum(sum(map(bool, chunk.ttls_ms)) for chunk in _counted(found, progress, keyspaces))
    except InvalidBackup as error:
        raise CliError(
            ExitCode.INTERNAL, "CORRUPT", f"{name} {error}", "this backup cannot be restored; take a new one"
        ) from None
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
    return Result(data, [summary, *_describe(found.header, keyspaces)])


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

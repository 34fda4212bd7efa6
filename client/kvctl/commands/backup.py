"""The `kvctl backup FILE` and `kvctl backup verify FILE` commands."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.files import open_input, open_output, output_name, sync
from kvctl.cli.format import count_text, duration_text, size_text, time_text
from kvctl.cli.options import CLUSTER, Context, PauseOption, app, command, timeout_option
from kvctl.cli.output import Notice, Result
from kvctl.cli.progress import Progress, track_progress

if TYPE_CHECKING:
    from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader

SYNC_INTERVAL_BYTES = 512 * 1024
"""The bytes to write between syncs. One large sync would stall the WAL of a node on the same disk."""
CLOCK_TOLERANCE_S = 60
StepTimeout = Annotated[float | None, timeout_option("Timeout for each step (default: 30).")]


@command(app, "backup", panel=CLUSTER, timeout=StepTimeout)
def backup(
    context: Context,
    arguments: Annotated[
        list[str],
        typer.Argument(
            metavar="[verify] FILE", help="Backup file; - is standard output, or standard input for verify."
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
            help="Treat FILE as a directory: add a verified backup, and keep only this many.",
        ),
    ] = None,
) -> Result:
    """Save a consistent snapshot of all keys, keyspaces, users and roles, or verify a backup file.

    The cluster keeps serving during a backup. FILE appears only when it is complete. Use kvnode restore to
    restore it.

    kvctl backup verify FILE reads the whole file and summarizes its contents. It exits with code 7 if the
    file is corrupt.
    """
    if arguments[0] == "verify" and len(arguments) == 2 and keep is None:
        return _verify(context, arguments[1], max_age)
    if len(arguments) > 1 or arguments[0] == "verify" or max_age is not None:
        raise usage("expected kvctl backup FILE, or kvctl backup verify FILE [--max-age HOURS]")
    if keep is not None:
        return _rotate(context, Path(arguments[0]), keep, rate, pause_ms)
    return _save(context, output_name(arguments[0]), rate, pause_ms)


def _rotate(context: Context, path: Path, keep: int, rate: float, pause_ms: int) -> Result:
    """Add a backup to a directory. Go below `keep` old backups only after the new one has been read back."""
    from kvctl.formats.backup_directory import BackupDirectory

    with BackupDirectory(path) as directory:
        # If `keep` was lowered because the disk is full, the new backup needs the space of the surplus ones.
        saved = _save(context, str(directory.unverified), rate, pause_ms, partial(directory.prune, keep))
        _verify(context, str(directory.unverified), None)
        file = directory.accept(keep)
    deleted = [str(old) for old in directory.deleted]
    others = [str(other) for other in directory.others]
    lines = [f"verified {file}", *(f"deleted {old}" for old in deleted)]
    if others:
        lines.append(
            f"kept {count_text(len(others), 'file')} of another cluster or generation, such as {others[0]}"
        )
    data = {**saved.data, "file": str(file), "deleted": deleted, "other_backups": others}
    return Result(data, [*saved.parts, *lines])


def _save(
    context: Context,
    file: str,
    rate: float,
    pause_ms: int,
    on_begun: Callable[[BackupHeader], None] = lambda header: None,
) -> Result:
    from kvcommon.backup_format import encode_backup
    from kvctl.remote.backup_stream import BackupStream

    if file == "-" and sys.stdout.isatty():
        raise usage("cannot write a backup to a terminal", "pass a FILE, or redirect the output")
    size = 0
    keyspaces: set[str] = set()
    with (
        open_output(file, 0o600) as target,
        BackupStream(context, b"", rate * 1024 * 1024, pause_ms) as stream,
        track_progress("Saving", "key", context.as_json) as progress,
    ):
        on_begun(stream.begun.header)
        stream.begun.header.taken_ms = int(time.time() * 1000)  # This host usually verifies the age, too.
        for part in encode_backup(stream.begun.header, _counted(stream, progress, keyspaces)):
            target.write(part)
            size += len(part)
            if size % SYNC_INTERVAL_BYTES < len(part):
                sync(target)
    header = stream.begun.header
    paused_ms = stream.begun.held_us / 1000
    lines = [
        f"saved  {progress}; {size_text(size)}; commits paused for {paused_ms:.1f} ms",
        *_describe(header, keyspaces),
    ]
    if file == "-":
        return Result(parts=[Notice(line) for line in lines])
    return Result(
        {**_summary_json(file, header, keyspaces, progress.number, size), "paused_ms": paused_ms}, lines
    )


def _verify(context: Context, file: str, max_age: float | None) -> Result:
    from kvcommon.backup_format import BackupFile, InvalidBackup

    keyspaces: set[str] = set()
    try:
        with open_input(file) as source, track_progress("Reading", "key", context.as_json) as progress:
            found = BackupFile(source)
            expiring = sum(sum(map(bool, chunk.ttls_ms)) for chunk in _counted(found, progress, keyspaces))
    except InvalidBackup as error:
        name = "the input" if file == "-" else file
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

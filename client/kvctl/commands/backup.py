"""`kvctl backup FILE` and `kvctl backup verify FILE`."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.files import output_name, reading, sync, writing
from kvctl.cli.format import count_text, duration_text, size_text, time_text
from kvctl.cli.options import CLUSTER, OPTIONS, Context, app, command
from kvctl.cli.output import Notice, Result
from kvctl.cli.progress import Progress, pace

if TYPE_CHECKING:
    from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader

SYNCED_BYTES = 512 * 1024
"""At a time: the log of a node on the same disk would wait behind all of the file."""
CLOCK_TOLERANCE_S = 60
StepTimeout = Annotated[
    float | None,
    typer.Option(
        "--timeout",
        "-t",
        min=0.001,
        metavar="SECONDS",
        help="For each step (default: 30).",
        rich_help_panel=OPTIONS,
    ),
]


@command(app, "backup", panel=CLUSTER, timeout=StepTimeout)
def backup(
    call: Context,
    words: Annotated[
        list[str], typer.Argument(metavar="[verify] FILE", help="- is standard output, or input.")
    ],
    rate: Annotated[
        float, typer.Option("--rate", min=0.01, metavar="MIB", help="At most so many MiB a second.")
    ] = 16,
    hold_ms: Annotated[
        int, typer.Option("--hold-ms", min=1, max=300, help="How long writes may wait for the cut.")
    ] = 50,
    max_age: Annotated[
        float | None,
        typer.Option("--max-age", min=0, metavar="HOURS", help="With verify: exit code 1 if it is older."),
    ] = None,
) -> Result:
    """Write all keys, users and roles of one moment into a file, while the cluster runs. kvnode restore brings it back.

    FILE appears when all of it is on the disk. With verify: read all of it, and say what is in it; exit code 7 if it is
    damaged.
    """
    if words[0] == "verify" and len(words) == 2:
        return _verify(call, words[1], max_age)
    if len(words) > 1 or words[0] == "verify" or max_age is not None:
        raise usage("it is kvctl backup FILE, or kvctl backup verify FILE [--max-age HOURS]")
    return _save(call, output_name(words[0]), rate, hold_ms)


def _save(call: Context, file: str, rate: float, hold_ms: int) -> Result:
    from kvcommon.backup_format import encoded
    from kvctl.remote.backup_stream import BackupStream

    if file == "-" and sys.stdout.isatty():
        raise usage("a backup is not for a terminal", "name a FILE, or give a pipe")
    size = 0
    with (
        writing(file, 0o600) as target,
        BackupStream(call, b"", rate * 1024 * 1024, hold_ms) as cut,
        pace("Saving", "key", call.as_json) as done,
    ):
        cut.begun.header.taken_ms = int(time.time() * 1000)  # This host usually verifies the age, too.
        for part in encoded(cut.begun.header, _counted(cut, done)):
            target.write(part)
            size += len(part)
            if size % SYNCED_BYTES < len(part):
                sync(target)
    header = cut.begun.header
    held_ms = cut.begun.held_us / 1000
    lines = [f"saved  {done}; {size_text(size)}; writes waited {held_ms:.1f} ms", *_described(header)]
    if file == "-":
        return Result(parts=[Notice(line) for line in lines])
    return Result({**_facts(file, header, done.number, size), "held_ms": held_ms}, lines)


def _verify(call: Context, file: str, max_age: float | None) -> Result:
    from kvcommon.backup_format import BackupFile, InvalidBackup

    try:
        with reading(file) as source, pace("Reading", "key", call.as_json) as done:
            found = BackupFile(source)
            expiring = sum(sum(map(bool, chunk.ttls_ms)) for chunk in _counted(found, done))
    except InvalidBackup as bad:
        name = "the input" if file == "-" else file
        raise CliError(
            ExitCode.INTERNAL, "CORRUPT", f"{name} {bad}", "it cannot be restored; take another one"
        ) from None
    age_s = time.time() - found.header.taken_ms / 1000
    if max_age is not None and age_s < -CLOCK_TOLERANCE_S:
        ahead = f"{file} is whole, but its age is unknown: its date is {duration_text(-age_s)} ahead of this host's clock"
        raise CliError(
            ExitCode.NOT_FOUND,
            "AGE_UNKNOWN",
            ahead,
            "check the clocks of this host and of the one that took it",
        )
    age_s = max(0.0, age_s)
    if max_age is not None and age_s > max_age * 3600:
        raise CliError(
            ExitCode.NOT_FOUND,
            "TOO_OLD",
            f"{file} is whole, and {duration_text(age_s)} old",
            "do backups still run?",
        )
    keys = f"{count_text(found.keys, 'key')}, {expiring:,} with a ttl"
    said = f"whole  {keys}; {size_text(found.size_bytes)}; {duration_text(age_s)} old"
    facts = _facts(file, found.header, found.keys, found.size_bytes) | {
        "expiring_keys": expiring,
        "age_s": round(age_s, 3),
    }
    return Result(facts, [said, *_described(found.header)])


def _counted(chunks: Iterable[BackupChunk], done: Progress) -> Iterator[BackupChunk]:
    for chunk in chunks:
        done.reach(done.number + len(chunk.keys))
        yield chunk


def _described(header: BackupHeader) -> Iterator[str]:
    counts = (
        (len(header.cut), "shard"),
        (len(header.access.users), "user"),
        (len(header.access.roles), "role"),
    )
    yield f"{header.cluster_id} as of {time_text(header.taken_ms)}: {', '.join(count_text(*count) for count in counts)}"
    if header.pending_eventual:
        yield f"not in it: {count_text(header.pending_eventual, 'eventual write')} without effect by then"
    if header.losses:
        yield from ("It was salvaged:", *header.losses)


def _facts(file: str, header: BackupHeader, keys: int, size_bytes: int) -> dict[str, Any]:
    return {
        "file": file,
        "cluster_id": header.cluster_id,
        "release": header.release,
        "taken_ms": header.taken_ms,
        "cut": list(header.cut),
        "keys": keys,
        "size_bytes": size_bytes,
        "users": len(header.access.users),
        "roles": len(header.access.roles),
        "pending_eventual": header.pending_eventual,
        "losses": list(header.losses),
    }

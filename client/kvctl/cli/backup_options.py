"""The options and the errors that the commands for backups and restores share."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from kvcommon.backup_storage import StorageError
from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.options import Context, timeout_option
from kvctl.cli.progress import track_progress
from kvctl.cli.stdio import standard_input
from kvctl.cli.time_args import parse_time_ms

if TYPE_CHECKING:
    from kvcommon.backup_merge import Backup

EXIT_CODES = {
    "USAGE": ExitCode.USAGE,
    "NOT_FOUND": ExitCode.NOT_FOUND,
    "GAP": ExitCode.NOT_FOUND,
    "UNAVAILABLE": ExitCode.UNAVAILABLE,
}
"""The exit code for the reason of a `StorageError`. All other reasons are refusals."""

StepTimeout = Annotated[float | None, timeout_option("Timeout for each step (default: 30).")]
SourceArgument = Annotated[
    str,
    typer.Argument(
        metavar="SOURCE",
        help="A backup, or its directory or URL, such as s3://bucket/prefix/; - is standard input.",
    ),
]
AtOption = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="TIME",
        help="Use the last cut up to this time, such as 15m (ago), 14:30 or 2026-03-01T14:30:00Z.",
    ),
]
IdentityOption = Annotated[
    str | None,
    typer.Option("--identity", metavar="FILE", help="Decrypt with the private key of age in FILE."),
]
PREFIX_HELP = "Only the keys with this prefix."
KeyspaceOption = Annotated[
    str, typer.Option("--keyspace", metavar="NAME", help="The prefix is one of this keyspace of etcd's API.")
]


def native_prefix(context: Context, prefix: str, keyspace: str) -> bytes:
    """Return the prefix that --prefix selects in --keyspace or in the URL's namespace."""
    from kvcommon.keyspaces import NAME_PATTERN, NAME_RULE, prefix_of

    if keyspace and not NAME_PATTERN.fullmatch(keyspace):
        raise usage(f"--keyspace {keyspace} is not a valid name", NAME_RULE)
    if keyspace:
        context.reject_namespace("--keyspace selects keys outside it")
    return (prefix_of(keyspace) if keyspace else context.namespace) + context.encoding.decode(
        prefix, "--prefix"
    )


def optional_time_ms(option: str, text: str | None) -> int | None:
    """Parse the value of a time option, if it was given."""
    return None if text is None else parse_time_ms(option, text, time.time())


@contextmanager
def backup_errors() -> Iterator[None]:
    """Convert the errors of backup files and their storage to `CliError`."""
    from kvcommon.backup_format import InvalidBackup

    try:
        yield
    except StorageError as error:
        code = EXIT_CODES.get(error.reason, ExitCode.REFUSED)
        raise CliError(code, error.reason, error.message, error.hint) from None
    except InvalidBackup as error:
        hint = "this backup cannot be restored; take a new one"
        if ".kvd" in error.path:
            hint = "the cuts before this file, and those from the next base on, can be restored with --at"
        raise CliError(ExitCode.INTERNAL, "CORRUPT", f"{error.path} {error}", hint) from None


@contextmanager
def opened(
    context: Context, source: str, at_ms: int | None, identity: str | None
) -> Iterator[tuple[str, Backup]]:
    """Provide a cut with the path of its last file, and show the progress through its deltas."""
    from kvcommon.backup_encryption import read_identities
    from kvcommon.backup_merge import open_source

    with backup_errors(), ExitStack() as stack:
        with track_progress("Reading", "delta", context.as_json, is_logged=True) as progress:
            found = stack.enter_context(
                open_source(
                    standard_input() if source == "-" else source,
                    read_identities(identity),
                    at_ms,
                    progress.advance_to,
                )
            )
        yield found

"""The `kvctl export` and `kvctl import` commands, which copy keys to and from JSON Lines.

`kvctl.formats.jsonl` defines the format.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Annotated

import typer

from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.files import open_input, open_output, output_name
from kvctl.cli.format import count_text
from kvctl.cli.options import (
    KEYS,
    PAUSE_MS,
    Context,
    OperationTimeout,
    PauseOption,
    app,
    command,
    timeout_option,
)
from kvctl.cli.output import Notice, Result, note
from kvctl.cli.progress import track_progress
from kvctl.formats.etcd_import import etcd_to_jsonl
from kvctl.formats.jsonl import InvalidLine, Item, Lines, encode_line, is_coordination_key
from kvctl.remote.store import failure_of, open_client

if TYPE_CHECKING:
    from kvclient import Client

SNAPSHOT_REQUIREMENTS = {"PERMISSION_DENIED": "a role that can read all keys"} | dict.fromkeys(
    ("UNSUPPORTED", "UNIMPLEMENTED"), "an upgrade"
)
TTL_S_MIN = 0.1
PART_KEYS = 1_000
PART_SIZE_BYTES = 8 * 1024 * 1024
"""The limits of one import batch. An interrupted import can resume after the last complete batch."""

ExportTimeout = Annotated[
    float | None,
    timeout_option("Timeout for each step of a snapshot (default: 30) or other request (default: 5)."),
]


@command(app, "export", panel=KEYS, timeout=ExportTimeout)
def export(
    context: Context,
    prefix: Annotated[
        str, typer.Argument(metavar="[PREFIX]", help="Export only keys with this prefix ('' for all keys).")
    ] = "",
    file: Annotated[str, typer.Argument(metavar="[FILE]", help="Output file; - is standard output.")] = "-",
    pause_ms: PauseOption = PAUSE_MS,
) -> Result:
    """Export keys and values as JSON Lines, sorted by key.

    The export is a consistent snapshot if you can read all keys. Keys of leases, locks and barriers are
    skipped and counted. FILE appears only when it is complete. Use kvctl import to load it.
    """
    file = output_name(file)
    items = _items(context, context.encoding.decode(prefix, "PREFIX"), pause_ms)
    skipped = 0
    with (
        open_output(file) as target,
        closing(items),
        track_progress("Exporting", "key", context.as_json) as progress,
    ):
        for item, lease in items:
            if lease or is_coordination_key(item.key):
                skipped += 1
            else:
                target.write(encode_line(*item))
                progress.advance_to(progress.number + 1)
    messages = [f"skipped {count_text(skipped, 'key')} of leases, locks or barriers"] if skipped else []
    if file != "-":
        return Result(
            {"keys": progress.number, "skipped": skipped, "file": file}, [*messages, f"exported  {progress}"]
        )
    if prefix and not progress.number and not skipped:
        notice = f"no key has the prefix '{prefix}'; to export all keys to a file, run kvctl export '' FILE"
        return Result(parts=[Notice(notice)])
    return Result(parts=[*map(Notice, messages), Notice(f"exported  {progress}", terminal_only=True)])


def _items(context: Context, prefix: bytes, pause_ms: int) -> Generator[tuple[Item, int]]:
    """Yield the items in key order, each with its lease id or 0."""
    from kvapi.v1.backup_pb2 import BeginBackupRequest
    from kvctl.remote.backup_stream import BackupStream

    try:
        stream = BackupStream(
            context, BeginBackupRequest(prefix=context.namespace + prefix, hold_ms=pause_ms)
        )
    except CliError as failure:
        if failure.reason not in SNAPSHOT_REQUIREMENTS:
            raise
        with open_client(context) as client:
            for item in client.range(prefix=prefix):
                yield Item(item.key, item.value, item.ttl_remaining), item.lease or 0
        note(
            "the export was read page by page and is not a consistent snapshot, "
            f"which requires {SNAPSHOT_REQUIREMENTS[failure.reason]}"
        )
        return

    def of_shard(shard: int) -> Iterator[tuple[Item, int]]:
        for chunk in stream.read_shard(shard):
            keys = (key.removeprefix(context.namespace) for key in chunk.keys)
            items = map(
                Item, keys, chunk.values, (ttl_ms / 1000 or None for ttl_ms in chunk.ttls_ms), strict=False
            )
            leased = zip(items, chunk.leases or [0] * len(chunk.keys), strict=True)
            # The key that equals the namespace's prefix is not in the namespace.
            yield from ((item, lease) for item, lease in leased if item.key)

    with stream:
        yield from heapq.merge(*map(of_shard, stream.shards))


@command(app, "import", panel=KEYS, timeout=OperationTimeout)
def import_(
    context: Context,
    file: Annotated[
        str,
        typer.Argument(metavar="FILE", help="File in the format of kvctl export; - reads standard input."),
    ],
    from_line: Annotated[
        int, typer.Option("--from-line", min=1, metavar="N", help="Resume at this line. The first line is 1.")
    ] = 1,
    etcd: Annotated[
        bool,
        typer.Option("--etcd", help="Read the output of etcdctl get -w json. Each key counts as one line."),
    ] = False,
    keep_ttl: Annotated[
        bool, typer.Option("--keep-ttl", help="Keep the TTL or lease of existing keys.")
    ] = False,
    skip_existing: Annotated[
        bool, typer.Option("--skip-existing", help="Write only the keys that do not exist.")
    ] = False,
) -> Result:
    """Import keys and values from JSON Lines.

    Existing keys are overwritten, and the last line of a key wins. With --skip-existing, they are kept, and
    the first line wins. The import stops at the first line that is invalid or cannot be written, and reports
    its number. All earlier lines have been written by then.
    """
    from kvclient import KvError

    with (
        open_input(file) as source,
        open_client(context) as client,
        track_progress("Importing", "key", context.as_json) as progress,
    ):
        lines = Lines(etcd_to_jsonl(source) if etcd else source)
        lines.skip(from_line - 1)
        if lines.number < from_line - 1:
            raise usage(f"cannot start at line {from_line}: the input ends at line {lines.number}")
        items = iter(lines)
        existing: list[int] = []
        write = (
            partial(_put_missing, client, existing)
            if skip_existing
            else partial(client.put_many, keep_ttl=keep_ttl)
        )
        try:
            while count := write(_next_batch(items)):
                lines.settle()
                progress.advance_to(progress.number + count - (existing[-1] if existing else 0))
        except InvalidLine as error:
            raise _with_resume_hint(usage(f"line {lines.number} {error}"), lines.number) from None
        except KvError as error:
            line = lines.line_of(error.position or 0)
            failure = failure_of(error, context)
            failure.message = f"line {line}: {failure.message}"
            raise _with_resume_hint(failure, line) from None
        except BaseException:  # Ctrl-C, or an error while reading the file.
            note(_resume_hint(lines.settled + 1))
            raise
    messages = [f"skipped {count_text(lines.skipped, 'key')} of locks or barriers"] if lines.skipped else []
    data = {"keys": progress.number, "skipped": lines.skipped}
    if skip_existing:
        data["existing"] = sum(existing)
        messages.append(f"skipped {count_text(sum(existing), 'existing key')}")
    return Result(data, [*messages, f"imported  {progress}"])


def _put_missing(client: Client, existing: list[int], items: Iterable[Item]) -> int:
    """Work like `put_many`, but write only missing keys. Append the number of the others to `existing`."""
    from kvclient import CompareFailed, KvError

    batch = client.batch()
    try:
        for key, value, ttl in items:
            batch.put(key, value, ttl=ttl, if_revision=0)
    except KvError as error:
        error.position = len(batch)
        raise
    finally:  # The items before an invalid one are written too.
        results = batch.run() if len(batch) else []
        for position, result in enumerate(results):
            if isinstance(result, KvError) and not isinstance(result, CompareFailed):
                result.position = position
                raise result
    existing.append(sum(isinstance(result, CompareFailed) for result in results))
    return len(results)


def _next_batch(items: Iterator[Item]) -> Iterator[Item]:
    """Yield the items of the next `put_many` call, with each TTL raised to the minimum."""
    size_bytes = 0
    for key, value, ttl in islice(items, PART_KEYS):
        yield Item(key, value, None if ttl is None else max(ttl, TTL_S_MIN))
        size_bytes += len(value)
        if size_bytes >= PART_SIZE_BYTES:
            return


def _with_resume_hint(failure: CliError, line: int) -> CliError:
    """Add the line to resume at to `failure`.

    The usual hint for an unknown outcome is dropped, because importing a key again is harmless.
    """
    advice = "" if failure.code is ExitCode.OUTCOME_UNKNOWN else failure.hint
    failure.hint = "; ".join(filter(None, (advice, _resume_hint(line))))
    failure.metadata = {**failure.metadata, "from_line": str(line)}
    return failure


def _resume_hint(line: int) -> str:
    return f"all lines before line {line} were imported; resume with --from-line {line}"

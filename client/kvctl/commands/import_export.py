"""`kvctl export | import`: keys as lines of JSON, in files or pipes.

Owns how they come and go; the lines themselves are `kvctl.formats.jsonl`.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Iterator
from contextlib import closing
from itertools import islice
from typing import Annotated

import typer

from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.files import output_name, reading, writing
from kvctl.cli.format import count_text
from kvctl.cli.options import KEYS, Context, OperationTimeout, app, command
from kvctl.cli.output import Notice, Result, note
from kvctl.cli.progress import pace
from kvctl.formats.etcd_import import lines_of_etcd
from kvctl.formats.jsonl import InvalidLine, Item, Lines, encoded, is_coordination_key
from kvctl.remote.store import failure_of, open_client

WITHOUT_CUT = {"PERMISSION_DENIED": "a role that reads all keys"} | dict.fromkeys(
    ("UNSUPPORTED", "UNIMPLEMENTED"), "an upgrade"
)
TTL_S_MIN = 0.1
PART_KEYS = 1_000
PART_SIZE_BYTES = 8 * 1024 * 1024
"""After each of these it is certain that they are written, also if somebody interrupts the next ones."""


@command(app, "export", panel=KEYS, timeout=OperationTimeout)
def export(
    call: Context,
    prefix: Annotated[
        str, typer.Argument(metavar="[PREFIX]", help="Only keys that begin with it; '' for all.")
    ] = "",
    file: Annotated[str, typer.Argument(metavar="[FILE]", help="Where to; - is standard output.")] = "-",
    hold_ms: Annotated[
        int, typer.Option("--hold-ms", min=1, max=300, help="How long writes may wait for the cut.")
    ] = 50,
) -> Result:
    """Write keys and their values as lines of JSON, one a key, in byte order.

    They are of one moment, as in a backup. Keys of leases, locks and barriers are left out and counted. FILE
    appears when all of it is written. kvctl import reads it.
    """
    file = output_name(file)
    items = _items(call, call.encoding.decode(prefix, "PREFIX"), hold_ms)
    left_out = 0
    with writing(file) as target, closing(items), pace("Exporting", "key", call.as_json) as done:
        for item, lease in items:
            if lease or is_coordination_key(item.key):
                left_out += 1
            else:
                target.write(encoded(*item))
                done.reach(done.number + 1)
    said = [f"left out: {count_text(left_out, 'key')} of leases, locks or barriers"] if left_out else []
    if file != "-":
        return Result({"keys": done.number, "left_out": left_out, "file": file}, [*said, f"exported  {done}"])
    if prefix and not done.number and not left_out:
        return Result(
            parts=[Notice(f"no key begins with '{prefix}'; all keys into a file: kvctl export '' FILE")]
        )
    return Result(parts=[*map(Notice, said), Notice(f"exported  {done}", aside=True)])


def _items(call: Context, prefix: bytes, hold_ms: int) -> Generator[tuple[Item, int], None, None]:
    """Yield the keys in order, each with its lease or 0."""
    from kvctl.remote.backup_stream import BackupStream

    try:
        cut = BackupStream(call, prefix, hold_ms=hold_ms)
    except CliError as failure:
        if failure.reason not in WITHOUT_CUT:
            raise
        with open_client(call) as client:
            yield from (
                (Item(one.key, one.value, one.ttl_remaining), one.lease or 0)
                for one in client.range(prefix=prefix)
            )
        note(f"read page by page, and so not of one moment: that takes {WITHOUT_CUT[failure.reason]}")
        return

    def of_shard(shard: int) -> Iterator[tuple[Item, int]]:
        for chunk in cut.of_shard(shard):
            items = map(Item, chunk.keys, chunk.values, (ttl_ms / 1000 or None for ttl_ms in chunk.ttls_ms))
            yield from zip(items, chunk.leases or [0] * len(chunk.keys), strict=True)

    with cut:
        yield from heapq.merge(*map(of_shard, cut.shards))


@command(app, "import", panel=KEYS, timeout=OperationTimeout)
def import_(
    call: Context,
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="Lines as kvctl export writes them; - reads standard input.")
    ],
    from_line: Annotated[
        int, typer.Option("--from-line", min=1, metavar="N", help="Go on there; the first line is 1.")
    ] = 1,
    etcd: Annotated[
        bool, typer.Option("--etcd", help="FILE is from etcdctl get -w json; each key counts as a line.")
    ] = False,
    keep_ttl: Annotated[
        bool, typer.Option("--keep-ttl", help="Keys that exist keep their TTL or lease.")
    ] = False,
) -> Result:
    """Write the keys of a file, a line of JSON for each. Keys that exist are written over; the last line of a key wins.

    It stops at a line that is wrong, or cannot be written, and names it. Everything before that line is written then.
    """
    from kvclient import KvError

    with reading(file) as source, open_client(call) as client, pace("Importing", "key", call.as_json) as done:
        lines = Lines(lines_of_etcd(source) if etcd else source)
        lines.skip(from_line - 1)
        if lines.number < from_line - 1:
            raise usage(f"there is no line {from_line}: that was all after line {lines.number}")
        items = iter(lines)
        try:
            while written := client.put_many(_next_part(items), keep_ttl=keep_ttl):
                lines.settle()
                done.reach(done.number + written)
        except InvalidLine as wrong:
            raise _stopped(usage(f"line {lines.number} {wrong}"), lines.number) from None
        except KvError as error:
            line = lines.line_of(error.position or 0)
            failure = failure_of(error, call)
            failure.message = f"line {line}: {failure.message}"
            raise _stopped(failure, line) from None
        except BaseException:  # Ctrl-C, or a file that cannot be read further.
            note(_going_on(lines.settled + 1))
            raise
    said = [f"left out: {count_text(lines.left_out, 'key')} of locks or barriers"] if lines.left_out else []
    return Result({"keys": done.number, "left_out": lines.left_out}, [*said, f"imported  {done}"])


def _next_part(items: Iterator[Item]) -> Iterator[Item]:
    """Yield the items of the next `put_many` call, with each TTL raised to the minimum."""
    size_bytes = 0
    for key, value, ttl in islice(items, PART_KEYS):
        yield Item(key, value, None if ttl is None else max(ttl, TTL_S_MIN))
        size_bytes += len(value)
        if size_bytes >= PART_SIZE_BYTES:
            return


def _stopped(failure: CliError, line: int) -> CliError:
    """The same failure, with where to go on. (To write a key again whose outcome is unknown does no harm here.)"""
    advice = "" if failure.code is ExitCode.OUTCOME_UNKNOWN else failure.hint
    failure.hint = "; ".join(filter(None, (advice, _going_on(line))))
    failure.metadata = {**failure.metadata, "from_line": str(line)}
    return failure


def _going_on(line: int) -> str:
    return f"everything before line {line} is written; to go on there: --from-line {line}"

"""`kvctl export | import`: keys as lines of JSON, in files or pipes.

Owns how they come and go; the lines themselves are `kvctl.key_lines`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Annotated, BinaryIO

import typer

from kvctl.command import KEYS, Call, OperationTimeout, app, command
from kvctl.failures import ExitCode, Failure, usage
from kvctl.key_lines import Lines, WrongLine, encoded
from kvctl.output import Answer, Note, note
from kvctl.pace import pace
from kvctl.replacing import replaced
from kvctl.store import failure_of, open_client
from kvctl.streams import standard_input
from kvctl.text import count_text

PART_KEYS = 1_000
"""After each of these it is certain that they are written, also if somebody interrupts the next ones."""


@contextmanager
def _output(file: str) -> Iterator[BinaryIO]:
    if file != "-":
        with replaced(Path(file)) as target:
            yield target
        return
    sys.stdout.flush()
    yield sys.stdout.buffer


@contextmanager
def _input(file: str) -> Iterator[BinaryIO]:
    if file == "-":
        yield standard_input()
        return
    with Path(file).open("rb") as source:
        yield source


@command(app, "export", panel=KEYS, timeout=OperationTimeout)
def export(
    call: Call,
    prefix: Annotated[str, typer.Argument(metavar="[PREFIX]", help="Only keys that begin with it; '' for all.")] = "",
    file: Annotated[str, typer.Argument(metavar="[FILE]", help="Where to; - is standard output.")] = "-",
) -> Answer:
    """Write keys and their values as lines of JSON, one a key, in byte order.

    FILE appears when all of it is written. kvctl import reads it. Keys that expire are left out: they would stay for ever.
    """
    expiring = 0
    with open_client(call) as client, _output(file) as target, pace("Exporting", "key", call.as_json) as done:
        for item in client.range(prefix=call.encoding.decode(prefix, "PREFIX")):
            if item.ttl is not None:
                expiring += 1
                continue
            target.write(encoded(item.key, item.value))
            done.reach(done.number + 1)
    if expiring:
        note(f"left out: {count_text(expiring, 'key')} with a ttl or a lease")
    if file != "-":
        return Answer({"keys": done.number, "file": file}, [f"exported  {done}"])
    notes = [Note(f"exported  {done}", aside=True)]
    if prefix and not done.number and not expiring:
        notes = [Note(f"no key begins with '{prefix}'; all keys into a file: kvctl export '' FILE")]
    return Answer(parts=notes)


@command(app, "import", panel=KEYS, timeout=OperationTimeout)
def import_(
    call: Call,
    file: Annotated[str, typer.Argument(metavar="FILE", help="Lines as kvctl export writes them; - reads standard input.")],
    from_line: Annotated[int, typer.Option("--from-line", min=1, metavar="N", help="Go on there; the first line is 1.")] = 1,
) -> Answer:
    """Write the keys of a file, a line of JSON for each. Keys that exist are written over.

    It stops at a line that is wrong, or cannot be written, and names it. Everything before that line is written then.
    """
    from kvclient import KvError

    with _input(file) as source, open_client(call) as client, pace("Importing", "key", call.as_json) as done:
        lines = Lines(source)
        lines.skip(from_line - 1)
        if lines.number < from_line - 1:
            raise usage(f"there is no line {from_line}: that was all after line {lines.number}")
        items = iter(lines)
        try:
            while written := client.put_many(islice(items, PART_KEYS)):
                lines.settle()
                done.reach(done.number + written)
        except WrongLine as wrong:
            raise _stopped(usage(f"line {lines.number} {wrong}"), lines.number) from None
        except KvError as error:
            line = lines.line_of(error.position or 0)
            failure = failure_of(error, call)
            failure.message = f"line {line}: {failure.message}"
            raise _stopped(failure, line) from None
        except BaseException:  # Ctrl-C, or a file that cannot be read further.
            note(_going_on(lines.settled + 1))
            raise
    return Answer({"keys": done.number}, [f"imported  {done}"])


def _stopped(failure: Failure, line: int) -> Failure:
    """The same failure, with where to go on. (To write a key again whose outcome is unknown does no harm here.)"""
    advice = "" if failure.code is ExitCode.OUTCOME_UNKNOWN else failure.hint
    failure.hint = "; ".join(filter(None, (advice, _going_on(line))))
    failure.metadata = {**failure.metadata, "from_line": str(line)}
    return failure


def _going_on(line: int) -> str:
    return f"everything before line {line} is written; to go on there: --from-line {line}"

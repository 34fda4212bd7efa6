"""What the commands for traces share: which traces and requests are meant.

Owns the words of the command line: files and trace ids in one list, filters, spans of time. Analyses nothing.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.errors import CliError, check_name, usage
from kvctl.cli.options import Context
from kvctl.cli.output import note, spinner
from kvctl.cli.time_args import moment_ms

if TYPE_CHECKING:
    from kvctl.traces.read import Reading
    from kvctl.traces.store import TraceStore

_ID = re.compile(r"[0-9a-fA-F]{1,32}")
_PAIRS = re.compile(r"\w+=[\w.:-]+(,\w+=[\w.:-]+)*")


def split(words: Iterable[str]) -> tuple[list[str], list[Path]]:
    """Trace ids, and files or directories. Raises a usage failure for what is neither."""
    ids = []
    paths = []
    for word in words:
        path = Path(word)
        if path.exists() or "/" in word or "." in word:
            paths.append(path)
        elif _ID.fullmatch(word):
            ids.append(word)
        else:
            raise usage(
                f"{word!r} is neither a trace id nor a file",
                "trace ids are hexadecimal; their beginning is enough",
            )
    return ids, paths


def none_found(store: TraceStore, *, errors: bool = False) -> str:
    """Why there is no request to show: nothing is known, or nothing that was asked for."""
    if known := store.count("not background"):
        return f"none of the {known:,} requests that left spans {'failed' if errors else 'is one of these'}"
    kept = "nodes keep the latest that are sampled (tracing.sample_ratio), slow or failed, since their start"
    return f"no request {'failed' if errors else 'left spans'}, as far as is known: {kept}"


def notes(reading: Reading) -> Iterator[str]:
    """What a person should know about what was read."""
    if reading.damaged_lines:
        yield f"{reading.damaged_lines:,} damaged line{'s' if reading.damaged_lines > 1 else ''} skipped"
    for node, why in sorted(reading.silent.items()):
        yield f"without the spans of {node}: {why}"


@dataclass
class Filter:
    """Which requests: conditions in SQL over the columns of `requests`, all of which hold."""

    conditions: list[str] = field(default_factory=list)
    parameters: list[Any] = field(default_factory=list)

    def add(self, condition: str, *parameters: Any) -> None:
        """One more."""
        self.conditions.append(f"({condition})")
        self.parameters += parameters

    @property
    def where(self) -> str:
        """For SQL's `where`."""
        return " and ".join(self.conditions) or "true"


def filter_of(
    *,
    operation: str = "",
    kept: str = "",
    node: str = "",
    min_ms: float = 0,
    since: str = "",
    errors: bool = False,
    where: str = "",
    background: bool = False,
) -> Filter:
    """What options of the command line say; background work only if it is asked for. Raises a usage failure."""
    found = Filter()
    found.add("background" if background else "not background")
    for column, value in (("operation", operation.lower()), ("kept", kept), ("node", node)):
        if value:
            found.add(f"{column} = ?", value)
    if min_ms:
        found.add("duration_ns >= ?", int(min_ms * 1e6))
    if since:
        found.add("start_ns >= ?", moment_ms("--since", since, time.time()) * 1_000_000)
    if errors:
        found.add("error <> ''")
    if where:
        found.add(*where_of(where))
    return found


def where_of(text: str) -> tuple[str, ...]:
    """A condition as people write it: SQL, or name=value pairs with commas between; and its parameters."""
    if not _PAIRS.fullmatch(text):
        return (text,)
    pairs = [pair.split("=", 1) for pair in text.split(",")]
    return (" and ".join(f"{name}::varchar = ?" for name, _ in pairs), *(value for _, value in pairs))


class Kept(StrEnum):
    """Why a request left spans."""

    SAMPLED = "sampled"
    SLOW = "slow"
    FAILED = "failed"
    SUPERSEDED = "superseded"


FilesArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[FILE]...", help="Files of traces, or directories with such. Default: the cluster's nodes."
    ),
]


@contextmanager
def opened(call: Context, paths: list[Path], *, operation: str = "", node: str = "") -> Iterator[TraceStore]:
    """All spans of files, or, without any, what the cluster's nodes keep. What is missing is told on standard error. Raises a
    usage failure where `operation` or `node` exists neither there nor in the cluster.
    """
    from kvctl.traces.latency import OPERATIONS
    from kvctl.traces.read import Reading, read_files
    from kvctl.traces.store import TraceStore

    reading = Reading()
    with TraceStore() as store:
        with spinner("Reading traces …", call.as_json):
            if paths:
                store.add(read_files(paths, reading))
            else:
                _add_live(call, store, reading)
            store.analyse()
        for text in notes(reading):
            note(text)
        check_name("operation", operation.lower(), [*OPERATIONS, *store.names("operation")])
        check_name("node", node, [*reading.nodes, *reading.silent, *store.names("node")])
        yield store


def _add_live(call: Context, store: TraceStore, reading: Reading) -> None:
    from kvctl.traces.read import read_live

    try:
        with call.admin() as admin:
            store.add(read_live(admin, reading))
    except CliError as failure:
        failure.hint = f"{failure.hint}; or name files of traces, or a playground's directory".removeprefix(
            "; "
        )
        raise

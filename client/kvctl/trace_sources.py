"""Argument handling shared by the trace commands: trace sources, trace ids and request filters."""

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
from kvctl.cli.format import count_text
from kvctl.cli.options import Context
from kvctl.cli.output import note, spinner
from kvctl.cli.time_args import parse_time_ms

if TYPE_CHECKING:
    from kvctl.traces.read import ReadStatus
    from kvctl.traces.store import TraceStore

_ID = re.compile(r"[0-9a-fA-F]{1,32}")
_PAIRS = re.compile(r"\w+=[\w.:-]+(,\w+=[\w.:-]+)*")


def split(arguments: Iterable[str]) -> tuple[list[str], list[Path]]:
    """Split arguments into trace ids and paths. Raises CliError for an argument that is neither."""
    ids = []
    paths = []
    for argument in arguments:
        path = Path(argument)
        if path.exists() or "/" in argument or "." in argument:
            paths.append(path)
        elif _ID.fullmatch(argument):
            ids.append(argument)
        else:
            raise usage(
                f"{argument!r} is neither a trace id nor a file",
                "trace ids are hexadecimal, and a unique prefix is enough",
            )
    return ids, paths


def empty_result_message(store: TraceStore, *, errors: bool = False) -> str:
    """Return the message for an empty result, which says whether any requests were traced at all."""
    if known := store.count("not background"):
        return f"none of the {known:,} traced requests {'failed' if errors else 'matches the filter'}"
    return (
        f"no {'failed' if errors else 'traced'} requests found: nodes keep only recent requests that were "
        "sampled (tracing.sample_ratio), slow or failed, and lose them on restart"
    )


def notes(reading: ReadStatus) -> Iterator[str]:
    """Yield warnings about corrupt lines and unreachable nodes."""
    if reading.corrupt_lines:
        yield f"skipped {count_text(reading.corrupt_lines, 'corrupt line')}"
    for node, reason in sorted(reading.unreachable.items()):
        yield f"the spans of {node} are missing: {reason}"


@dataclass
class Filter:
    """A conjunction of SQL conditions over the `requests` table."""

    conditions: list[str] = field(default_factory=list)
    parameters: list[Any] = field(default_factory=list)

    def add(self, condition: str, *parameters: Any) -> None:
        """Add a condition with the values of its placeholders."""
        self.conditions.append(f"({condition})")
        self.parameters += parameters

    @property
    def where(self) -> str:
        """The conditions as the body of a SQL WHERE clause."""
        return " and ".join(self.conditions) or "true"


def build_filter(
    *,
    operation: str = "",
    sampled_by: str | None = None,
    node: str = "",
    min_ms: float = 0,
    since: str = "",
    errors: bool = False,
    where: str = "",
    background: bool = False,
) -> Filter:
    """Build a filter from command-line options. `background` selects background work instead of requests.

    Raises:
        CliError: `since` is not a valid time.
    """
    found = Filter()
    found.add("background" if background else "not background")
    for column, value in (("operation", operation.lower()), ("sampled_by", sampled_by)):
        if value:
            found.add(f"{column} = ?", value)
    if node:  # The name of a node also selects its later members, such as n3~2.
        found.add("instr(node || '~', ?) = 1", f"{node}~")
    if min_ms:
        found.add("duration_ns >= ?", int(min_ms * 1e6))
    if since:
        found.add("start_ns >= ?", parse_time_ms("--since", since, time.time()) * 1_000_000)
    if errors:
        found.add("error <> ''")
    if where:
        found.add(*parse_condition(where))
    return found


def parse_condition(text: str) -> tuple[str, ...]:
    """Parse SQL, or comma-separated name=value pairs, into a SQL condition followed by its parameters."""
    if not _PAIRS.fullmatch(text):
        return (text,)
    pairs = [pair.split("=", 1) for pair in text.split(",")]
    return (" and ".join(f"{name}::varchar = ?" for name, _ in pairs), *(value for _, value in pairs))


class SampledBy(StrEnum):
    """The reason why a request was traced."""

    SAMPLED = "sampled"
    SLOW = "slow"
    FAILED = "failed"
    SUPERSEDED = "superseded"


FilesArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[FILE]...", help="Trace files or directories. Default: fetch traces from the cluster."
    ),
]


@contextmanager
def open_store(
    context: Context, paths: list[Path], *, operation: str = "", node: str = ""
) -> Iterator[TraceStore]:
    """Yield a store with the spans in `paths` or, if there are no paths, the spans that the nodes hold.

    Warnings about missing data go to standard error.

    Raises:
        CliError: `operation` or `node` is not a known name.
    """
    from kvctl.traces.latency import ETCD_OPERATIONS, OPERATIONS
    from kvctl.traces.read import ReadStatus, read_files
    from kvctl.traces.store import TraceStore

    reading = ReadStatus()
    with TraceStore() as store:
        with spinner("Reading traces …", context.as_json):
            if paths:
                store.add(read_files(paths, reading))
            else:
                _add_live(context, store, reading)
            store.analyse()
        for text in notes(reading):
            note(text)
        check_name("operation", operation.lower(), [*OPERATIONS, *ETCD_OPERATIONS, *store.names("operation")])
        check_name("node", node, [*reading.nodes, *reading.unreachable, *store.names("node")])
        yield store


def _add_live(context: Context, store: TraceStore, reading: ReadStatus) -> None:
    from kvctl.traces.read import read_live

    try:
        with context.admin() as admin:
            store.add(read_live(admin, reading))
    except CliError as failure:
        alternative = "or pass trace files or a playground directory"
        failure.hint = f"{failure.hint}; {alternative}" if failure.hint else alternative
        raise

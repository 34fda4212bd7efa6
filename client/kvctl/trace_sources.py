"""Argument handling shared by the trace commands: trace sources, trace ids and request filters."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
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
from kvctl.cli.time_args import DEFAULT_PERIOD_MS, Bounds, Period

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
        f"no {'failed' if errors else 'traced'} requests found in the period, which for running nodes is "
        "the last hour, unless --since selects another"
    )


def notes(reading: ReadStatus) -> Iterator[str]:
    """Yield warnings about corrupt lines and unreachable nodes."""
    if reading.corrupt_lines:
        yield f"skipped {count_text(reading.corrupt_lines, 'corrupt line')}"
    for node, reason in sorted(reading.unreachable.items()):
        yield f"the spans of {node} are missing: {reason}"
    for node, problem in sorted(reading.history_problems.items()):
        yield f"on {node}, {problem}"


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
    bounds: Bounds | None = None,
    errors: bool = False,
    where: str = "",
    background: bool = False,
) -> Filter:
    """Build a filter from command-line options. `background` selects background work instead of requests."""
    from kvctl.traces.request import HAS_FAILED

    found = Filter()
    found.add("background" if background else "not background")
    for column, value in (("operation", operation.lower()), ("sampled_by", sampled_by)):
        if value:
            found.add(f"{column} = ?", value)
    if node:  # The name of a node also selects its later members, such as n3~2.
        found.add("instr(node || '~', ?) = 1", f"{node}~")
    if min_ms:
        found.add("duration_ns >= ?", int(min_ms * 1e6))
    if bounds and bounds.from_ms:
        found.add("start_ns // 1000000 >= ?", bounds.from_ms)
    if bounds and bounds.to_ms:
        found.add("start_ns // 1000000 < ?", bounds.to_ms)
    if errors:
        found.add(HAS_FAILED)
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
SinceOption = Annotated[
    str,
    typer.Option(
        "--since", metavar="TIME", help="The start of the period: an age (15m, 2h), 02:10 (UTC) or ISO 8601."
    ),
]
UntilOption = Annotated[
    str, typer.Option("--until", metavar="TIME", help="The end of the period. Default: now.")
]


def bounds_of(since: str, until: str) -> Bounds | None:
    """Return the period that the options select, or None if neither is given. Raises CliError."""
    return Period(since, until).bounds() if since or until else None


@contextmanager
def open_store(
    context: Context,
    paths: list[Path],
    bounds: Bounds | None = None,
    *,
    trace_ids: Sequence[str] = (),
    operation: str = "",
    node: str = "",
) -> Iterator[TraceStore]:
    """Yield a store with the spans in `paths` or, if there are no paths, the spans that the nodes hold.

    It has the traces of the period. Of the nodes, it has only those of `trace_ids` if there are any, and
    those of the last hour by default. Warnings about missing data go to standard error.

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
                if bounds:
                    store.keep_only(bounds)
            else:
                _add_live(context, store, reading, bounds, trace_ids)
            store.analyse()
        for text in notes(reading):
            note(text)
        check_name("operation", operation.lower(), [*OPERATIONS, *ETCD_OPERATIONS, *store.names("operation")])
        check_name("node", node, [*reading.nodes, *reading.unreachable, *store.names("node")])
        yield store


def _add_live(
    context: Context, store: TraceStore, reading: ReadStatus, bounds: Bounds | None, trace_ids: Sequence[str]
) -> None:
    from kvctl.traces.baseline import read_baseline
    from kvctl.traces.read import read_live, read_trace

    bounds = bounds or Bounds(Bounds().end_ms - DEFAULT_PERIOD_MS)
    try:
        with context.admin() as admin:
            spans = [] if trace_ids else read_live(admin, reading, bounds)
            for trace_id in trace_ids:
                admin.restart_timeout()
                spans += read_trace(admin, reading, trace_id)
                bounds = Bounds(0, max((span.end_ns // 1_000_000 for span in spans), default=0))
            admin.restart_timeout()
            store.baseline = read_baseline(admin, bounds)
        store.add(spans)
    except CliError as failure:
        alternative = "or pass trace files or a playground directory"
        failure.hint = f"{failure.hint}; {alternative}" if failure.hint else alternative
        raise

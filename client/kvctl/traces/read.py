"""Reads spans from trace files and from running nodes.

Trace files contain OTLP JSON lines, as written by nodes, SDKs and the OpenTelemetry Collector's file
exporter. Corrupt lines, such as a last line truncated by a crash, are skipped and counted.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvctl.cli.errors import CliError, usage
from kvctl.cli.time_args import Bounds
from kvctl.traces.related import is_background
from kvctl.traces.span import NotTraces, Span, decode_line

if TYPE_CHECKING:
    from kvctl.remote.admin import Admin

_LOOKS_LIKE_TRACES = b'"resourceSpans"'
_HEAD_SIZE_BYTES = 4096
LIVE_SPANS_MAX = 10_000
"""The most spans requested from one node. They fill about a third of the maximum message size."""
KEPT_TRACES_MAX = 400
"""The most traces requested from the history of one node."""
RELATED_WITHIN_MS = 1_000


@dataclass
class ReadStatus:
    """The sources and errors of a read. It is complete once all spans have been consumed."""

    files: list[Path] = field(default_factory=list)
    """The files, in the order in which they were read."""
    nodes: list[str] = field(default_factory=list)
    """The nodes that responded."""
    unreachable: dict[str, str] = field(default_factory=dict)
    """The error message of each node that did not respond."""
    history_problems: dict[str, str] = field(default_factory=dict)
    """The explanation of each node whose history is incomplete."""
    corrupt_lines: int = 0


def find_trace_files(paths: Iterable[Path]) -> list[Path]:
    """Expand paths into trace files.

    A file includes its rotated predecessors (FILE.1, FILE.2, ...). A directory is searched recursively.

    Raises:
        OSError: A file cannot be opened.
        CliError: A directory contains no trace files.
    """
    found: dict[Path, None] = {}
    for path in paths:
        if path.is_dir():
            inside = sorted(file for file in path.rglob("*") if file.is_file() and _holds_traces(file))
            if not inside:
                raise usage(
                    f"{path} contains no trace files", "nodes write traces to the path in tracing.file"
                )
            found |= dict.fromkeys(inside)
            continue
        path.open("rb").close()  # Raises OSError if the file is missing or unreadable.
        rotated = (file for file in path.parent.glob(f"{path.name}.*") if file.suffix[1:].isdigit())
        found |= dict.fromkeys([path, *sorted(rotated, key=lambda file: int(file.suffix[1:]))])
    return list(found)


def _holds_traces(file: Path) -> bool:
    try:
        with file.open("rb") as opened:
            return _LOOKS_LIKE_TRACES in opened.read(_HEAD_SIZE_BYTES).split(b"\n", 1)[0]
    except OSError:
        return False


def read_files(paths: Iterable[Path], reading: ReadStatus) -> Iterator[Span]:
    """Yield the spans in the trace files under `paths`, unordered and possibly duplicated.

    Updates `reading`. Raises CliError if a non-empty file contains no spans.
    """
    for file in find_trace_files(paths):
        reading.files.append(file)
        spans = 0
        with file.open("rb") as lines:
            for span in decode(lines, reading):
                spans += 1
                yield span
            if not spans and lines.tell():
                raise usage(
                    f"{file} contains no traces", "expected OTLP JSON, one TracesData message per line"
                )


def decode(lines: Iterable[str | bytes], reading: ReadStatus) -> Iterator[Span]:
    """Yield the spans in `lines`. Count corrupt lines in `reading`, and ignore logs and metrics."""
    for line in lines:
        if not line.strip():
            continue
        try:
            yield from decode_line(line)
        except NotTraces:
            continue
        except ValueError:
            reading.corrupt_lines += 1


def read_live(admin: Admin, reading: ReadStatus, bounds: Bounds) -> list[Span]:
    """Return the spans that the nodes have of a period, in memory and in their histories.

    Like the following functions, this updates `reading`, and raises CliError if no node responds.
    """
    return _read(
        admin, reading, set(), limit=LIVE_SPANS_MAX, history_limit=KEPT_TRACES_MAX, **bounds._asdict()
    )


def read_kept(admin: Admin, reading: ReadStatus, bounds: Bounds, known: set[str]) -> list[Span]:
    """Return the spans in the histories of a period without the `known` traces, which this extends."""
    return _read(admin, reading, known, history_only=True, history_limit=KEPT_TRACES_MAX, **bounds._asdict())


def read_trace(admin: Admin, reading: ReadStatus, trace_id: str) -> list[Span]:
    """Return the spans of the traces with an id prefix, and of the background work around the first one."""
    spans = _read(admin, reading, set(), trace_id=trace_id.lower())
    if own := [span for span in spans if span.trace_id == spans[0].trace_id]:
        from_ms = min(span.start_ns for span in own) // 1_000_000 - RELATED_WITHIN_MS
        to_ms = max(span.end_ns for span in own) // 1_000_000 + RELATED_WITHIN_MS
        admin.restart_timeout()
        around = read_live(admin, reading, Bounds(max(0, from_ms), to_ms))
        spans += [span for span in around if is_background(span)]
    return spans


def _read(admin: Admin, reading: ReadStatus, known: set[str], **fields: Any) -> list[Span]:
    from kvapi.v1 import observability_pb2

    request = observability_pb2.TracesRequest(known_ids=known, **fields)
    answers = admin.every(lambda stub, timeout_s: stub.Traces.future(request, timeout=timeout_s))
    spans: list[Span] = []
    for member, answer in answers.items():
        if isinstance(answer, CliError):
            reading.unreachable[member.name] = answer.message
            continue
        if member.name not in reading.nodes:
            reading.nodes.append(member.name)
        if answer.history_problem:
            reading.history_problems[member.name] = answer.history_problem
        known.update(answer.history_ids)
        spans += decode(answer.lines, reading)
    return spans

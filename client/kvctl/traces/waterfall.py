"""Draws a trace as a waterfall in the terminal, with one indented row and one time bar per span.

`rows` returns the same rows as data, for JSON output and the HTML report.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvctl.cli.errors import printable
from kvctl.traces.critical_path import critical_path
from kvctl.traces.format import format_duration
from kvctl.traces.node import Node
from kvctl.traces.tree import Trace

if TYPE_CHECKING:
    from rich.console import RenderableType

EIGHTHS = " ▏▎▍▌▋▊▉█"
BAR_WIDTH_MIN = 10
NAME_WIDTH_MIN = 12
ALIKE_MAX = 5
"""The maximum number of same-named operations of one batch that are drawn."""
NARROW_WIDTH = 60
"""Terminals with fewer columns than this get a smaller indent."""


@dataclass(frozen=True, slots=True)
class Row:
    """One row of a waterfall."""

    depth: int
    name: str
    where: str
    start_ns: int
    """The offset from the start of the trace."""
    duration_ns: int
    critical_ns: int = 0
    """The time that this span itself, without its children, was on the critical path."""
    derived: bool = False
    concurrent: bool = False
    error: str = ""
    shard: int | None = None


def rows(trace: Trace, alike_max: int | None = None) -> list[Row]:
    """Return the rows of a trace in display order.

    At most `alike_max` sibling operations with the same name get a row: those on the critical path first,
    then the longest. One more row counts the rest.
    """
    begin_ns = min(node.start_ns for node in trace.walk())
    waited: Counter[int] = Counter()  # The time on the critical path, by the id() of each tree node.
    for request in trace.requests():
        for step in critical_path(request):
            waited[id(step.node)] += step.self_ns
    return [row for root in trace.roots for row in _rows(root, 0, begin_ns, waited, alike_max)]


def _rows(
    node: Node, depth: int, begin_ns: int, waited: Counter[int], alike_max: int | None
) -> Iterator[Row]:
    if not (node.duration_ns or node.children or node.span.error):
        return  # Omit empty stages.
    start_ns = node.start_ns - begin_ns
    name = node.stage if node.derived else node.span.name
    error = "" if node.derived else node.span.error
    shard = None if node.derived else node.span.shard
    times = (start_ns, node.duration_ns, waited[id(node)])
    yield Row(depth, name, node.where, *times, node.derived, node.concurrent, error, shard)
    omitted = _omitted(node.children, waited, alike_max)
    for child in node.children:
        if id(child) not in omitted:
            yield from _rows(child, depth + 1, begin_ns, waited, alike_max)
    for name, others in itertools.groupby(sorted(omitted.values(), key=_name), key=_name):
        group = list(others)
        first = min(sibling.start_ns for sibling in group)
        last = max(sibling.end_ns for sibling in group)
        label = f"… {len(group)} more {name}"
        yield Row(depth + 1, label, group[0].where, first - begin_ns, last - first, derived=True)


def _omitted(children: Iterable[Node], waited: Counter[int], alike_max: int | None) -> dict[int, Node]:
    """Return the operations that exceed `alike_max`, keyed by id()."""

    def importance(operation: Node) -> tuple[int, int]:
        return sum(waited[id(node)] for node in operation.walk()), operation.duration_ns

    found: dict[int, Node] = {}
    operations = sorted((child for child in children if child.is_operation), key=_name)
    for _, alike in itertools.groupby(operations if alike_max is not None else (), key=_name):
        ranked = sorted(alike, key=importance, reverse=True)
        found |= {id(sibling): sibling for sibling in ranked[alike_max:]}
    return found


def _name(node: Node) -> str:
    return node.span.name


def bar(start_ns: int, duration_ns: int, whole_ns: int, width: int) -> str:
    """Return a bar padded to `width` characters. It is never empty, and ends on an eighth of a character."""
    scale = width / max(whole_ns, 1)
    begin = min(int(start_ns * scale), width - 1)
    eighths = max(1, min(round((start_ns + duration_ns) * scale * 8), width * 8) - begin * 8)
    full, rest = divmod(eighths, 8)
    return (" " * begin + "█" * full + (EIGHTHS[rest] if rest else "")).ljust(width)[:width]


def draw(trace: Trace, width: int) -> RenderableType:
    """Return the waterfall as a table.

    Bold bars are on the critical path; dim rows are derived or concurrent.
    """
    from rich.table import Table
    from rich.text import Text

    shown = rows(trace, ALIKE_MAX)
    whole_ns = max(row.start_ns + row.duration_ns for row in shown)
    indent = "  " if width >= NARROW_WIDTH else " "
    texts = [(_label(row, indent), printable(row.where), format_duration(row.duration_ns)) for row in shown]
    longest, node_width, time_width = (max(4, *map(len, column)) for column in zip(*texts, strict=True))
    gaps = 6
    name_width = max(
        NAME_WIDTH_MIN, min(longest, width // 2, width - node_width - time_width - gaps - BAR_WIDTH_MIN)
    )
    bar_width = max(BAR_WIDTH_MIN, width - name_width - node_width - time_width - gaps)
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    table.add_column("span", width=name_width, no_wrap=True)
    table.add_column("node", width=node_width, no_wrap=True)
    table.add_column("time", width=time_width, no_wrap=True, justify="right")
    table.add_column(f"0 … {format_duration(whole_ns)}", width=bar_width, no_wrap=True)
    for row, columns in zip(shown, texts, strict=True):
        style = "red" if row.error else "dim" if row.derived or row.concurrent else ""
        drawn = bar(row.start_ns, row.duration_ns, whole_ns, bar_width)
        table.add_row(*(Text(text, style) for text in columns), Text(drawn, _bar_style(row)))
    return table


def _label(row: Row, indent: str) -> str:
    marker = "∥ " if row.concurrent else ""
    error = f" ! {row.error}" if row.error else ""
    return indent * row.depth + marker + printable(row.name.removeprefix("kvapi.v1.") + error)


def _bar_style(row: Row) -> str:
    return "red" if row.error else "bold cyan" if row.critical_ns else "blue dim"

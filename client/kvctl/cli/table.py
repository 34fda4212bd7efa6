"""The one look of all tables, and how they fit a terminal.

Owns the layout, as a function of headers, rows and a width. No word is broken where a terminal is narrow: keys and values are
cut with an ellipsis, prose goes on below itself, and columns that have no room go on below the table. What goes to a pipe or a
file is never cut.
"""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rich.cells import cell_len, set_cell_size

from kvctl.cli.errors import printable
from kvctl.cli.stdio import WIDTH_MIN

GAP = "  "
ELLIPSIS = "…"
CUT_WIDTH_MIN = 16
"""A column is not cut to less."""
PROSE_WIDTH_MIN = 24
"""What is shorter stays on its line."""
PADDED_WIDTH_MAX = 60
"""A longer cell pushes its neighbours aside: one value of a megabyte must not make every row as long."""

Paint = Callable[[str, str], str]
"""Gives a text the colours of a word, or of `HEADER`."""
HEADER = "\0header"


@dataclass(frozen=True)
class Table:
    """Rows under headers. The other fields name columns by their headers, separated by spaces."""

    headers: Sequence[str]
    rows: Sequence[Sequence[object]]
    title: str = ""
    right: str = ""
    """Numbers: aligned right."""
    wide: str = ""
    """Shown by `-o wide` only."""
    data: str = ""
    """Keys, values and the like, of any length: the first to be cut."""
    names: str = ""
    """Headed by a name, of a node for example, which is shown as it is."""

    def columns(self, *, everything: bool, clean: Callable[[str], str]) -> list[Column]:
        """The columns to show; `clean` makes of a text what will be seen."""
        return [
            Column(
                clean(header if _has(self.names, header) else header.upper()),
                [clean(str(row[at])) for row in self.rows],
                is_right=_has(self.right, header),
                is_data=_has(self.data, header),
            )
            for at, header in enumerate(self.headers)
            if everything or not _has(self.wide, header)
        ]


class Column:
    """One column, as wide as its widest cell until somebody says otherwise."""

    def __init__(self, head: str, cells: list[str], *, is_right: bool, is_data: bool) -> None:
        self.head = head
        self.cells = cells
        self.is_right = is_right
        self.is_data = is_data
        self.width = max(map(cell_len, (head, *cells)))
        self.was_cut = False

    def width_min(self, *, cut: bool) -> int:
        """How narrow it can be: with data cut, and other words only if `cut`."""
        if self.is_right:
            return self.width
        if self.is_data or cut:
            return min(self.width, max(cell_len(self.head), CUT_WIDTH_MIN))
        words = [cell_len(word) for cell in self.cells for word in cell.split()]
        return min(self.width, max([cell_len(self.head), PROSE_WIDTH_MIN, *words]))

    def lines_of(self, cell: str) -> list[str]:
        """A cell in the column's width: prose on several lines, data cut."""
        if cell_len(cell) <= self.width:
            return [cell]
        lines = (
            [cell]
            if self.is_data
            else textwrap.wrap(cell, self.width, break_long_words=False, break_on_hyphens=False)
        )
        return [line if cell_len(line) <= self.width else self._cut(line) for line in lines]

    def _cut(self, line: str) -> str:
        """In the middle: names often differ at their ends."""
        self.was_cut = True
        end = (self.width - 1) // 2
        return set_cell_size(line, self.width - 1 - end) + ELLIPSIS + set_cell_size(line[::-1], end)[::-1]

    def pad(self, text: str, painted: str) -> str:
        """A text, which colours may have made longer, with blanks up to the column's width."""
        blanks = " " * (self.width - cell_len(text))
        return blanks + painted if self.is_right else painted + blanks


def fit(columns: Sequence[Column], width: int) -> None:
    """Make columns narrower until a row has `width` characters, if that can be. The last data give way first, so that values do
    before their keys; then prose; then everything that is not a number.
    """
    room = width - len(GAP) * (len(columns) - 1)
    data = [([column], False) for column in reversed(columns) if column.is_data]
    for givers, cut in (*data, (columns, False), (columns, True)):
        floors = {column: column.width_min(cut=cut) for column in givers}
        while (excess := sum(column.width for column in columns) - room) > 0:
            widest = max(givers, key=lambda column: column.width if column.width > floors[column] else 0)
            if widest.width <= floors[widest]:
                break
            widest.width = max(floors[widest], widest.width - max(1, excess // len(givers)))


def blocks(columns: Sequence[Column], width: int) -> Iterator[list[Column]]:
    """The columns that have room beside each other. The first one, which says whose row it is, begins each block."""
    first, *others = columns
    block = [first]
    for column in others:
        if len(block) > 1 and sum(len(GAP) + one.width for one in (*block, column)) - len(GAP) > width:
            yield block
            block = [first]
        block.append(column)
    yield block


class Layout(NamedTuple):
    """A table as text."""

    lines: list[str]
    was_cut: bool
    """Whether something is missing for want of width."""


def layout(
    table: Table,
    width: int | None = None,
    *,
    everything: bool = False,
    paint: Paint = lambda text, _: text,
    clean: Callable[[str], str] = printable,
) -> Layout:
    """A table for a terminal of `width` characters. None, or `everything`: whole, however long its lines are. `clean` makes
    of a text what will be seen of it.
    """
    columns = table.columns(everything=everything, clean=clean)
    title = [clean(table.title)] if table.title else []
    if width is None or everything:
        for column in columns:
            column.width = min(column.width, PADDED_WIDTH_MAX)
        lines = _lines(columns, paint, is_whole=True)
    else:
        width = max(width, WIDTH_MIN)
        title = [
            line
            for text in title
            for line in textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
        ]
        fit(columns, width)
        below_each_other = [_lines(block, paint, is_whole=False) for block in blocks(columns, width)]
        lines = [line for block in below_each_other for line in ("", *block)][1:]
    return Layout([*title, *lines], any(column.was_cut for column in columns))


def _lines(columns: Sequence[Column], paint: Paint, *, is_whole: bool) -> list[str]:
    def line(texts: Sequence[str], words: Sequence[str]) -> str:
        cells = zip(columns, texts, words, strict=True)
        return GAP.join(column.pad(text, paint(text, word)) for column, text, word in cells).rstrip()

    lines = [line([column.head for column in columns], [HEADER] * len(columns))]
    for row in zip(*(column.cells for column in columns), strict=True):
        pieces = [
            [cell] if is_whole else column.lines_of(cell) for column, cell in zip(columns, row, strict=True)
        ]
        lines += [line(texts, row) for texts in itertools.zip_longest(*pieces, fillvalue="")]
    return lines


def _has(columns: str, header: str) -> bool:
    """Whether a list of columns has this one; headers may be of several words."""
    return f" {header} " in f" {columns} "

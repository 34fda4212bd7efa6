"""Lays out tables and fits them to the terminal's width.

On a narrow terminal, keys and values are truncated with an ellipsis, text wraps at word boundaries, and
columns that still do not fit continue in a block below. Output to a pipe or file is never truncated.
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
TRUNCATED_WIDTH_MIN = 16
"""The minimum width of a truncated column."""
PROSE_WIDTH_MIN = 24
"""The minimum width of a wrapped column."""
PADDED_WIDTH_MAX = 60
"""The maximum width that cells are padded to, so that one huge value does not widen every row."""

Paint = Callable[[str, str], str]
"""A function that styles a text, given the full cell or `HEADER` as the key of the style."""
HEADER = "\0header"


@dataclass(frozen=True)
class Table:
    """Headers and rows to print. The layout fields list column headers, separated by spaces."""

    headers: Sequence[str]
    rows: Sequence[Sequence[object]]
    title: str = ""
    right: str = ""
    """The right-aligned columns, usually numbers."""
    wide: str = ""
    """The columns that only `-o wide` shows."""
    data: str = ""
    """The columns with data of any length, such as keys and values. They are truncated first."""
    names: str = ""
    """The columns whose header is a name, such as a node's, and is not converted to uppercase."""

    def columns(self, *, is_wide: bool, clean: Callable[[str], str]) -> list[Column]:
        """Return the columns to show. `clean` converts each text to its displayed form."""
        return [
            Column(
                clean(header if _has(self.names, header) else header.upper()),
                [clean(str(row[index])) for row in self.rows],
                is_right=_has(self.right, header),
                is_data=_has(self.data, header),
            )
            for index, header in enumerate(self.headers)
            if is_wide or not _has(self.wide, header)
        ]


class Column:
    """A column of a table. It is as wide as its widest cell until `fit` narrows it."""

    def __init__(self, head: str, cells: list[str], *, is_right: bool, is_data: bool) -> None:
        self.head = head
        self.cells = cells
        self.is_right = is_right
        self.is_data = is_data
        self.width = max(map(cell_len, (head, *cells)))
        self.was_truncated = False

    def width_min(self, *, truncate: bool) -> int:
        """Return the minimum width. Text other than data is truncated only if `truncate` is set."""
        if self.is_right:
            return self.width
        if self.is_data or truncate:
            return min(self.width, max(cell_len(self.head), TRUNCATED_WIDTH_MIN))
        words = [cell_len(word) for cell in self.cells for word in cell.split()]
        return min(self.width, max([cell_len(self.head), PROSE_WIDTH_MIN, *words]))

    def lines_of(self, cell: str) -> list[str]:
        """Return the lines of a cell at the column's width. Text is wrapped, and data is truncated."""
        if cell_len(cell) <= self.width:
            return [cell]
        lines = [cell] if self.is_data else _wrap(cell, self.width)
        return [line if cell_len(line) <= self.width else self._truncate(line) for line in lines]

    def _truncate(self, line: str) -> str:
        """Truncate a line in the middle, because names often differ only at the end."""
        self.was_truncated = True
        end = (self.width - 1) // 2
        return set_cell_size(line, self.width - 1 - end) + ELLIPSIS + set_cell_size(line[::-1], end)[::-1]

    def pad(self, text: str, painted: str) -> str:
        """Pad `painted` to the column's width, measuring the unstyled `text`."""
        blanks = " " * (self.width - cell_len(text))
        return blanks + painted if self.is_right else painted + blanks


def fit(columns: Sequence[Column], width: int) -> None:
    """Narrow the columns until a row fits into `width` characters, if possible.

    Data columns shrink first, from right to left, so that values are truncated before keys. Then text is
    wrapped, and finally everything except numbers is truncated.
    """
    room = width - len(GAP) * (len(columns) - 1)
    data = [([column], False) for column in reversed(columns) if column.is_data]
    for candidates, truncate in (*data, (columns, False), (columns, True)):
        floors = {column: column.width_min(truncate=truncate) for column in candidates}
        while (excess := sum(column.width for column in columns) - room) > 0:
            widest = max(candidates, key=lambda column: column.width if column.width > floors[column] else 0)
            if widest.width <= floors[widest]:
                break
            widest.width = max(floors[widest], widest.width - max(1, excess // len(candidates)))


def blocks(columns: Sequence[Column], width: int) -> Iterator[list[Column]]:
    """Split the columns into blocks that fit `width`. Each block repeats the first column."""
    first, *others = columns
    block = [first]
    for column in others:
        if len(block) > 1 and sum(len(GAP) + member.width for member in (*block, column)) - len(GAP) > width:
            yield block
            block = [first]
        block.append(column)
    yield block


class Layout(NamedTuple):
    """A rendered table."""

    lines: list[str]
    was_truncated: bool
    """True if any cell was truncated."""


def layout(
    table: Table,
    width: int | None = None,
    *,
    is_wide: bool = False,
    paint: Paint = lambda text, _: text,
    clean: Callable[[str], str] = printable,
) -> Layout:
    """Render a table for a terminal that is `width` characters wide.

    Nothing is wrapped or truncated if `width` is None or `is_wide` is set. `clean` converts each text to
    its displayed form.
    """
    columns = table.columns(is_wide=is_wide, clean=clean)
    title = [clean(table.title)] if table.title else []
    if width is None or is_wide:
        for column in columns:
            column.width = min(column.width, PADDED_WIDTH_MAX)
        lines = _lines(columns, paint, is_whole=True)
    else:
        width = max(width, WIDTH_MIN)
        title = _wrap(clean(table.title), width)
        fit(columns, width)
        rendered_blocks = [_lines(block, paint, is_whole=False) for block in blocks(columns, width)]
        lines = [line for block in rendered_blocks for line in ("", *block)][1:]
    return Layout([*title, *lines], any(column.was_truncated for column in columns))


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


def _wrap(text: str, width: int) -> list[str]:
    return textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)


def _has(columns: str, header: str) -> bool:
    """Return True if the space-separated list `columns` contains `header`, which may have several words."""
    return f" {header} " in f" {columns} "

"""Draws the output of a terminal program as an SVG file, either still or animated.

Rich decodes the colours. Its own SVG export loads a web font and cannot animate. These files contain no
script and load nothing, so they work offline and inside an `<img>` element.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from html import escape
from typing import NamedTuple

from rich.cells import cell_len
from rich.console import Console
from rich.style import Style
from rich.terminal_theme import TerminalTheme
from rich.text import Text

COLUMNS = 104
CELL_WIDTH = 8
LINE_HEIGHT = 18
MARGIN = 16
HOLD_S = 8.0
"""The time for which an animation shows its last screen before it repeats."""
THEME = TerminalTheme(
    (20, 23, 27),
    (228, 230, 233),
    [
        (20, 23, 27),
        (255, 143, 128),
        (95, 208, 140),
        (240, 198, 74),
        (109, 160, 236),
        (221, 147, 192),
        (92, 207, 230),
        (228, 230, 233),
    ],
)
FONTS = "ui-monospace,Menlo,Consolas,'DejaVu Sans Mono',monospace"
BLOCKS = "▏▎▍▌▋▊▉█"
"""The characters of a bar, which fill one to eight eighths of a cell."""
RUN = re.compile(rf"[{BLOCKS}]+|[^ {BLOCKS}]+(?: [^ {BLOCKS}]+)*")
"""Matches a bar, or words that are separated by single spaces."""
CURSOR_UP = "\x1b[1A"
ERASE_LINE = "\x1b[2K"


class Line(NamedTuple):
    """A line of output with its ANSI escape sequences, and the time at which it was completed."""

    at_s: float
    text: str


def without_spinners(output: Sequence[Line]) -> list[Line]:
    """Return the lines that remain on the screen, without those that the program has erased."""
    lines: list[Line] = []
    for at_s, text in output:
        for _ in range(text.count(CURSOR_UP)):
            lines.pop()
        lines.append(Line(at_s, text.rstrip("\r\n").rpartition(ERASE_LINE)[2]))
    return lines


def still(lines: Sequence[Line], title: str) -> str:
    """Return an SVG document that shows all lines at once."""
    return _document(lines, title, len(lines), "")


def animation(lines: Sequence[Line], title: str, rows: int) -> str:
    """Return an SVG document that replays the lines at their original times in a terminal of `rows` rows.

    The text scrolls, and a cover hides the lines that are not printed yet. A viewer that does not animate
    shows the last screen.
    """
    duration_s = lines[-1].at_s + HOLD_S
    # Of several lines at the same moment, the last one determines the screen.
    printed = {f"{100 * line.at_s / duration_s:.2f}%": count for count, line in enumerate(lines, 1)}
    scroll = "".join(f"{at}{{{_down(-max(count - rows, 0))}}}" for at, count in printed.items())
    cover = "".join(f"{at}{{{_down(count)}}}" for at, count in printed.items())
    style = (
        f"@keyframes scroll{{{scroll}}}\n@keyframes cover{{{cover}}}\n"
        "@media (prefers-reduced-motion:no-preference){"
        f"#scroll{{animation:scroll {duration_s:.2f}s step-end infinite}}"
        f"#cover{{animation:cover {duration_s:.2f}s step-end infinite}}}}"
    )
    return _document(lines, title, rows, style)


def _down(rows: int) -> str:
    return f"transform:translateY({rows * LINE_HEIGHT}px)"


def _document(lines: Sequence[Line], title: str, rows: int, style: str) -> str:
    width = COLUMNS * CELL_WIDTH
    height = rows * LINE_HEIGHT
    outer = f'width="{width + 2 * MARGIN}" height="{height + 2 * MARGIN}"'
    background = THEME.background_color.hex
    shapes = "\n".join(shape for row, line in enumerate(lines) for shape in _shapes(line.text, row))
    return f"""\
<svg xmlns="http://www.w3.org/2000/svg" {outer} viewBox="0 0 {width + 2 * MARGIN} {height + 2 * MARGIN}">
<title>{escape(title)}</title>
<style>
text{{font-family:{FONTS};font-size:13.3px}}
#scroll{{{_down(-max(len(lines) - rows, 0))}}}
#cover{{{_down(len(lines))}}}
{style}
</style>
<rect {outer} rx="8" fill="{background}"/>
<svg x="{MARGIN}" y="{MARGIN}" width="{width}" height="{height}"><g id="scroll">
{shapes}
<rect id="cover" width="{width}" height="{height}" fill="{background}"/>
</g></svg>
</svg>
"""


def _shapes(ansi: str, row: int) -> Iterator[str]:
    """Yield the elements of one line. Each has a fixed position and width, so columns align in any font."""
    top = row * LINE_HEIGHT
    column = 0
    for segment in Text.from_ansi(ansi).render(Console()):
        paint = _paint(segment.style or Style())
        for run in RUN.finditer(segment.text):
            x = (column + cell_len(segment.text[: run.start()])) * CELL_WIDTH
            if run[0][0] in BLOCKS:
                width = sum(BLOCKS.index(block) + 1 for block in run[0]) * CELL_WIDTH / 8
                yield f'<rect x="{x}" y="{top + 3}" width="{width:g}" height="{LINE_HEIGHT - 6}" {paint}/>'
            else:
                width = cell_len(run[0]) * CELL_WIDTH
                yield f'<text x="{x}" y="{top + 13}" textLength="{width}" {paint}>{escape(run[0])}</text>'
        column += segment.cell_length


def _paint(style: Style) -> str:
    colour = style.color.get_truecolor(THEME) if style.color else THEME.foreground_color
    bold = ' font-weight="bold"' if style.bold else ""
    dim = ' opacity=".6"' if style.dim else ""
    return f'fill="{colour.hex}"{bold}{dim}'

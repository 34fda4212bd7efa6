"""Tests the conversion of terminal output into the pictures of the documentation."""

from __future__ import annotations

import io
import re
from xml.etree import ElementTree

from rich.console import Console

from kvctl.demo.narrator import Narrator
from tools.terminal_svg import (
    CELL_WIDTH,
    HOLD_S,
    LINE_HEIGHT,
    THEME,
    Line,
    animation,
    still,
    without_spinners,
)


def elements(svg: str, name: str) -> list[ElementTree.Element]:
    """Return the elements with this name in the scrolling part of the picture."""
    return ElementTree.fromstring(svg).findall(f".//{{*}}g/{{*}}{name}")


def test_recording_omits_the_spinners_of_the_demo() -> None:
    terminal = io.StringIO()
    narrator = Narrator(Console(file=terminal, force_terminal=True, _environ={"TERM": "xterm"}))
    narrator.fact("before")
    for _ in range(2):
        with narrator.waiting("waiting"):
            pass
    narrator.fact("after")
    assert "waiting" in terminal.getvalue()

    lines = without_spinners([Line(0, text) for text in terminal.getvalue().removesuffix("\n").split("\n")])

    assert len(lines) == 2
    assert [text.text for text in elements(still(lines, "demo"), "text")] == ["before", "after"]


def test_text_and_bars_keep_their_columns_and_colours() -> None:
    svg = still([Line(0, "a <b>  c \x1b[1;36m██▌\x1b[0m")], "trace")

    texts = [(text.text, text.get("x")) for text in elements(svg, "text")]
    assert texts == [("a <b>", "0"), ("c", f"{7 * CELL_WIDTH}")]
    bar = elements(svg, "rect")[0]
    assert (bar.get("x"), bar.get("width")) == (f"{9 * CELL_WIDTH}", f"{2.5 * CELL_WIDTH:g}")
    assert bar.get("fill") == "#{:02x}{:02x}{:02x}".format(*THEME.ansi_colors[6])


def test_animation_reveals_lines_at_their_times_and_scrolls_when_the_screen_is_full() -> None:
    svg = animation([Line(0, "a"), Line(HOLD_S / 2, "b"), Line(HOLD_S, "c"), Line(HOLD_S, "d")], "demo", 2)

    def rows_by_percent(name: str) -> dict[float, float]:
        keyframes = next(line for line in svg.splitlines() if line.startswith(f"@keyframes {name}"))
        steps = re.findall(r"([\d.]+)%\{transform:translateY\((-?\d+)px", keyframes)
        return {float(percent): int(pixels) / LINE_HEIGHT for percent, pixels in steps}

    assert rows_by_percent("cover") == {0: 1, 25: 2, 50: 4}
    assert rows_by_percent("scroll") == {0: 0, 25: 0, 50: -2}

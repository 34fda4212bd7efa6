"""Prints the demo's progress and records its claims.

A claim is a statement that the demo verifies against the cluster. If any claim fails, the demo fails.
"""

from __future__ import annotations

import sys
import time
from contextlib import AbstractContextManager, nullcontext

from rich.cells import cell_len
from rich.console import Console
from rich.markup import escape
from rich.text import Text

from kvctl.cli.table import Table, layout
from kvctl.demo.load import LatencyRow

WIDTH_WITHOUT_TERMINAL = 110
INDENT = 9
"""The indentation of text under a chapter title, which equals the width of the title's timestamp."""


class Narrator:
    """Prints chapters, facts and claims, with colours on a terminal and as plain text otherwise."""

    def __init__(self, console: Console | None = None) -> None:
        width = None if sys.stdout.isatty() else WIDTH_WITHOUT_TERMINAL
        self._console = console or Console(width=width, highlight=False)
        self._began = time.monotonic()
        self._chapters = 0
        self.claims: list[tuple[bool, str]] = []

    @property
    def passed(self) -> bool:
        """True if no claim has failed so far."""
        return all(ok for ok, _ in self.claims)

    @property
    def seconds(self) -> float:
        """The seconds since the demo started."""
        return time.monotonic() - self._began

    def title(self, text: str, subtitle: str) -> None:
        """Print the demo's title and subtitle."""
        self._console.print(f"\n[bold]{escape(text)}[/]\n[dim]{escape(subtitle)}[/]")

    def chapter(self, text: str) -> None:
        """Print a numbered chapter title with the elapsed time."""
        self._chapters += 1
        self._console.print(
            f"\n[dim]{self.seconds:5.1f} s[/]  [bold cyan]{self._chapters}. {escape(text)}[/]"
        )

    def fact(self, text: str) -> None:
        """Print an observation. `text` may contain Rich markup."""
        for line in Text.from_markup(text).wrap(self._console, self._console.width - INDENT):
            line.rstrip()
            self._console.print(Text(" " * INDENT) + line)

    def claim(self, ok: bool, text: str) -> bool:
        """Record and print a claim as passed or failed. Return `ok`."""
        self.claims.append((ok, Text.from_markup(text).plain))
        self.fact(f"[green]✓[/] {text}" if ok else f"[bold red]✗[/] [bold red]{text}[/]")
        return ok

    def waiting(self, text: str) -> AbstractContextManager[object]:
        """Show a spinner while the block runs, if the output is a terminal."""
        return self._console.status(text) if self._console.is_terminal else nullcontext()

    def table(self, headers: list[str], rows: list[list[str]], *, left: int = 1, wide: str = "") -> None:
        """Print a table whose first `left` columns are left-aligned.

        `wide` names the columns to omit on a narrow terminal.
        """
        table = Table(headers, rows, right=" ".join(headers[left:]), wide=wide)
        width = self._console.width - INDENT
        lines = layout(table, is_wide=True).lines
        if max(map(cell_len, lines)) > width:
            lines = layout(table, width).lines
        for number, line in enumerate(lines):
            self._console.print(Text(" " * INDENT + line, style="" if number else "bold"))

    def latencies(self, rows: list[LatencyRow]) -> None:
        """Print the latency table."""
        headers = [
            "operation",
            "consistency",
            "count",
            "failed",
            "average",
            "min",
            "p50",
            "p95",
            "p99",
            "max",
        ]
        cells = []
        for row in rows:
            counts = [f"{row.operations:,}", f"{row.failed:,}"]
            figures_ms = [row.average_ms, row.min_ms, row.p50_ms, row.p95_ms, row.p99_ms, row.max_ms]
            cells.append([row.operation, row.consistency, *counts, *map(format_ms, figures_ms)])
        self.table(headers, cells, left=2, wide="failed average min")

    def end(self) -> None:
        """Print the summary, including every failed claim."""
        if self.passed:
            self._console.print(
                f"\n[bold green]All {len(self.claims)} claims verified[/] in {self.seconds:.1f} s.\n"
            )
            self._console.print("To watch a failover in your browser: kvctl cluster up && kvctl ui\n")
            return
        failed = [text for ok, text in self.claims if not ok]
        self._console.print(f"\n[bold red]{len(failed)} of {len(self.claims)} claims failed:[/]")
        for text in failed:
            self._console.print(f"  ✗ {escape(text)}")


def format_ms(value_ms: float) -> str:
    """Format milliseconds with three significant digits, such as 0.85 ms, 12.3 ms or 1.24 s."""
    if value_ms >= 1000:
        return f"{value_ms / 1000:.2f} s"
    return f"{value_ms:.3g} ms" if value_ms < 100 else f"{value_ms:.0f} ms"


def format_seconds(seconds: float) -> str:
    """Format a duration given in seconds, such as 850 ms or 1.24 s."""
    return format_ms(seconds * 1000)

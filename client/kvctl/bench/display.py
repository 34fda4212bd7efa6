"""Shows a progress bar with live results on standard error, if that is a terminal."""

from __future__ import annotations

import math
import sys
import time

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn

from kvctl.bench.format import duration_ms_text, rate_text
from kvctl.bench.plan import Plan
from kvctl.bench.results import Live
from kvctl.cli.format import count_text


class Display:
    """A context manager that shows the progress bar of the current phase."""

    def __init__(self) -> None:
        self._progress = Progress(
            TextColumn("{task.description:10}"),
            BarColumn(30),
            TextColumn("{task.fields[text]}"),
            console=Console(stderr=True, highlight=False),
            transient=True,
            disable=not sys.stderr.isatty(),
        )
        self._began = 0.0

    def __enter__(self) -> Display:
        self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._progress.stop()

    def phase(self, text: str, total: float | None) -> None:
        """Replace the bar with one for a new phase. A `total` of None means that its length is unknown."""
        self._began = time.monotonic()
        for task in self._progress.task_ids:
            self._progress.remove_task(task)
        self._progress.add_task(text, total=total, text="")

    def show(self, completed: float | None, text: str = "") -> None:
        """Update the bar. If `completed` is None, use the seconds since the phase began."""
        done = time.monotonic() - self._began if completed is None else completed
        self._progress.update(self._progress.task_ids[0], completed=done, text=text)

    def show_live(self, plan: Plan, live: Live) -> None:
        """Update the bar with the current throughput, latency and error count."""
        errors = f"  [red]{count_text(live.errors, 'error')}[/]" if live.errors else ""
        latencies = "no responses"
        if not math.isnan(live.p50_ms):
            latencies = f"p50 {duration_ms_text(live.p50_ms)}  p99 {duration_ms_text(live.p99_ms)}"
        text = f"[bold]{rate_text(live.per_second)}[/]/s  {latencies}{errors}"
        self.show(None if plan.operations is None else live.ended, text)

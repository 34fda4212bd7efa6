"""Shows a progress bar with live results on standard error, if that is a terminal."""

from __future__ import annotations

import math
import sys
import time
from types import TracebackType
from typing import TYPE_CHECKING

from kvctl.bench.format import duration_ms_text, rate_text
from kvctl.bench.plan import Plan
from kvctl.bench.results import Live
from kvctl.cli.format import count_text

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID


class Display:
    """A context manager that shows the progress bar of the current phase."""

    def __init__(self) -> None:
        self._progress: Progress | None = None
        if sys.stderr.isatty():
            from rich import progress as bars
            from rich.console import Console

            self._progress = bars.Progress(
                bars.TextColumn("{task.description:10}"),
                bars.BarColumn(30),
                bars.TextColumn("{task.fields[text]}"),
                console=Console(stderr=True, highlight=False),
                transient=True,
            )
        self._task: TaskID | None = None
        self._total = 1.0
        self._began = 0.0

    def __enter__(self) -> Display:
        if self._progress is not None:
            self._progress.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._progress is not None:
            self._progress.stop()

    def phase(self, text: str, total: float | None) -> None:
        """Replace the bar with one for a new phase. A `total` of None means that its length is unknown."""
        self._began = time.monotonic()
        if self._progress is not None:
            if self._task is not None:
                self._progress.remove_task(self._task)
            self._task = self._progress.add_task(text, total=total, text="")

    def show(self, completed: float | None, text: str = "") -> None:
        """Update the bar. If `completed` is None, use the seconds since the phase began."""
        if self._progress is not None and self._task is not None:
            done = time.monotonic() - self._began if completed is None else completed
            self._progress.update(self._task, completed=done, text=text)

    def show_live(self, plan: Plan, live: Live) -> None:
        """Update the bar with the current throughput, latency and error count."""
        errors = f"  [red]{count_text(live.errors, 'error')}[/]" if live.errors else ""
        latencies = (
            "no responses"
            if math.isnan(live.p50_ms)
            else f"p50 {duration_ms_text(live.p50_ms)}  p99 {duration_ms_text(live.p99_ms)}"
        )
        text = f"[bold]{rate_text(live.per_second)}[/]/s  {latencies}{errors}"
        self.show(None if plan.operations is None else live.ended, text)

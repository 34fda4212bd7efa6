"""Runs the phases of a benchmark in order: connect, load, warm up, measure, report and clean up.

This module runs in the parent process. The workers' side of each phase is in `kvctl.bench.worker`.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

from kvclient.uri import parse_uri
from kvctl.bench.display import Display
from kvctl.bench.format import plan_text
from kvctl.bench.plan import Plan
from kvctl.bench.processes import BEGIN_IN_S, Processes
from kvctl.bench.report import Report
from kvctl.bench.results import Recorder
from kvctl.bench.samples import Message, Progress
from kvctl.cli.errors import CliError
from kvctl.cli.format import count_text
from kvctl.remote.connection_errors import CONNECTION_FAILURE_REASONS, unreachable_error

if TYPE_CHECKING:
    from kvctl.bench.hdr_log import HdrLog


def run(plan: Plan, hdr: Path | None) -> Iterator[Report]:
    """Run the benchmark. If anything was measured, yield the report before cleaning up.

    Raises:
        CliError: The cluster is unreachable, or a worker failed.
    """
    if plan.traces:
        Path(plan.traces).write_bytes(b"")  # Truncate the file, because the workers append to it.
    with _hdr_log(plan, hdr) as log, Processes(plan) as processes:
        with Display() as display:
            display.phase("Connecting", None)
            try:
                processes.connect()
            except CliError as failure:
                if failure.reason not in CONNECTION_FAILURE_REASONS:
                    raise
                raise unreachable_error(
                    parse_uri(plan.uri).endpoints, failure.message, failure.reason
                ) from None
            if plan.load:
                _run_key_phase(plan, processes, display, "Loading")
            report = _measure(plan, processes, display, Recorder(plan, log)) if plan.measures else None
        if report is not None:
            yield report
        if plan.clean:
            with Display() as display:
                _run_key_phase(plan, processes, display, "Cleaning up")


def _hdr_log(plan: Plan, path: Path | None) -> closing[HdrLog] | nullcontext[None]:
    if path is None or not plan.measures:
        return nullcontext()
    from kvctl.bench.hdr_log import HdrLog  # The package hdrhistogram is missing on some platforms.

    return closing(HdrLog(path, f"Latencies of kvctl bench: {plan_text(plan)}"))


def _run_key_phase(plan: Plan, processes: Processes, display: Display, title: str) -> None:
    """Run a phase that writes or deletes all keys, and show its progress."""
    done = 0

    def on_message(_: int, message: Message) -> None:
        nonlocal done
        if isinstance(message, Progress):
            done += message.keys

    display.phase(title, plan.keys)
    processes.run(on_message, lambda: display.show(done, f"{done:,} of {count_text(plan.keys, 'key')}"))


def _measure(plan: Plan, processes: Processes, display: Display, recorder: Recorder) -> Report:
    """Run the warm-up and the measurement, and return the report."""
    if plan.warmup_s:
        display.phase("Warming up", plan.warmup_s)
        processes.run(lambda index, message: None, lambda: display.show(None), may_end_early=True)
    display.phase("Measuring", plan.duration_s if plan.operations is None else plan.operations)
    recorder.begin(time.time() + BEGIN_IN_S)
    processes.run(recorder.on_message, lambda: display.show_live(plan, recorder.live()), may_end_early=True)
    return Report(plan, recorder, interrupted=processes.is_interrupted)

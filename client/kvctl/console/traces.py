"""Reads traces into one store, which all periods share, so that a page reads only what is new."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from kvctl.cli.errors import CliError
from kvctl.cli.time_args import Bounds, Period
from kvctl.console.latency import Traces
from kvctl.history import ClusterHistory, read_history
from kvctl.remote.admin import Admin
from kvctl.traces.baseline import read_baseline
from kvctl.traces.read import ReadStatus, read_files, read_kept, read_trace
from kvctl.traces.store import Baseline, TraceStore

KNOWN_MAX = 5_000
"""The store starts again when it has this many traces of the nodes."""
BASELINE_FRESH_S = 60.0
BASELINE_COUNT_MIN = 1_000
"""A baseline of fewer requests is read again each time."""
INTERVALS_MAX = 60
"""The number of intervals from which the percentiles of a period are summed."""


class Wanted(NamedTuple):
    """The traces that a page needs."""

    period: Period
    detail: Bounds | None = None
    """A part of the period, of which the nodes may have more traces than they return for all of it."""
    trace_id: str = ""
    """If it is set, only this trace is needed."""


class TraceReader:
    """Fills a store from files and from a cluster. `admin` returns a new client, and is None without one."""

    def __init__(self, files: Sequence[Path], admin: Callable[[], Admin] | None) -> None:
        """Read `files` now, so that a wrong name is an error of the command. Raise `CliError` or OSError."""
        self._files = files
        self._admin = admin
        self._mutex = threading.Lock()
        self._store: TraceStore | None = None
        self._file_status = ReadStatus()
        self._known: set[str] = set()
        self._baseline: tuple[int, float, Baseline] = (0, 0.0, {})
        """The end of the baseline's period, the monotonic time until which it is fresh, and the baseline."""
        if files:
            self._start_again()

    def reread_files(self) -> None:
        """Read the files again with the next call of `read`."""
        if self._files:
            with self._mutex:
                self._store = None

    def _start_again(self) -> TraceStore:
        # A page may still use the previous store, so the garbage collector closes it.
        store = TraceStore()
        self._file_status = ReadStatus()
        store.add(read_files(self._files, self._file_status))
        self._known = set()
        self._store = store
        return store

    def read(self, wanted: Wanted) -> Traces:
        """Add the wanted traces to the store. Raise `CliError` if there is no source that can be read."""
        bounds = wanted.period.bounds()
        with self._mutex:
            store = self._store if self._store and len(self._known) < KNOWN_MAX else self._start_again()
            reading = ReadStatus(corrupt_lines=self._file_status.corrupt_lines)
            known = set(self._known)
        spans = []
        history = None
        baseline = None
        failure = None
        if self._admin is not None:
            with self._admin() as admin:
                try:
                    if wanted.trace_id:
                        spans = read_trace(admin, reading, wanted.trace_id)
                    for part in () if wanted.trace_id else filter(None, (bounds, wanted.detail)):
                        admin.restart_timeout()
                        spans += read_kept(admin, reading, part, known)
                except CliError as error:
                    if not error.is_denial and not self._files:
                        raise
                    failure = error
                if not wanted.trace_id:
                    history = _history(admin, bounds)
                baseline = self._read_baseline(admin, bounds)
        with self._mutex:
            store.add(spans)
            if store is self._store:
                self._known |= known
            return Traces(store, self._mutex, bounds, reading, history, baseline, failure, bool(self._files))

    def _read_baseline(self, admin: Admin, bounds: Bounds) -> Baseline:
        to_ms, fresh_until, baseline = self._baseline
        if to_ms != bounds.to_ms or time.monotonic() > fresh_until:
            admin.restart_timeout()
            baseline = read_baseline(admin, bounds)
            is_stable = sum(typical.count for typical in baseline.values()) >= BASELINE_COUNT_MIN
            self._baseline = (bounds.to_ms, time.monotonic() + BASELINE_FRESH_S * is_stable, baseline)
        return baseline


def _history(admin: Admin, bounds: Bounds) -> ClusterHistory | None:
    admin.restart_timeout()
    with suppress(CliError):  # The traces then provide the percentiles.
        return read_history(admin, bounds, with_series=True, intervals_max=INTERVALS_MAX)
    return None

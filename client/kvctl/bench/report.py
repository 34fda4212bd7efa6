"""Presents the results of a benchmark run as a table with explanatory notes, or as JSON.

A note is added only if it affects how the numbers should be read.
"""

from __future__ import annotations

import statistics
import textwrap
from dataclasses import asdict
from functools import partial
from typing import Any

from kvcommon.times import time_text
from kvctl.bench.format import (
    data_text,
    duration_ms_text,
    ms_text,
    number_text,
    percent_text,
    plan_text,
    rate_text,
    round_rate,
    seconds_text,
    sparkline,
)
from kvctl.bench.latency import Latency, Summary
from kvctl.bench.plan import Plan
from kvctl.bench.results import KindResult, Recorder
from kvctl.bench.samples import INTERRUPTED, microseconds
from kvctl.cli.errors import CODES_BY_REASON, ExitCode
from kvctl.cli.format import count_text
from kvctl.cli.output import Part, Renderable, Result
from kvctl.cli.table import Table

KEPT_UP_SHARE = 0.95
"""The cluster kept up if it completed this fraction of the target rate or of the started operations in time.
"""
QUEUEING_FACTOR = 1.25
"""Queueing is reported if the p99 latency exceeds the p99 service time by this factor."""
CPU_SHARE_HIGH = 0.85
"""The fraction of a core above which the load generator distorts its own measurements."""
LATE_MS_MAX = 2.0
INTERVALS_MIN = 4
SPIKE_FACTOR = 3.0
"""A latency spike is reported if the worst interval's p99 exceeds the median p99 by this factor."""
WIDTH_MAX = 100
"""The width in columns at which notes are wrapped."""
ERROR_DESCRIPTIONS = {
    "COMPARE_FAILED": "another client wrote the key first",
    "CONFLICT": "conflict with another transaction",
    INTERRUPTED: "in flight at Ctrl-C",
}
STATISTICS = ("average", "min", "p50", "p95", "p99", "p99_9", "max")
HEADERS = (
    "operation",
    "count",
    "ops/s",
    *(figure.replace("_", ".") for figure in STATISTICS),
    "errors",
    "unknown",
)


class Report:
    """The results of a completed or interrupted run."""

    def __init__(self, plan: Plan, recorder: Recorder, *, interrupted: bool) -> None:
        self.plan = plan
        self.recorder = recorder
        self.interrupted = interrupted
        self.total = recorder.total()
        self.seconds = recorder.measured_s

    @property
    def exit_code(self) -> ExitCode:
        """The exit code: INTERRUPTED after Ctrl-C, that of the most common error if all failed, or OK."""
        if self.interrupted:
            return ExitCode.INTERRUPTED
        if self.total.ended and self.total.errors.total() == self.total.ended:
            return CODES_BY_REASON.get(self.total.errors.most_common(1)[0][0], ExitCode.INTERNAL)
        return ExitCode.OK

    def to_result(self, *, timeline: bool = False) -> Result:
        """Return the command's result. `timeline` adds the results of each interval to the JSON."""
        return Result(self.json(timeline=timeline), self._parts(), self.exit_code)

    def _per_second(self, result: KindResult) -> float:
        return result.succeeded_in_time / self.seconds if self.seconds else 0.0

    # Text output.

    def _parts(self) -> list[Part]:
        parts: list[Part] = [plan_text(self.plan), data_text(self.plan), ""]
        if self.total.latency.count:
            headers = HEADERS if self.total.unknown else HEADERS[:-1]
            rows = [row[: len(headers)] for row in self._rows()]
            start = "scheduled start" if self.plan.rate is not None else "start"
            remark = f"Latencies are in ms from each operation's {start}, and include failed operations."
            parts += [Table(headers, rows, right=" ".join(headers[1:])), "", remark]
        return [*parts, *(Renderable(partial(_wrap, sentence), WIDTH_MAX) for sentence in self.notes())]

    def _rows(self) -> list[list[str]]:
        kinds = self.recorder.kinds
        rows = [self._row(kind, result) for kind, result in kinds.items()]
        return [*rows, self._row("all", self.total)] if len(kinds) > 1 else rows

    def _row(self, name: str, result: KindResult) -> list[str]:
        found = result.latency.summary()
        figures = ["–" if found is None else ms_text(getattr(found, figure)) for figure in STATISTICS]
        rate = rate_text(self._per_second(result))
        return [name, f"{result.ended:,}", rate, *figures, f"{result.failed:,}", f"{result.unknown:,}"]

    def notes(self) -> list[str]:
        """Return the notes that help to interpret the numbers."""
        notes = []
        if self.interrupted:
            when = (
                f"after {seconds_text(self.seconds)}" if self.total.ended else "before anything was measured"
            )
            notes.append(f"Interrupted by Ctrl-C {when}.")
        notes += [
            *self._throughput_notes(),
            *self._spike_notes(),
            *self._error_notes(),
            *self._generator_notes(),
        ]
        return notes

    def _throughput_notes(self) -> list[str]:
        plan = self.plan
        throughput = self._per_second(self.total)
        if plan.rate is not None:
            return self._open_loop_notes(plan.rate, throughput)
        if throughput < 1 or self.interrupted:
            return []
        return [
            f"Throughput with {count_text(plan.concurrency, 'caller')}: "
            f"{rate_text(throughput)} operations/s. "
            "A closed loop slows down when the cluster does. "
            f"To measure latency at a fixed load, try --rate {round_rate(throughput / 2)}"
        ]

    def _open_loop_notes(self, rate: float, throughput: float) -> list[str]:
        total = self.total
        notes = []
        keeps_up = not total.unstarted and (
            throughput >= KEPT_UP_SHARE * rate or total.ended_in_time >= KEPT_UP_SHARE * total.ended
        )
        if not keeps_up:
            notes.append(
                f"The cluster completed only {rate_text(throughput)} of {number_text(rate)} operations/s. "
                "Latencies include the time that operations were queued."
            )
        if total.unstarted:
            notes.append(
                f"{count_text(total.unstarted, 'operation')} could not be started before the end of the run. "
                "Their time in the queue is included in the latencies, but they are not counted."
            )
        waited = total.latency.summary()
        served = total.service.summary()
        if waited and served and (total.unstarted or waited.p99 > QUEUEING_FACTOR * served.p99):
            notes.append(
                f"Once started, operations took {duration_ms_text(served.p50)} (p50) and "
                f"{duration_ms_text(served.p99)} (p99). The rest of the latency is queueing, because at most "
                f"{self.plan.concurrency:,} can be in flight (--concurrency)."
            )
        return notes

    def _spike_notes(self) -> list[str]:
        """Return a note with the time and size of the worst latency spike, if there was one."""
        p99s = [
            0.0 if interval.latency is None else interval.latency.p99 for interval in self.recorder.timeline
        ]
        seen = [p99 for p99 in p99s if p99]
        if len(seen) < INTERVALS_MIN or max(seen) < SPIKE_FACTOR * statistics.median(seen):
            return []
        at_s = self.recorder.timeline[p99s.index(max(p99s))].at_s
        when = f"after {seconds_text(at_s)}" if at_s else "at the beginning"
        return [f"p99 over the run {sparkline(p99s)} : {duration_ms_text(max(p99s))} at worst, {when}."]

    def _error_notes(self) -> list[str]:
        total = self.total
        notes = []
        reasons = [
            f"{count:,} {reason}"
            + (f" ({ERROR_DESCRIPTIONS[reason]})" if reason in ERROR_DESCRIPTIONS else "")
            for reason, count in total.failures.items()
        ]
        if reasons:
            notes.append(f"Errors: {', '.join(reasons)}.")
        if total.unknown:
            notes.append(
                f"{count_text(total.unknown, 'write')} may or may not have taken effect (OUTCOME_UNKNOWN)."
            )
        if total.not_found:
            notes.append(f"{count_text(total.not_found, 'read')} found no key; {self._not_found_hint()}.")
        return notes

    def _not_found_hint(self) -> str:
        if "delete" in self.plan.mix:
            return "the mix includes deletes"
        if self.plan.load:
            return "another client may have deleted them"
        return "omit --no-load to write the keys first"

    def _generator_notes(self) -> list[str]:
        busiest = max((finished.cpu_share for finished in self.recorder.finished), default=0.0)
        if busiest > CPU_SHARE_HIGH:
            return [
                f"The load generator was CPU-bound ({percent_text(busiest)} of a core in one process), "
                f"which affects these results. Try --processes {self.plan.processes * 2}"
            ]
        late = self._wakeup_delays()
        if late is not None and late.p99 > LATE_MS_MAX:
            return [
                f"This machine was busy: the load generator woke up {duration_ms_text(late.p99)} late (p99), "
                "which is included in the latencies."
            ]
        return []

    def _wakeup_delays(self) -> Summary | None:
        late = Latency()
        for finished in self.recorder.finished:
            late.record(microseconds(finished.wakeup_delays_us))
        return late.summary()

    # JSON output.

    def json(self, *, timeline: bool = False) -> dict[str, Any]:
        """Return all results as a JSON-serializable dict."""
        plan = self.plan
        recorder = self.recorder
        found = {
            "workload": workload_json(plan),
            "started_at": time_text(round(recorder.began_unix_s * 1e3)),
            "measured_s": round(self.seconds, 3),
            "interrupted": self.interrupted,
            "latency_from": "actual start" if plan.rate is None else "intended start",
            "intended_per_second": plan.rate,
            "total": self._kind_json(self.total),
            "operations": {kind: self._kind_json(result) for kind, result in recorder.kinds.items()},
            "generator": {
                "cpu_shares": [round(finished.cpu_share, 3) for finished in recorder.finished],
                "wakeup_delay_ms": _latency_json(self._wakeup_delays()),
            },
            "notes": self.notes(),
        }
        if timeline:
            found["timeline"] = [
                {
                    "at_s": round(interval.at_s, 3),
                    "per_second": round(interval.per_second, 1),
                    "errors": interval.errors,
                    "latency_ms": _latency_json(interval.latency),
                }
                for interval in recorder.timeline
            ]
        return found

    def _kind_json(self, result: KindResult) -> dict[str, Any]:
        service = result.latency if self.plan.rate is None else result.service
        return {
            "count": result.ended,
            "per_second": round(self._per_second(result), 1),
            "not_started": result.unstarted,
            "latency_ms": _latency_json(result.latency.summary()),
            "service_ms": _latency_json(service.summary()),
            "errors": result.failures,
            "outcome_unknown": result.unknown,
            "not_found": result.not_found,
        }


def _wrap(sentence: str, width: int) -> str:
    return textwrap.fill(sentence, min(WIDTH_MAX, width), break_long_words=False, break_on_hyphens=False)


def workload_json(plan: Plan) -> dict[str, Any]:
    """Return the plan as a JSON-serializable dict."""
    fields = asdict(plan)
    fields["prefix"] = plan.prefix.decode("utf-8", "backslashreplace")
    fields["duration_s"] = None if plan.operations is not None else plan.duration_s
    return fields


def _latency_json(found: Summary | None) -> dict[str, float] | None:
    return None if found is None else {name: round(value, 3) for name, value in found._asdict().items()}

"""Tests of the benchmark's results: merged statistics, intervals, the HdrHistogram log and the report."""

from __future__ import annotations

import json
from array import array
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from hdrh.histogram import HdrHistogram
from hdrh.log import HistogramLogReader

from kvcommon.histogram import VALUE_US_MAX
from kvctl.bench.format import duration_ms_text, ms_text, rate_text, round_rate, seconds_text, sparkline
from kvctl.bench.hdr_log import NS_MAX, NS_MIN, HdrLog
from kvctl.bench.latency import Latency
from kvctl.bench.report import Report
from kvctl.bench.results import Recorder
from kvctl.bench.samples import LATENCY_CODE, Finished, KindSample, Sample
from kvctl.cli.errors import ExitCode
from kvctl.cli.output import Output, show
from tests.support.bench_plans import plan


def us(milliseconds: Sequence[float]) -> bytes:
    """Encode latencies in microseconds, as a worker sends them."""
    return array(LATENCY_CODE, [round(value * 1e3) for value in milliseconds]).tobytes()


def kind_sample(
    milliseconds: Sequence[float],
    services: Sequence[float] = (),
    errors: dict[str, int] | None = None,
    absent: int = 0,
) -> KindSample:
    """Return a worker's sample for one kind of operation."""
    return KindSample(us(milliseconds), us(services), errors or {}, absent)


def finished(
    ended_s: float, left_over: dict[str, bytes] | None = None, cpu: float = 0.1, late: Sequence[float] = ()
) -> Finished:
    """Return a worker's final message."""
    return Finished(ended_s, left_over or {}, cpu, us(late))


def report(recorder: Recorder, *, interrupted: bool = False) -> Report:
    return Report(recorder.plan, recorder, interrupted=interrupted)


def test_percentiles_of_few_samples_match_the_java_library() -> None:
    """The p99 of 60 latencies is the slowest one. Python's hdrhistogram would return the second slowest."""
    latency = Latency()
    latency.record(array(LATENCY_CODE, [value_ms * 1_000 for value_ms in range(1, 61)]))
    found = latency.summary()
    assert found is not None
    assert [found.p50, found.p95, found.p99, found.p99_9] == pytest.approx([30, 57, 60, 60], rel=1 / 64)


def test_merged_latencies_have_exact_extremes_and_close_percentiles() -> None:
    halves = [Latency(), Latency()]
    for value_ms in range(1, 1_001):
        halves[value_ms % 2].record(array(LATENCY_CODE, [value_ms * 1_000]))
    whole = Latency()
    for half in halves:
        whole.add(half)
    found = whole.summary()
    assert found is not None
    assert (found.min, found.max, found.average) == (1.0, 1_000.0, 500.5)
    assert [found.p50, found.p95, found.p99, found.p99_9] == pytest.approx([500, 950, 990, 999], rel=1 / 64)
    assert whole.count == 1_000


def test_empty_latency_has_no_summary() -> None:
    empty = Latency()
    other = Latency()
    empty.add(other)
    empty.record(array(LATENCY_CODE))
    assert empty.summary() is None


def test_latency_above_the_range_of_the_histogram_is_counted() -> None:
    latency = Latency()
    latency.record(array(LATENCY_CODE, [2 * VALUE_US_MAX]))
    found = latency.summary()
    assert found is not None
    assert (latency.count, found.max) == (1, VALUE_US_MAX / 1e3)


def test_recorder_merges_workers_and_counts_successes_in_time() -> None:
    """Throughput counts only successes within the measurement period.

    Counts and percentiles include all operations.
    """
    recorder = Recorder(plan(processes=2, duration_s=2.0, operations=None))
    recorder.on_message(
        0,
        Sample(
            0, True, {"read": kind_sample([1, 2, 3]), "write": kind_sample([10], errors={"OVERLOADED": 1})}
        ),
    )
    recorder.on_message(1, Sample(0, True, {"read": kind_sample([4], absent=1)}))
    recorder.on_message(0, Sample(2, False, {"read": kind_sample([5])}))
    for process in (0, 1):
        recorder.on_message(process, finished(2.5))
    total = recorder.total()
    assert (total.ended, total.succeeded_in_time, total.failed, total.not_found) == (6, 4, 1, 1)
    assert recorder.measured_s == 2.0
    summary = recorder.kinds["read"].latency.summary()
    assert summary is not None
    assert (summary.min, summary.max) == (1.0, 5.0)


def test_run_with_an_operation_count_is_measured_until_the_last_worker_ends() -> None:
    recorder = Recorder(plan(processes=2, operations=4))
    recorder.on_message(0, finished(1.5))
    recorder.on_message(1, finished(2.5))
    assert recorder.measured_s == 2.5


def test_hdr_log_is_read_back_by_tag_and_interval(tmp_path: Path) -> None:
    """hdrhistogram's reader finds every interval with its time and latencies.

    Late operations are in the last one.
    """
    path = tmp_path / "bench.hlog"
    hdr_log = HdrLog(path, "a title")
    recorder = Recorder(plan(processes=2, duration_s=2.5, operations=None), hdr_log)
    recorder.begin(1_700_000_000.25)
    recorder.on_message(0, Sample(0, True, {"read": kind_sample([1, 2]), "write": kind_sample([7])}))
    recorder.on_message(0, Sample(1, True, {"read": kind_sample([3])}))
    assert "Tag=" not in path.read_text()  # The other worker may still add to the first interval.
    recorder.on_message(1, Sample(1, True, {"read": kind_sample([4])}))
    recorder.on_message(1, Sample(2, True, {}))
    assert path.read_text().count("Tag=") == 2
    recorder.on_message(0, Sample(3, False, {"write": kind_sample([900])}))
    for process in (0, 1):
        recorder.on_message(process, finished(3.4, {"read": us([40])} if process else None))
    hdr_log.close()

    reader = HistogramLogReader(str(path), HdrHistogram(NS_MIN, NS_MAX, 3))
    found = []
    while (histogram := reader.get_next_interval_histogram()) is not None:
        begin_s = histogram.get_start_time_stamp() / 1e3 - reader.get_start_time_sec()
        length_s = (histogram.get_end_time_stamp() - histogram.get_start_time_stamp()) / 1e3
        worst = histogram.get_value_at_percentile(100) / 1e6
        found.append(
            (histogram.get_tag(), round(begin_s, 3), round(length_s, 3), histogram.get_total_count(), worst)
        )
    reader.close()
    assert reader.get_start_time_sec() == 1_700_000_000.25
    assert [line[:4] for line in found] == [
        ("read", 0.0, 1.0, 2),
        ("write", 0.0, 1.0, 1),
        ("read", 1.0, 1.0, 2),
        ("write", 2.0, 0.5, 1),
        ("read", 2.0, 0.5, 1),
    ]
    assert [line[4] for line in found] == pytest.approx([2, 7, 4, 900, 40], rel=2e-3)
    first = next(line for line in path.read_text().splitlines() if line.startswith("Tag="))
    assert first.startswith("Tag=read,0.000,1.000,2.0")  # The last number is the maximum in milliseconds.


def test_timeline_has_one_row_per_interval_with_its_own_rate() -> None:
    """The last interval is shorter than the others."""
    recorder = Recorder(plan(duration_s=1.5, operations=None))
    recorder.on_message(0, Sample(0, True, {"read": kind_sample([1] * 10, errors={"NO_LEADER": 2})}))
    recorder.on_message(0, Sample(1, True, {"read": kind_sample([2] * 10)}))
    recorder.on_message(0, finished(1.5))
    lines = [(moment.at_s, moment.per_second, moment.errors) for moment in recorder.timeline]
    assert lines == [(0.0, 8.0, 2), (1.0, 20.0, 0)]
    shown = report(recorder).json(timeline=True)["timeline"]
    assert [line["latency_ms"]["p50"] for line in shown] == pytest.approx([1.0, 2.0], rel=1e-3)


def overloaded() -> Recorder:
    """Return the results of an open loop in which the cluster completed about 80 % of the target rate."""
    recorder = Recorder(
        plan(rate=5_000.0, concurrency=1_024, duration_s=10.0, operations=None, mix={"read": 1.0})
    )
    recorder.on_message(0, Sample(0, True, {"read": kind_sample([500] * 39_120, [200] * 39_120)}))
    recorder.on_message(0, finished(10.2, {"read": us([900] * 10_880)}))
    return recorder


def test_report_of_an_overloaded_open_loop_explains_the_shortfall() -> None:
    notes = " ".join(report(overloaded()).notes())
    assert "The cluster completed only 3,912 of 5,000 operations/s. Latencies include the time that" in notes
    assert "10,880 operations could not be started before the end" in notes
    assert "Once started, operations took 200 ms (p50) and 200 ms (p99)" in notes
    assert "1,024 can be in flight" in notes


def test_report_of_an_open_loop_that_keeps_up_has_no_notes() -> None:
    recorder = Recorder(plan(rate=500.0, duration_s=10.0, operations=None))
    recorder.on_message(0, Sample(0, True, {"read": kind_sample([1.1] * 4_990, [1.0] * 4_990)}))
    recorder.on_message(0, Sample(9, False, {"read": kind_sample([1.1] * 10, [1.0] * 10)}))
    recorder.on_message(0, finished(10.0))
    assert report(recorder).notes() == []


def test_report_of_a_short_open_loop_does_not_mistake_in_flight_operations_for_overload() -> None:
    """By chance, more operations arrived than the rate implies and some ended after the run, but none started
    late.
    """
    recorder = Recorder(plan(rate=20.0, duration_s=1.0, operations=None))
    recorder.on_message(0, Sample(0, True, {"read": kind_sample([200] * 23, [200] * 23)}))
    recorder.on_message(0, Sample(0, False, {"read": kind_sample([200] * 5, [200] * 5)}))
    recorder.on_message(0, finished(1.2))
    assert report(recorder).notes() == []


def test_report_shows_the_time_and_size_of_a_stall() -> None:
    for stall_ms, words in (
        (1_730.0, "p99 over the run ▁▁▁█▁▁ : 1.73 s at worst, after 3 s."),
        (6.0, ""),
    ):
        recorder = Recorder(plan(rate=10.0, duration_s=6.0, operations=None))
        for second in range(6):
            latencies = [stall_ms if second == 3 else 5.0] * 10
            recorder.on_message(0, Sample(second, True, {"read": kind_sample(latencies, latencies)}))
        recorder.on_message(0, finished(6.0))
        assert "".join(report(recorder).notes()) == words


def test_report_of_a_closed_loop_suggests_a_rate() -> None:
    """The suggested rate is about half of the measured throughput, rounded to two digits."""
    recorder = Recorder(plan(concurrency=64, duration_s=10.0, operations=None))
    recorder.on_message(0, Sample(0, True, {"read": kind_sample([1.0] * 26_030)}))
    recorder.on_message(0, finished(10.0))
    (notes,) = report(recorder).notes()
    assert notes.startswith("Throughput with 64 callers: 2,603 operations/s.")
    assert notes.endswith("--rate 1300")


def test_report_separates_unknown_outcomes_from_errors(capsys: pytest.CaptureFixture[str]) -> None:
    recorder = Recorder(plan(operations=6, mix={"cas": 1.0}))
    errors = {"COMPARE_FAILED": 2, "OUTCOME_UNKNOWN": 1, "OVERLOADED": 1}
    recorder.on_message(0, Sample(0, True, {"cas": kind_sample([1] * 6, errors=errors)}))
    recorder.on_message(0, finished(1.0))
    notes = report(recorder).notes()
    assert "Errors: 2 COMPARE_FAILED (another client wrote the key first), 1 OVERLOADED." in notes
    assert "1 write may or may not have taken effect (OUTCOME_UNKNOWN)." in notes
    shown = report(recorder).json()["operations"]["cas"]
    assert shown["errors"] == {"COMPARE_FAILED": 2, "OVERLOADED": 1}
    assert (shown["outcome_unknown"], shown["count"], shown["per_second"]) == (1, 6, 2.0)
    show(report(recorder).to_result(), Output.TABLE)
    head, row = capsys.readouterr().out.splitlines()[3:5]
    assert (head.split()[-2:], row.split()[-2:]) == (["ERRORS", "UNKNOWN"], ["3", "1"])
    assert report(recorder).exit_code is ExitCode.OK


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"load": True}, "another client may have deleted them"),
        ({"load": False}, "omit --no-load to write the keys first"),
        ({"load": False, "mix": {"read": 0.9, "delete": 0.1}}, "the mix includes deletes"),
    ],
)
def test_report_explains_reads_that_found_no_key(changes: dict[str, Any], words: str) -> None:
    """Reads of missing keys are fast, so they distort the measurement."""
    recorder = Recorder(plan(**changes))
    recorder.on_message(0, Sample(0, True, {"read": kind_sample([1, 1, 1], absent=2)}))
    recorder.on_message(0, finished(10.0))
    assert f"2 reads found no key; {words}." in report(recorder).notes()


@pytest.mark.parametrize(
    ("cpu", "late", "words"),
    [(0.97, [9.0], "CPU-bound (97 % of a core"), (0.3, [9.0], "woke up 9.00 ms late")],
)
def test_report_warns_if_the_load_generator_is_saturated(cpu: float, late: list[float], words: str) -> None:
    """A saturated generator measures its own delays and not the cluster's."""
    recorder = Recorder(plan(rate=10.0, operations=1))
    recorder.on_message(0, Sample(0, True, {"read": kind_sample([1], [1])}))
    recorder.on_message(0, finished(1.0, cpu=cpu, late=late))
    (notes,) = report(recorder).notes()
    assert words in notes


def test_report_has_an_error_exit_code_if_all_operations_fail() -> None:
    """An interruption takes precedence over the failures."""
    recorder = Recorder(plan(operations=3))
    recorder.on_message(
        0, Sample(0, True, {"read": kind_sample([1, 1, 1], errors={"NO_LEADER": 2, "OVERLOADED": 1})})
    )
    recorder.on_message(0, finished(1.0))
    assert report(recorder).exit_code is ExitCode.UNAVAILABLE
    assert report(recorder, interrupted=True).exit_code is ExitCode.INTERRUPTED


def test_report_has_no_table_if_interrupted_before_measuring(
    capsys: pytest.CaptureFixture[str],
) -> None:
    recorder = Recorder(plan(duration_s=10.0, operations=None))
    recorder.on_message(0, finished(0.0))
    show(report(recorder, interrupted=True).to_result(), Output.TABLE)
    out = capsys.readouterr().out
    assert "Interrupted by Ctrl-C before anything was measured." in out
    assert "P99" not in out


def test_report_table_has_a_row_per_kind_and_a_total(
    capsys: pytest.CaptureFixture[str],
) -> None:
    recorder = Recorder(plan(rate=2.0, duration_s=2.0, operations=None))
    recorder.on_message(
        0,
        Sample(
            0,
            True,
            {"read": kind_sample([1.25, 1.25], [1.0, 1.0]), "write": kind_sample([20.5, 1_500], [20, 20])},
        ),
    )
    recorder.on_message(0, finished(2.0))
    show(report(recorder).to_result(), Output.TABLE)
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "2 s, an open loop of 2 operations/s (Poisson): 50 % read, 50 % write"
    assert lines[1] == "100 keys bench/… (uniform), values of 10 B to 20 B, strong reads, strong writes"
    assert " ".join(lines[3].split()) == "OPERATION COUNT OPS/S AVERAGE MIN P50 P95 P99 P99.9 MAX ERRORS"
    assert lines[4].split() == [
        "read",
        "2",
        "1.00",
        "1.25",
        "1.25",
        "1.25",
        "1.25",
        "1.25",
        "1.25",
        "1.25",
        "0",
    ]
    assert lines[5].split()[:5] == ["write", "2", "1.00", "760", "20.5"]
    assert lines[6].split()[:5] == ["all", "4", "2.00", "381", "1.25"]
    assert "from each operation's scheduled start" in lines[8]


def test_report_json_includes_the_workload(capsys: pytest.CaptureFixture[str]) -> None:
    """The JSON must contain enough to repeat the run."""
    recorder = overloaded()
    show(report(recorder).to_result(), Output.JSON)
    shown = json.loads(capsys.readouterr().out)
    assert shown["workload"]["seed"] == 1
    assert shown["workload"]["prefix"] == "bench/"
    assert (shown["latency_from"], shown["intended_per_second"], shown["measured_s"]) == (
        "intended start",
        5_000.0,
        10.0,
    )
    assert (shown["total"]["count"], shown["total"]["not_started"], shown["total"]["per_second"]) == (
        39_120,
        10_880,
        3_912.0,
    )
    assert shown["total"]["latency_ms"]["max"] == 900.0
    assert shown["total"]["service_ms"]["max"] == 200.0
    assert "timeline" not in shown


def test_live_figures_reflect_recent_samples() -> None:
    """Before any operation has completed, the percentiles are NaN."""
    recorder = Recorder(plan())
    recorder.begin(0.0)
    assert str(recorder.live().p50_ms) == "nan"
    recorder.on_message(0, Sample(0, True, {"read": kind_sample([1, 2, 3, 4], errors={"NO_LEADER": 1})}))
    live = recorder.live()
    assert (live.ended, live.p50_ms, live.p99_ms, live.errors) == (4, 2.0, 4.0, 1)


def test_figures_are_formatted_compactly() -> None:
    values = (0.8512, 9.994, 12.34, 99.94, 432.1, 1_240.0)
    assert [ms_text(value) for value in values] == ["0.85", "9.99", "12.3", "99.9", "432", "1,240"]
    assert [duration_ms_text(value) for value in (0.8512, 432.1, 1_240.0)] == ["0.85 ms", "432 ms", "1.24 s"]
    assert [rate_text(value) for value in (0.0, 0.39, 39.1, 3_912.4)] == ["0", "0.39", "39.1", "3,912"]
    assert [round_rate(value) for value in (0.4, 7.0, 98.0, 1_301.5, 45_678.0)] == [
        "1",
        "7",
        "98",
        "1300",
        "45000",
    ]
    assert sparkline([1.0, 8.0, 0.0, 4.0]) == "▂█·▅"
    assert sparkline([0.0]) == "·"
    assert sparkline([1.0] * 100 + [2.0] * 100) == "▅" * 25 + "█" * 25
    assert [seconds_text(value) for value in (0.5, 10.0, 2.5)] == ["500 ms", "10 s", "2.5 s"]


def test_report_does_not_mistake_failed_operations_for_overload() -> None:
    recorder = Recorder(plan(rate=10.0, duration_s=1.0, operations=None, mix={"cas": 1.0}))
    recorder.on_message(
        0, Sample(0, True, {"cas": kind_sample([1] * 10, [1] * 10, errors={"COMPARE_FAILED": 8})})
    )
    recorder.on_message(0, finished(1.0))
    assert report(recorder).notes() == ["Errors: 8 COMPARE_FAILED (another client wrote the key first)."]

"""Writes an HdrHistogram log, with one histogram per interval and kind of operation.

The format is version 1.3 of Java's HistogramLogWriter. Histograms are in nanoseconds (V2, compressed,
base64), interval times in seconds after the base time, and maxima in milliseconds. Each kind of operation is
a tag, which the writer in the hdrhistogram package does not support.
"""

from __future__ import annotations

from array import array
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path

from kvctl.formats.hdr import Histogram

VERSION = "1.3"
NS_MIN = 1_000
NS_MAX = 24 * 3_600 * 10**9
SIGNIFICANT_DIGITS = 3


class HdrLog:
    """An open log file. It is line-buffered, so that an interrupted run keeps its intervals."""

    def __init__(self, path: Path, title: str) -> None:
        """Create or truncate the file and write the title. Raise OSError if that fails."""
        self._file = path.open("w", encoding="utf-8", buffering=1)
        self._file.write(f"#[{title}]\n#[Histogram log format version {VERSION}]\n")
        self._intervals: dict[int, dict[str, Histogram]] = {}

    def begin(self, at_unix_s: float) -> None:
        """Write the start time of the measurement and the column headings."""
        date = datetime.fromtimestamp(at_unix_s, UTC).strftime("%a %b %d %H:%M:%S UTC %Y")
        self._file.write(f"#[StartTime: {at_unix_s:.3f} (seconds since epoch), {date}]\n")
        self._file.write(f"#[BaseTime: {at_unix_s:.3f} (seconds since epoch)]\n")
        self._file.write(
            '"StartTimestamp","Interval_Length","Interval_Max","Interval_Compressed_Histogram"\n'
        )

    def record(self, interval: int, tag: str, microseconds: array[int]) -> None:
        """Add latencies to an interval that has not been written yet."""
        by_tag = self._intervals.setdefault(interval, {})
        if tag not in by_tag:
            by_tag[tag] = Histogram(NS_MIN, NS_MAX, SIGNIFICANT_DIGITS)
        for value, times in Counter(microseconds).items():
            by_tag[tag].record_value(min(NS_MAX, value * 1_000), times)

    def write(self, interval: int, start_s: float, length_s: float) -> None:
        """Write the histograms of an interval, which starts `start_s` seconds into the measurement."""
        for tag, histogram in self._intervals.pop(interval, {}).items():
            max_ms = histogram.get_max_value() / 1e6
            self._file.write(
                f"Tag={tag},{start_s:.3f},{length_s:.3f},{max_ms:.3f},{histogram.encode().decode()}\n"
            )

    def close(self) -> None:
        self._file.close()

"""Writes an HdrHistogram log, with one histogram per interval and kind of operation.

The format is version 1.3 of Java's HistogramLogWriter. Histograms are in nanoseconds (V2, compressed,
base64), interval times in seconds after the base time, and maxima in milliseconds. Each kind of operation is
a tag, which the writer in the hdrhistogram package does not support.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

from kvctl.bench.latency import Latency

VERSION = "1.3"


class HdrLog:
    """An open log file. It is line-buffered, so that an interrupted run keeps its intervals."""

    def __init__(self, path: Path, title: str) -> None:
        """Create or truncate the file and write the title. Raise OSError if that fails."""
        self._file = path.open("w", encoding="utf-8", buffering=1)
        self._file.write(f"#[{title}]\n#[Histogram log format version {VERSION}]\n")

    def begin(self, at_unix_s: float) -> None:
        """Write the start time of the measurement and the column headings."""
        date = datetime.fromtimestamp(at_unix_s, UTC).strftime("%a %b %d %H:%M:%S UTC %Y")
        self._file.write(f"#[StartTime: {at_unix_s:.3f} (seconds since epoch), {date}]\n")
        self._file.write(f"#[BaseTime: {at_unix_s:.3f} (seconds since epoch)]\n")
        self._file.write(
            '"StartTimestamp","Interval_Length","Interval_Max","Interval_Compressed_Histogram"\n'
        )

    def write(self, start_s: float, length_s: float, by_tag: Mapping[str, Latency]) -> None:
        """Write the histograms of the interval that starts `start_s` seconds into the measurement."""
        for tag, latency in by_tag.items():
            max_ms = latency.histogram.get_max_value() / 1e6
            self._file.write(
                f"Tag={tag},{start_s:.3f},{length_s:.3f},{max_ms:.3f},{latency.histogram.encode().decode()}\n"
            )

    def close(self) -> None:
        self._file.close()

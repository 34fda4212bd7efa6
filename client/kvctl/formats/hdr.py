"""An HdrHistogram whose percentiles match the Java library and the rest of kvctl.

The Python package rounds a percentile's rank to the nearest integer, which would make the 99th percentile of
60 values the 59th value instead of the 60th.
"""

from __future__ import annotations

from hdrh.histogram import HdrHistogram

from kvcommon.histogram import rank


class Histogram(HdrHistogram):  # type: ignore[misc]
    """An HdrHistogram that rounds the rank of a percentile up."""

    def get_target_count_at_percentile(self, percentile: float) -> int:
        """Return the rank of a percentile. All percentile methods of the base class call this."""
        return rank(self.total_count, percentile)

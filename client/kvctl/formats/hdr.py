"""HdrHistogram, with percentiles as its Java library and everything else here compute them.

Owns that one difference: the Python package rounds a percentile's rank to the nearest, so that the 99th percentile of 60 values
would be the 59th of them.
"""

from __future__ import annotations

from hdrh.histogram import HdrHistogram

from kvcommon.histogram import rank


class Histogram(HdrHistogram):  # type: ignore[misc]
    """Its percentiles are never less than what so many values do not exceed."""

    def get_target_count_at_percentile(self, percentile: float) -> int:
        """Which value it is; all of the package's percentiles ask this."""
        return rank(self.total_count, percentile)

"""Compares the latency of two sets of requests, such as before and after a change.

The Mann-Whitney U test checks whether one side tends to be slower. Fisher's exact test checks whether one
side has more of the slowest 5 %. A difference that neither test finds significant is reported as noise. A
change is attributed to stages by their mean time on the critical path, because means add up to the total and
percentiles do not.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from kvcommon.histogram import rank
from kvctl.traces.format import format_duration, format_signed

COUNT_MIN = 8
"""The minimum number of requests on each side for the U test's normal approximation to hold."""
P_VALUE_MAX = 0.01
"""The significance level."""
TAIL = 0.05
"""The fraction of all requests that counts as the slow tail."""
MENTIONED_SHARE_MIN = 0.15
"""A stage is mentioned if it accounts for at least this fraction of the change."""


class Verdict(StrEnum):
    """The conclusion of a comparison."""

    SLOWER = "slower"
    FASTER = "faster"
    SLOWER_TAIL = "slower tail"
    """Typical requests are as fast as before, but very slow requests are more frequent."""
    FASTER_TAIL = "faster tail"
    NOISE = "noise"
    """The difference is not statistically significant."""
    TOO_FEW = "too few"


@dataclass(frozen=True, slots=True)
class SignificanceTest:
    """The result of a significance test."""

    p_value: float
    """The probability of a difference at least this large if both sides have the same distribution."""
    is_slower: bool
    """True if the second side is the slower one."""

    @property
    def is_significant(self) -> bool:
        """True if the difference is statistically significant."""
        return self.p_value <= P_VALUE_MAX


@dataclass(frozen=True, slots=True)
class Figures:
    """Summary statistics for one side of a comparison, in nanoseconds."""

    count: int
    mean: float
    p50: float
    p95: float
    p99: float


@dataclass(frozen=True, slots=True)
class Change:
    """The comparison of one stage, or of the total duration if `stage` is empty.

    A stage's time is its time on the critical path, which is 0 for requests that did not wait for it.
    """

    stage: str
    before: Figures
    after: Figures
    shift: SignificanceTest | None
    """The test for an overall shift, or None if there are too few requests."""
    tail: SignificanceTest | None
    """The test for a change in the slow tail, or None if there are too few requests."""
    share: float
    """The stage's fraction of the change in the total mean. The stages add up to 1, and the total has 1."""

    @property
    def delta_ns(self) -> float:
        """The change in the median."""
        return self.after.p50 - self.before.p50

    @property
    def mean_delta_ns(self) -> float:
        """The change in the mean."""
        return self.after.mean - self.before.mean

    @property
    def ratio(self) -> float | None:
        """The ratio of the medians, or None if the first median is 0."""
        return self.after.p50 / self.before.p50 if self.before.p50 else None

    @property
    def verdict(self) -> Verdict:
        if self.shift is None or self.tail is None:
            return Verdict.TOO_FEW
        if self.shift.is_significant:
            return Verdict.SLOWER if self.shift.is_slower else Verdict.FASTER
        if self.tail.is_significant:
            return Verdict.SLOWER_TAIL if self.tail.is_slower else Verdict.FASTER_TAIL
        return Verdict.NOISE

    @property
    def is_significant(self) -> bool:
        """True if either test found a significant difference."""
        return self.verdict not in (Verdict.NOISE, Verdict.TOO_FEW)


@dataclass(frozen=True, slots=True)
class Difference:
    """The comparison for one kind of request."""

    operation: str
    consistency: str
    by_client: bool
    """True if the durations were measured by clients, False if by nodes."""
    total: Change
    stages: tuple[Change, ...]
    """The stages, largest contribution to the change first."""

    @property
    def text(self) -> str:
        """A sentence that describes the difference and the stages responsible for it."""
        whole = self.total
        name = f"{self.operation.capitalize()}{f' ({self.consistency})' if self.consistency else ''}"
        medians = f"median {_before_and_after(whole, 'p50')}"
        if whole.shift is None:
            counts = f"{whole.before.count:,} and {whole.after.count:,} requests"
            return f"{name}: too few to compare ({counts}; at least {COUNT_MIN} each), {medians}."
        if whole.verdict is Verdict.NOISE:
            return f"{name}: within noise, {medians} (p = {whole.shift.p_value:.2f})."
        if whole.shift.is_significant:
            found = f"{name}: {whole.verdict}, {medians}{f' ({whole.ratio - 1:+.0%})' if whole.ratio else ''}"
        else:
            tails = f"p95 {_before_and_after(whole, 'p95')}, p99 {_before_and_after(whole, 'p99')}"
            found = f"{name}: {whole.verdict}, {tails}, {medians}"
        return f"{found}{self._reasons()}."

    @property
    def has_reasons(self) -> bool:
        """True if the stages' shares are meaningful: the change is significant and the mean agrees."""
        is_slower = self.total.verdict in (Verdict.SLOWER, Verdict.SLOWER_TAIL)
        return self.total.is_significant and is_slower == (self.total.mean_delta_ns > 0)

    def _reasons(self) -> str:
        """Return a clause that attributes the change in the mean to stages."""
        clauses = [
            f"{change.stage} {format_signed(change.mean_delta_ns)} ({change.share:.0%})"
            for change in self.stages
            if change.share >= MENTIONED_SHARE_MIN
        ]
        if not clauses or not self.has_reasons:
            return ""
        return f"; mean {format_signed(self.total.mean_delta_ns)}, due to {', '.join(clauses)}"


def _before_and_after(change: Change, figure: str) -> str:
    return " → ".join(format_duration(getattr(side, figure)) for side in (change.before, change.after))


@dataclass(slots=True)
class Samples:
    """The durations of one kind of request on one side, in nanoseconds, with one entry per request."""

    total: list[float] = field(default_factory=list)
    stages: dict[str, list[float]] = field(default_factory=dict)
    """The time on the critical path, by stage."""


Kind = tuple[str, str, bool]
"""A kind of request: (operation, consistency, by_client)."""


def compare(before: Mapping[Kind, Samples], after: Mapping[Kind, Samples]) -> list[Difference]:
    """Compare each kind of request that occurs on both sides, most frequent first."""
    kinds = sorted(
        before.keys() & after.keys(),
        key=lambda kind: (-len(before[kind].total) - len(after[kind].total), kind),
    )
    return [_difference(kind, before[kind], after[kind]) for kind in kinds]


def _difference(kind: Kind, before: Samples, after: Samples) -> Difference:
    whole = _change("", before.total, after.total, 0)
    stages = []
    for stage in sorted(before.stages.keys() | after.stages.keys()):
        first, second = (side.stages.get(stage, [0.0] * len(side.total)) for side in (before, after))
        stages.append(_change(stage, first, second, whole.mean_delta_ns))
    stages.sort(key=lambda change: (-abs(change.share), change.stage))
    return Difference(*kind, whole, tuple(stages))


def _change(stage: str, before: Sequence[float], after: Sequence[float], total: float) -> Change:
    figures = figures_of(before), figures_of(after)
    share = 1.0 if not stage else (figures[1].mean - figures[0].mean) / total if total else 0.0
    if min(len(before), len(after)) < COUNT_MIN:
        return Change(stage, *figures, None, None, share)
    return Change(stage, *figures, rank_test(before, after), tail_test(before, after), share)


def figures_of(values: Sequence[float]) -> Figures:
    """Return the summary statistics of `values`, which must not be empty."""
    ranked = sorted(values)
    count = len(ranked)
    p50, p95, p99 = (ranked[rank(count, percent) - 1] for percent in (50, 95, 99))
    return Figures(count, sum(ranked) / count, p50, p95, p99)


def rank_test(before: Sequence[float], after: Sequence[float]) -> SignificanceTest:
    """Run a two-sided Mann-Whitney U test, using the normal approximation with a correction for ties."""
    n = len(before)
    m = len(after)
    counts_before = Counter(before)
    rank_sum = 0.0
    ties = 0.0
    smaller = 0
    for value, equal in sorted(Counter([*before, *after]).items()):
        # Equal values share the mean of their ranks.
        rank_sum += (smaller + (equal + 1) / 2) * counts_before[value]
        ties += equal**3 - equal
        smaller += equal
    expected = n * (n + m + 1) / 2
    variance = n * m / 12 * (n + m + 1 - ties / ((n + m) * (n + m - 1)))
    distance = max(0.0, abs(rank_sum - expected) - 0.5)
    # The variance is 0 if all values are equal.
    p_value = math.erfc(distance / math.sqrt(2 * variance)) if variance > 0 else 1.0
    return SignificanceTest(p_value, rank_sum < expected)


def tail_test(before: Sequence[float], after: Sequence[float]) -> SignificanceTest:
    """Run a two-sided Fisher's exact test on how the slowest 5 % of all values split between the sides."""
    n = len(before)
    m = len(after)
    combined = sorted([*before, *after])
    bound = combined[math.ceil((1 - TAIL) * (n + m)) - 1]
    slow_before, slow_after = (sum(1 for value in side if value > bound) for side in (before, after))
    slow = slow_before + slow_after

    def log_likelihood(count: int) -> float:
        """Return the log probability of `count` slow values on the first side under the null hypothesis."""
        return _log_choose(n, count) + _log_choose(m, slow - count) - _log_choose(n + m, slow)

    seen = log_likelihood(slow_before) + 1e-9
    possible = range(max(0, slow - m), min(n, slow) + 1)
    p_value = sum(math.exp(chance) for count in possible if (chance := log_likelihood(count)) <= seen)
    return SignificanceTest(min(1.0, p_value), slow_after * n > slow_before * m)


def _log_choose(n: int, k: int) -> float:
    return math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)

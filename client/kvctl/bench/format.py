"""Formats the numbers and the workload description in the output of `kvctl bench`."""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvctl.bench.plan import Plan
from kvctl.cli.format import count_text, duration_text, size_text

SPARKS = "▁▂▃▄▅▆▇█"
SPARKS_MAX = 60


def ms_text(milliseconds: float) -> str:
    """Format milliseconds with about three digits and no unit, such as 0.85, 12.3, 432 or 1,240."""
    if milliseconds >= 99.95:
        return f"{milliseconds:,.0f}"
    return f"{milliseconds:.1f}" if milliseconds >= 9.995 else f"{milliseconds:.2f}"


def duration_ms_text(milliseconds: float) -> str:
    """Format milliseconds with a unit, such as 0.85 ms, 432 ms or 1.24 s."""
    return f"{ms_text(milliseconds)} ms" if milliseconds < 999.5 else f"{ms_text(milliseconds / 1e3)} s"


def seconds_text(seconds: float) -> str:
    """Format seconds, such as 10 s, 2.5 s, 500 ms or 2 min 0 s."""
    return duration_text(seconds).replace(".0 s", " s")


def rate_text(per_second: float) -> str:
    """Format a rate, such as 3,912, 39.1 or 0.39."""
    return f"{per_second:,.0f}" if per_second >= 99.95 or not per_second else ms_text(per_second)


def number_text(number: float) -> str:
    """Format a number from the command line without rounding it, such as 5,000 or 0.5."""
    return f"{number:,.10g}"


def percent_text(share: float) -> str:
    """Format a fraction as a percentage, such as 90 % or 12.5 %."""
    return f"{share * 100:.3g} %"


def plan_text(plan: Plan) -> str:
    """Describe the length, load and operation mix of a run in one line."""
    length = (
        f"{plan.operations:,} operations" if plan.operations is not None else seconds_text(plan.duration_s)
    )
    mix = ", ".join(f"{percent_text(share)} {kind}" for kind, share in plan.mix.items())
    if plan.rate is None:
        load = f"a closed loop of {count_text(plan.concurrency, 'caller')}"
    else:
        gaps = "evenly spaced" if plan.arrivals == "even" else "Poisson"
        load = f"an open loop of {number_text(plan.rate)} operations/s ({gaps})"
    return f"{length}, {load}: {mix}"


def data_text(plan: Plan) -> str:
    """Describe the keys, values and consistency of a run in one line."""
    size_min = plan.value_size_bytes_min
    size_max = plan.value_size_bytes_max
    sizes = size_text(size_min) if size_min == size_max else f"{size_text(size_min)} to {size_text(size_max)}"
    theta = f" {plan.zipf_theta:g}" if plan.distribution == "zipf" else ""
    consistencies = []
    if plan.mix.keys() & {"read", "range"}:
        consistencies.append(f"{plan.read_consistency} reads")
    if plan.mix.keys() & {"write", "delete"}:
        acks = f" (acks {plan.acks})" if plan.acks else ""
        consistencies.append(f"{plan.write_consistency} writes{acks}")
    prefix = plan.prefix.decode("utf-8", "backslashreplace")
    keys = f"{count_text(plan.keys, 'key')} {prefix}… ({plan.distribution}{theta}), values of {sizes}"
    return ", ".join([keys, *consistencies])


def sparkline(values: Sequence[float]) -> str:
    """Return a sparkline such as ▁▁█·▂, scaled to the largest value, in which · stands for zero.

    If there are more than SPARKS_MAX values, each character shows the maximum of several.
    """
    group_size = -(-len(values) // SPARKS_MAX)
    heights = [max(values[at : at + group_size]) for at in range(0, len(values), group_size)]
    steps = [min(len(SPARKS) - 1, int(height / (max(heights) or 1.0) * len(SPARKS))) for height in heights]
    return "".join(SPARKS[step] if height else "·" for step, height in zip(steps, heights, strict=True))


def round_rate(per_second: float) -> str:
    """Round a rate down to two significant digits, to suggest it as a value for --rate."""
    digits = max(0, math.floor(math.log10(per_second)) - 1) if per_second >= 1 else 0
    return f"{max(1, int(per_second // 10**digits * 10**digits))}"

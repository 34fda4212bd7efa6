"""Renders the report's charts as SVG.

Charts fill the available width. Horizontal positions are percentages, and paths are drawn in a nested SVG
that is stretched, so that text keeps its size. Colours are CSS classes from `kvctl.report.palette`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence

from markupsafe import Markup

from kvcommon.histogram import Histogram, lower_bound
from kvctl.cli.format import count_text
from kvctl.report import palette
from kvctl.report.format import count, tick_duration, tick_time, time_of_day_text
from kvctl.report.markup import NOTHING, number, percent, tag, tip
from kvctl.report.model import Kind, LatencyBucket, OverTime
from kvctl.report.scales import Linear, Log, Nines, log_around, ticks, time_step_ms, time_ticks
from kvctl.report.sections import missing
from kvctl.traces.format import format_duration

PERCENTILES = (0, 50, 90, 99, 99.9, 99.99, 99.999, 99.9999)
"""The percentiles that are labelled on the axis."""
VIEWBOX_WIDTH = 1000
"""The width of a stretched SVG in its own coordinates."""
HEIGHT = 240
STRIP_HEIGHT = 34
LETTER_SHARE = 0.02
"""The approximate width of one axis letter, as a fraction of a narrow plot of 400 pixels."""
RIDGE_BINS = 56
RIDGE_HEIGHT = 26
POINTS_MAX = 160
LAYERS_MAX = 9
"""The maximum number of stages with their own layer. The remaining stages share one layer."""
Tick = tuple[float, str]
"""An axis tick: its position from 0 to 1, and its label."""


def frame(
    plot: Iterable[str],
    x: Sequence[Tick],
    y: Sequence[Tick],
    *,
    label: str,
    note: str,
    above: Markup = NOTHING,
) -> Markup:
    """Render a chart with axes and grid lines around `plot`.

    Args:
        plot: The SVG elements to draw, `HEIGHT` pixels high.
        x: The ticks of the horizontal axis.
        y: The ticks of the vertical axis.
        label: A description for screen readers.
        note: A caption that explains the axes.
        above: Content to put between the caption and the plot.
    """
    labels = [(HEIGHT * (1 - share), text) for share, text in y]
    lines = (tag("line", class_="grid", x1="0", x2="100%", y1=at, y2=at) for at, _ in labels)
    texts = (tag("text", text, x="100%", y=at + 4) for at, text in labels)
    return tag(
        "div",
        tag("div", note, class_="unit"),
        above,
        _y_axis(texts, HEIGHT),
        tag("svg", *lines, *plot, class_="plot", height=HEIGHT, role="img", aria_label=label, tabindex=0),
        axis(x),
        class_="chart",
    )


def _y_axis(texts: Iterable[Markup], height: int) -> Markup:
    return tag("svg", *texts, class_="y", height=height, aria_hidden="true")


def axis(marks: Sequence[Tick]) -> Markup:
    """Render a horizontal axis. The style sheet hides every other label in narrow windows."""
    return tag("svg", *_marks(marks), class_="x", height=20, aria_hidden="true")


def _marks(marks: Sequence[Tick]) -> Iterator[Markup]:
    for position, (share, text) in enumerate(marks):
        # A label centred closer to the edge than this would overflow a narrow window.
        edge = max(0.03, LETTER_SHARE * len(text) / 2)
        end = "start" if share < edge else "end" if share > 1 - edge else "middle"
        odd = "odd" if position % 2 and len(marks) > 3 else None
        yield tag("text", text, x=percent(share), y="14", text_anchor=end, class_=odd)


def stretched(*paths: str, height: int = HEIGHT) -> Markup:
    """Wrap paths in an SVG of `VIEWBOX_WIDTH` by `height` units that stretches to the width of the plot."""
    view = f"0 0 {VIEWBOX_WIDTH} {height}"
    return tag("svg", *paths, viewBox=view, preserveAspectRatio="none", width="100%", height=height)


# ---- Percentiles ----


def percentile_chart(distributions: Mapping[Kind, Histogram]) -> Markup:
    """Render latency by percentile, with one line for each kind of request except sub-requests."""
    known = {
        kind: histogram
        for kind, histogram in distributions.items()
        if histogram.count and not kind.is_subrequest
    }
    if not known:
        return missing("No requests.")
    y_scale = log_around(
        max(min(histogram.percentile(1) for histogram in known.values()), 10),
        max(histogram.max_us for histogram in known.values()),
    )
    x_scale = Nines(max(2.0, *(math.log10(histogram.count) for histogram in known.values())))
    lines = [
        tag(
            "path",
            d=percentile_path(histogram, x_scale, y_scale, HEIGHT),
            class_=line_class(kind),
            stroke_dasharray=palette.DASHES.get(kind.consistency),
            data_series=kind.label,
        )
        for kind, histogram in known.items()
    ]
    named = [share for share in PERCENTILES if share == 0 or -math.log10(1 - share / 100) <= x_scale.nines]
    return frame(
        [stretched(*lines), *_percentile_hits(known, x_scale)],
        [(x_scale.share(percentile), f"{percentile:g} %") for percentile in named],
        [(y_scale.share(us), tick_duration(us * 1000)) for us in y_scale.ticks()],
        label=(
            f"Latency by percentile for {count_text(len(known), 'kind')} of requests; "
            "the table below has the numbers"
        ),
        note="latency by percentile",
    )


def line_class(kind: Kind) -> str:
    """Return the CSS classes for a kind's line. Client-side measurements get a thinner line."""
    return f"line {palette.operation_class(kind.operation)}{' thin' if kind.by_client else ''}"


def percentile_path(histogram: Histogram, x_scale: Nines, y_scale: Log, height: int) -> str:
    """Return the SVG path of a distribution, ending at the highest percentile that its count resolves."""
    points = [(0.0, float(histogram.min_us))]
    seen = 0
    for bucket, bucket_count in histogram.counts.items():
        seen += bucket_count
        longer = max(histogram.count - seen, 1)
        us = min(max(_middle_us(bucket), histogram.min_us), histogram.max_us)
        points.append((100 * (1 - longer / histogram.count), us))
    points.append((points[-1][0], float(histogram.max_us)))
    positions = [
        (VIEWBOX_WIDTH * x_scale.share(share), height * (1 - y_scale.share(us))) for share, us in points
    ]
    return "M" + "L".join(f"{number(x)} {number(y)}" for x, y in _thinned(positions))


def _middle_us(bucket: int) -> float:
    return (lower_bound(bucket) + lower_bound(bucket + 1) - 1) / 2


def _thinned(positions: Sequence[tuple[float, float]]) -> Iterator[tuple[float, float]]:
    """Drop points that are too close to the previous point to be visible. The last point is always kept."""
    last: tuple[float, float] | None = None
    least = VIEWBOX_WIDTH / POINTS_MAX / 3
    for position in positions[:-1]:
        if last is None or abs(position[0] - last[0]) >= least or abs(position[1] - last[1]) >= 1:
            yield position
            last = position
    yield from positions[-1:]


def _percentile_hits(known: Mapping[Kind, Histogram], x_scale: Nines) -> Iterator[Markup]:
    """Yield invisible bands across the plot, each with a tooltip for one percentile."""
    percentiles = [
        percentile
        for percentile in (50, 75, 90, 95, 99, 99.9, 99.99, 99.999, 99.9999)
        if x_scale.share(percentile) < 1 or percentile == 50
    ]
    positions = [x_scale.share(percentile) for percentile in percentiles]
    ends = [0.0, *((left + right) / 2 for left, right in itertools.pairwise(positions)), 1.0]
    for percentile, begin, end in zip(percentiles, ends[:-1], ends[1:], strict=True):
        lines = [
            (
                palette.operation_class(kind.operation),
                kind.label,
                format_duration(histogram.percentile(percentile) * 1000),
            )
            for kind, histogram in known.items()
            if percentile <= 50 or histogram.count >= 1 / (1 - percentile / 100)
        ]
        yield _hit(begin, end, tip(f"p{percentile:g}", lines))


def _hit(begin: float, end: float, text: str) -> Markup:
    """Return an invisible rectangle that shows a tooltip on hover."""
    return band("hit", begin, end - begin, HEIGHT, text)


def band(class_: str, begin: float, width: float, height: int | str, tooltip: str, y: int = 0) -> Markup:
    """Render a rectangle with a tooltip. `begin` and `width` are fractions of the available width."""
    return tag(
        "rect", class_=class_, x=percent(begin), width=percent(width), y=y, height=height, data_tip=tooltip
    )


def ridge_axis(distributions: Iterable[Histogram]) -> Log:
    """Return a logarithmic axis, in microseconds, that fits all the distributions."""
    known = [histogram for histogram in distributions if histogram.count]
    if not known:
        return Log(1000, 10_000)
    return log_around(
        max(min(histogram.percentile(1) for histogram in known), 10),
        max(histogram.percentile(99.9) for histogram in known),
    )


def ridge(histogram: Histogram, x_scale: Log, name: str, class_: str) -> Markup:
    """Render a small histogram with markers at the median and p99. An empty histogram renders nothing."""
    bins = [0] * RIDGE_BINS
    for bucket, samples in histogram.counts.items():
        bins[min(int(x_scale.share(_middle_us(bucket)) * RIDGE_BINS), RIDGE_BINS - 1)] += samples
    most = max(bins)
    if not most:
        return NOTHING
    bin_width = VIEWBOX_WIDTH / RIDGE_BINS
    steps = "".join(
        f"M{number(position * bin_width)} {RIDGE_HEIGHT}v{number(-max(RIDGE_HEIGHT * samples / most, 1))}"
        f"h{number(bin_width)}V{RIDGE_HEIGHT}z"
        for position, samples in enumerate(bins)
        if samples
    )
    shapes = [stretched(tag("path", d=steps, class_=f"area {class_}"), height=RIDGE_HEIGHT)]
    for percentile in (50, 99):
        x = percent(x_scale.share(histogram.percentile(percentile)))
        shapes.append(tag("line", class_=f"mark p{percentile}", x1=x, x2=x, y1="0", y2=RIDGE_HEIGHT))
    label = f"Distribution of {name}"
    return tag("svg", *shapes, class_="ridge", height=RIDGE_HEIGHT, role="img", aria_label=label)


# ---- Stages over time ----


def layers(over_time: OverTime) -> list[str]:
    """Return the stages with the most time, in stacking order. A final "" stands for all other stages."""
    ranked = [stage for stage, share in over_time.stage_shares().items() if share]
    shown = sorted(ranked[:LAYERS_MAX], key=palette.stage_order)
    return shown + ([""] if len(ranked) > LAYERS_MAX else [])


def _layer_ns(means_ns: Mapping[str, float], stage: str, shown: Sequence[str]) -> float:
    if stage:
        return means_ns.get(stage, 0)
    return sum(ns for other, ns in means_ns.items() if other not in shown)


def stages_chart(over_time: OverTime, name: str, above: Markup = NOTHING) -> Markup:
    """Render the mean time per stage as stacked bars over time. Intervals without requests stay blank."""
    if not over_time.intervals:
        return missing("No requests.")
    shown = layers(over_time)
    steps = ticks(max(sum(interval.means_ns.values()) for interval in over_time.intervals) / 1e6)
    y_scale = Linear(0, steps[-1] * 1e6)
    paths: dict[str, list[str]] = {stage: [] for stage in shown}
    hits: list[Markup] = []
    for interval in over_time.intervals:
        begin, end = _extent(over_time, interval)
        below = 0.0
        lines = []
        for stage in shown:
            ns = _layer_ns(interval.means_ns, stage, shown)
            if ns <= 0:
                continue
            paths[stage].append(_block(begin, end, y_scale.share(below), y_scale.share(below + ns), HEIGHT))
            below += ns
            lines.append((palette.stage_class(stage), stage or "other stages", format_duration(ns)))
        requests = count_text(interval.requests, "request")
        title = f"{time_of_day_text(interval.start_ms)} · {requests} · mean {format_duration(below)}"
        hits.append(_hit(begin, end, tip(title, reversed(lines))))
    areas = (
        tag("path", d="".join(d), class_=f"area {palette.stage_class(stage)}")
        for stage, d in paths.items()
        if d
    )
    return frame(
        [stretched(*areas), *hits],
        time_marks(over_time.from_ms, over_time.to_ms),
        [(y_scale.share(ms * 1e6), tick_duration(ms * 1e6)) for ms in steps],
        label=f"Mean time of {name} by stage, in intervals of {tick_duration(over_time.step_ms * 1e6)}",
        note=f"mean time per request, in intervals of {tick_duration(over_time.step_ms * 1e6)}",
        above=above,
    )


def _extent(over_time: OverTime, interval: LatencyBucket) -> tuple[float, float]:
    """Return the start and the end of an interval as fractions of the chart's width."""
    whole_ms = over_time.to_ms - over_time.from_ms
    begin = (interval.start_ms - over_time.from_ms) / whole_ms
    return begin, begin + over_time.step_ms / whole_ms


def _block(begin: float, end: float, low: float, high: float, height: int) -> str:
    """Return the SVG path commands for a rectangle."""
    left = begin * VIEWBOX_WIDTH
    right = end * VIEWBOX_WIDTH
    top = height * (1 - high)
    bottom = height * (1 - low)
    return f"M{number(left)} {number(bottom)}V{number(top)}H{number(right)}V{number(bottom)}z"


def requests_strip(over_time: OverTime) -> Markup:
    """Render a small bar chart of the number of requests in each interval."""
    most = max((interval.requests for interval in over_time.intervals), default=1)
    blocks = [
        _block(*_extent(over_time, interval), 0, interval.requests / most, STRIP_HEIGHT)
        for interval in over_time.intervals
    ]
    bars = stretched(tag("path", d="".join(blocks), class_="area counts"), height=STRIP_HEIGHT)
    baseline = tag("line", class_="grid", x1="0", x2="100%", y1=STRIP_HEIGHT, y2=STRIP_HEIGHT)
    label = f"Requests per interval, at most {most:,}"
    plot = tag("svg", bars, baseline, class_="plot", height=STRIP_HEIGHT, role="img", aria_label=label)
    y_axis = _y_axis([tag("text", count(most), x="100%", y="10")], STRIP_HEIGHT)
    return tag("div", y_axis, plot, class_="chart strip")


def time_marks(from_ms: int, to_ms: int, about: int = 6) -> list[Tick]:
    """Return roughly `about` ticks for a time axis."""
    step = time_step_ms(max(to_ms - from_ms, 1), about)
    x_scale = Linear(from_ms, to_ms)
    return [(x_scale.share(at), tick_time(at, step)) for at in time_ticks(from_ms, to_ms, about)]


def composition(parts: Iterable[tuple[str, str, float]], label: str) -> Markup:
    """Render a horizontal stacked bar. Each part is a CSS class, a tooltip and a fraction of the width."""
    at = 0.0
    drawn: list[Markup] = []
    for class_, text, share in parts:
        drawn.append(band(f"area {class_}", at, share, "100%", text))
        at += share
    return tag("svg", *drawn, class_="composition", role="img", aria_label=label)


def share_bar(share: float, class_: str) -> Markup:
    """Render a fraction as a bar for a table cell."""
    filled = tag("rect", class_=f"area {class_}", width=percent(min(max(share, 0), 1)), height="100%")
    return tag("svg", filled, class_="share", aria_hidden="true")

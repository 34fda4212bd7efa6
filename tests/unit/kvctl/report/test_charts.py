"""Tests the geometry and labels of the report's SVG charts."""

from __future__ import annotations

import itertools
import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvctl.report import charts
from kvctl.report.model import Kind
from kvctl.report.scales import Linear, Log, Nines
from tests.support.reports import AT_MS, GET, PUT, Element, ParsedPage, histogram, over_time

DURATIONS = st.lists(st.integers(0, 10_000_000), min_size=1, max_size=300)


def points(path: str) -> list[tuple[float, float]]:
    """Return the points of an SVG path of straight lines."""
    return [(float(x), float(y)) for x, y in re.findall(r"(-?[\d.]+) (-?[\d.]+)", path)]


def blocks(path: str) -> list[tuple[float, float, float, float]]:
    """Return the (left, right, top, bottom) of each rectangle in an SVG path."""
    found = re.findall(r"M([\d.]+) ([\d.]+)V([\d.]+)H([\d.]+)V[\d.]+z", path)
    return [(float(left), float(right), float(top), float(bottom)) for left, bottom, top, right in found]


def area(page: ParsedPage, class_: str) -> Element:
    """Return the only path element with this class."""
    (found,) = page.all("path", class_)
    return found


@given(DURATIONS)
def test_percentile_line_is_monotonic_and_within_bounds(values_us: list[int]) -> None:
    """The line runs from the fastest request at 0 % to the slowest at the percentile 1 - 1/count."""
    made = histogram(values_us)
    across = Nines(3)
    line = points(charts.percentile_path(made, across, Log(10, 10_000_000), 200))
    assert line[0][0] == 0
    rarest = across.share(100 * (1 - 1 / made.count))
    assert line[-1] == pytest.approx(
        (1000 * rarest, 200 * (1 - Log(10, 10_000_000).share(made.max_us))), abs=0.01
    )
    for (x, y), (later_x, later_y) in itertools.pairwise(line):
        assert later_x >= x
        assert later_y <= y
    assert all(0 <= x <= 1000 and 0 <= y <= 200 for x, y in line)


def test_percentile_line_of_many_requests_is_short() -> None:
    """Points less than a pixel apart are dropped to keep the page small."""
    line = points(
        charts.percentile_path(histogram(range(100, 200_000, 3)), Nines(5), Log(10, 1_000_000), 240)
    )
    assert len(line) < 300


def test_percentile_chart_has_one_line_per_kind_except_subrequests() -> None:
    """The colour shows the operation and the dashes the consistency. The most frequent kind sets the axis."""
    eventual = Kind("put", "eventual")
    prepare = Kind("txn/prepare", "strong")
    page = ParsedPage(
        charts.percentile_chart({kind: histogram(range(1, 2001)) for kind in (PUT, eventual, prepare)})
    )
    lines = page.all("path", "line")
    assert [line.attributes["data-series"] for line in lines] == ["put strong", "put eventual"]
    assert [line.attributes.get("stroke-dasharray") for line in lines] == [None, "2 4"]
    assert all("o-put" in (line.attributes["class"] or "") for line in lines)
    assert [text.text for text in page.all("text") if "%" in text.text] == [
        "0 %",
        "50 %",
        "90 %",
        "99 %",
        "99.9 %",
    ]


def test_percentile_tooltip_omits_kinds_with_too_few_requests() -> None:
    page = ParsedPage(charts.percentile_chart({PUT: histogram([1000] * 5000), GET: histogram([500] * 100)}))
    tips = [hit.attributes["data-tip"] or "" for hit in page.all("rect", "hit")]
    assert tips[0] == "p50\no-put\tput strong\t1.0 ms\no-get\tget strong\t0.50 ms"
    assert next(tip for tip in tips if tip.startswith("p99.9")) == "p99.9\no-put\tput strong\t1.0 ms"


@pytest.mark.parametrize("values", [[], [7], [0], [1_000_000_000]])
def test_percentile_chart_handles_zero_or_one_request(values: list[int]) -> None:
    made = charts.percentile_chart({PUT: histogram(values)})
    assert "nan" not in made
    assert "inf" not in made
    assert ("No requests." in made) == (not values)
    assert len(ParsedPage(made).all("path", "line")) == len(values)


def test_ridge_has_the_shape_of_the_distribution() -> None:
    """The tallest bin fills the height, and lines mark the median and the p99."""
    made = histogram([1000] * 98 + [100_000] * 2)
    across = charts.ridge_axis([made])
    page = ParsedPage(charts.ridge(made, across, "puts", "o-put"))
    heights = [
        float(height) for height in re.findall(r"v-([\d.]+)", page.all("path")[0].attributes["d"] or "")
    ]
    assert heights == [charts.RIDGE_HEIGHT, 1.0]
    median, p99 = page.all("line")
    assert float((p99.attributes["x1"] or "").rstrip("%")) > float(
        (median.attributes["x1"] or "").rstrip("%")
    )
    assert charts.ridge(histogram([]), across, "puts", "o-put") == ""
    assert charts.ridge_axis([]).high > charts.ridge_axis([]).low


def test_stages_are_stacked_up_to_the_mean() -> None:
    page = ParsedPage(charts.stages_chart(over_time({"network": 1, "fsync": 3}), "puts"))
    ((left, right, network_top, network_bottom),) = blocks(area(page, "s-network").attributes["d"] or "")
    ((_, _, fsync_top, fsync_bottom),) = blocks(area(page, "s-fsync").attributes["d"] or "")
    assert (left, right) == (0, 1000)
    assert network_bottom == charts.HEIGHT
    assert fsync_bottom == network_top
    assert network_bottom - network_top == pytest.approx(charts.HEIGHT / 4)
    assert network_bottom - fsync_top == pytest.approx(charts.HEIGHT)
    assert [text.text for text in page.all("text")][:5] == ["0 ms", "1 ms", "2 ms", "3 ms", "4 ms"]


def test_interval_without_requests_is_a_gap() -> None:
    page = ParsedPage(charts.stages_chart(over_time({"fsync": 2}, None, {"fsync": 2}), "puts"))
    assert [(left, right) for left, right, *_ in blocks(area(page, "s-fsync").attributes["d"] or "")] == [
        (0, 333.33),
        (666.67, 1000),
    ]
    assert len(page.all("rect", "hit")) == 2


def test_stages_beyond_the_limit_share_a_layer() -> None:
    """The largest stages get their own layers, and the tooltip's figures still sum to the mean."""
    means = {f"stage{at}": 1.0 + at for at in range(charts.LAYERS_MAX + 3)}
    found = over_time(means)
    shown = charts.layers(found)
    assert shown[-1] == ""
    assert len(shown) == charts.LAYERS_MAX + 1
    assert "stage0" not in shown
    (hit,) = ParsedPage(charts.stages_chart(found, "puts")).all("rect", "hit")
    title, *lines = (hit.attributes["data-tip"] or "").split("\n")
    assert title == f"22:13:20.000Z · 10 requests · mean {sum(means.values()):.0f} ms"
    assert "s-rest\tother stages\t6.0 ms" in lines
    assert sum(float(line.split("\t")[2].removesuffix(" ms")) for line in lines) == sum(means.values())


def test_stages_chart_handles_zero_durations_and_no_requests() -> None:
    assert "nan" not in charts.stages_chart(over_time({"fsync": 0}), "puts")
    assert "No requests." in charts.stages_chart(replace(over_time({"fsync": 1}), intervals=[]), "puts")


def test_requests_strip_is_scaled_to_busiest_interval() -> None:
    found = over_time({"fsync": 1}, {"fsync": 1})
    found = replace(found, intervals=[found.intervals[0], replace(found.intervals[1], requests=5)])
    first, second = blocks(area(ParsedPage(charts.requests_strip(found)), "counts").attributes["d"] or "")
    assert first[3] - first[2] == charts.STRIP_HEIGHT
    assert second[3] - second[2] == charts.STRIP_HEIGHT / 2


def test_axis_labels_stay_inside_the_chart() -> None:
    """Every second label has the class "odd", so that narrow windows can hide it."""
    page = ParsedPage(charts.axis([(0, "a"), (0.25, "b"), (0.5, "c"), (1, "d")]))
    assert [text.attributes["text-anchor"] for text in page.all("text")] == [
        "start",
        "middle",
        "middle",
        "end",
    ]
    assert [text.text for text in page.all("text", "odd")] == ["b", "d"]


def test_time_marks_are_at_round_times() -> None:
    marks = charts.time_marks(AT_MS, AT_MS + 60_000)
    assert [words for _, words in marks][:2] == ["22:13:20", "22:13:30"]
    assert marks[1][0] == pytest.approx(Linear(0, 60).share(10))


def test_composition_lays_parts_end_to_end() -> None:
    page = ParsedPage(charts.composition([("s-fsync", "x", 0.5), ("s-network", "y", 0.25)], "what"))
    assert [(rect.attributes["x"], rect.attributes["width"]) for rect in page.all("rect")] == [
        ("0%", "50%"),
        ("50%", "25%"),
    ]


def test_long_axis_labels_near_an_edge_are_anchored_there() -> None:
    """In a narrow window, a centred timestamp at 95 % would extend beyond the page."""
    page = ParsedPage(
        charts.axis([(0.05, "22:26:40.000"), (0.5, "22:26:44.000"), (0.9485, "22:26:48.500"), (0.95, "1 s")])
    )
    assert [text.attributes["text-anchor"] for text in page.all("text")] == [
        "start",
        "middle",
        "end",
        "middle",
    ]

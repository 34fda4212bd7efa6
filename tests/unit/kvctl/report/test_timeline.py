"""Tests the report's availability timelines."""

from __future__ import annotations

from dataclasses import replace

from kvctl.availability.intervals import Interval
from kvctl.availability.model import NodeAvailability, Outage, figures
from kvctl.report import timeline
from tests.support.reports import AT_MS, Element, ParsedPage, availability

WINDOW = Interval(AT_MS, AT_MS + 60_000)


def node(
    *outages: Outage, observed: Interval = WINDOW, recovering: tuple[Interval, ...] = ()
) -> NodeAvailability:
    """Return the availability of a node with these outages."""
    return NodeAvailability("n1", "ACTIVE", figures([observed], outages), outages, (observed,), recovering)


def position(element: Element) -> tuple[str | None, str | None]:
    """Return the element's x position and width."""
    return element.attributes["x"], element.attributes["width"]


def test_node_line_shows_failures_stops_and_recovery() -> None:
    failed = Outage(Interval(AT_MS + 15_000, AT_MS + 30_000), reason="silent for 2 s")
    planned = Outage(Interval(AT_MS + 30_000, AT_MS + 36_000), planned=True)
    page = ParsedPage(
        timeline.node_line(
            node(failed, planned, recovering=(Interval(AT_MS + 36_000, AT_MS + 42_000),)), WINDOW
        )
    )
    assert [position(rect) for rect in page.all("rect", "failed")] == [("25%", "25%")]
    assert [position(rect) for rect in page.all("rect", "planned")] == [("50%", "10%")]
    assert [position(rect) for rect in page.all("rect", "recovering")] == [("60%", "10%")]
    assert [position(rect) for rect in page.all("rect", "up")] == [("0%", "25%"), ("60%", "40%")]
    tooltip = page.all("rect", "failed")[0].attributes["data-tip"]
    assert tooltip == "n1 down\n\t22:13:35.000Z – 22:13:50.000Z\t15.0 s\n\t\tsilent for 2 s"
    assert page.all("svg")[0].attributes["aria-label"] == "n1, 1 failure, 15.0 s in total"


def test_node_line_is_empty_before_first_observation() -> None:
    page = ParsedPage(timeline.node_line(node(observed=Interval(AT_MS + 30_000, AT_MS + 60_000)), WINDOW))
    assert [position(rect) for rect in page.all("rect", "up")] == [("50%", "50%")]


def test_node_line_draws_zero_length_outage() -> None:
    """An undetected restart has no width, but its border makes it visible."""
    page = ParsedPage(timeline.node_line(node(Outage(Interval(AT_MS + 30_000, AT_MS + 30_000))), WINDOW))
    assert [position(rect) for rect in page.all("rect", "failed")] == [("50%", "0%")]


def test_shard_line_shows_leaders_gaps_and_elections() -> None:
    """An election after a failure is marked as an error, and one after a start is not."""
    found = availability()
    page = ParsedPage(timeline.shard_line(found.shards[0], WINDOW, ["n1", "n2", "n3"]))
    assert [(*position(rect), rect.attributes["class"]) for rect in page.all("rect", "led")] == [
        ("0%", "25%", "led n-1"),
        ("26.67%", "73.33%", "led n-0"),
    ]
    assert [text.text for text in page.all("text")] == ["n2", "n1"]
    assert [position(rect) for rect in page.all("rect", "failed")] == [("25%", "1.67%")]
    assert [mark.attributes["x"] for mark in page.all("svg", "expected")] == ["0%"]
    assert [mark.attributes["x"] for mark in page.all("svg", "error")] == ["26.67%"]
    tooltip = page.all("svg", "error")[0].attributes["data-tip"] or ""
    assert tooltip.split("\n")[0] == "n1 became the leader of shard 0"
    assert "term 2, previous leader n2" in tooltip
    assert "1.0 s without a leader" in tooltip


def test_events_strip_is_clipped_to_window() -> None:
    """Without events in the window, or without availability data, there is no strip."""
    found = availability()
    page = ParsedPage(timeline.events_strip(found, AT_MS + 20_000, AT_MS + 40_000))
    assert [position(rect) for rect in page.all("rect", "failed")] == [("0%", "50%")]
    assert not page.all("svg", "mark")
    assert timeline.events_strip(found, AT_MS + 40_000, AT_MS + 50_000) == ""
    assert timeline.events_strip(None, AT_MS, AT_MS + 1) == ""


def test_outages_fit_into_the_events_strip() -> None:
    page = ParsedPage(timeline.events_strip(availability(), WINDOW.from_ms, WINDOW.to_ms))
    outage = page.all("rect", "failed")[0].attributes
    height = page.all("svg", "lane")[0].attributes["height"]
    assert float(outage["y"] or "") + float(outage["height"] or "") <= float(height or "")


def test_timelines_handle_zero_length_window() -> None:
    found = availability()
    instant = Interval(AT_MS, AT_MS)
    assert "nan" not in timeline.node_line(found.nodes[1], instant)
    assert "nan" not in timeline.shard_line(replace(found.shards[0], leaderships=()), instant, [])
    assert "nan" not in timeline.system_line(found.system, instant)

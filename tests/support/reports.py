"""Builds sample data for `kvctl report`, and parses the rendered HTML for assertions."""

from __future__ import annotations

import html.parser
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from kvcommon.histogram import Histogram
from kvctl.availability.intervals import Interval
from kvctl.availability.model import (
    Availability,
    Election,
    NodeAvailability,
    Outage,
    ShardAvailability,
    SystemAvailability,
    figures,
)
from kvctl.availability.outcomes import success_rates
from kvctl.report.model import Kind, Latency, LatencyBucket, OverTime, Report, Sources

AT_MS = 1_700_000_000_000
PUT = Kind("put", "strong")
GET = Kind("get", "strong")


def histogram(values_us: Iterable[int]) -> Histogram:
    made = Histogram()
    for value in values_us:
        made.record(value)
    return made


def over_time(*means_ms: dict[str, float] | None, requests: int = 10, step_ms: int = 1000) -> OverTime:
    """Return one interval per argument, with these mean stage durations.

    None is an interval without requests.
    """
    intervals = [
        LatencyBucket(AT_MS + place * step_ms, requests, {stage: ms * 1e6 for stage, ms in means.items()})
        for place, means in enumerate(means_ms)
        if means is not None
    ]
    return OverTime(
        step_ms, AT_MS, AT_MS + len(means_ms) * step_ms, intervals, {"sampled": requests * len(intervals)}
    )


def availability(node: str = "n2", why: str = "silent", leader: str = "n1") -> Availability:
    """Return one minute of availability data for three nodes and one shard.

    `node` leads the shard at first and is down from 15 s to 30 s. `leader` takes over at 16 s.
    """
    window = Interval(AT_MS, AT_MS + 60_000)
    outage = Outage(Interval(AT_MS + 15_000, AT_MS + 30_000), reason=why)
    gap = Outage(Interval(AT_MS + 15_000, AT_MS + 16_000), reason=why)
    names = sorted({node, leader, "n3"})
    outages = {name: (outage,) if name == node else () for name in names}
    nodes = tuple(
        NodeAvailability(name, "ACTIVE", figures([window], outages[name]), outages[name], (window,))
        for name in names
    )
    elections = (
        Election(0, 1, node, "", AT_MS, 900, "START"),
        Election(0, 2, leader, node, AT_MS + 16_000, 1000, "NODE_FAILED"),
    )
    led = ((node, Interval(AT_MS, AT_MS + 15_000)), (leader, Interval(AT_MS + 16_000, AT_MS + 60_000)))
    shard = ShardAvailability(0, leader, figures([window], [gap]), (gap,), (window,), elections, led)
    system = SystemAvailability(figures([window], [gap]), (gap,), (window,))
    return Availability(window, tuple(names), {}, 3, nodes, (shard,), system)


def report(**changes: Any) -> Report:
    """Return a report of a live cluster without slow requests. `changes` overrides its fields."""
    given: dict[str, Any] = {
        "sources": Sources(AT_MS, queried=["127.0.0.1:7401"], spans=100, requests=20),
        "cluster_id": "0123456789abcdef",
        "members": ["n1", "n2", "n3"],
        "window": (AT_MS, AT_MS + 60_000),
        "latency": Latency(
            AT_MS, {PUT: histogram(range(1000, 3000)), GET: histogram([500] * 100)}, {PUT: [], GET: []}
        ),
        "over_time": {PUT: over_time({"fsync": 2, "network": 1}, None, {"fsync": 4})},
        "availability": availability(),
        "outcomes": success_rates(
            {("put", "STRONG", "OK"): 1990, ("put", "STRONG", "NO_LEADER"): 10, ("get", "STRONG", "OK"): 100}
        ),
    }
    return Report(**given | changes)


@dataclass
class Element:
    """An element of a parsed HTML page."""

    name: str
    attributes: dict[str, str | None]
    text: str = ""
    """The text of the element and all its descendants."""

    @property
    def words(self) -> str:
        """The text with single spaces. Table cells are separated by a space too."""
        return " ".join(self.text.split())


@dataclass
class ParsedPage(html.parser.HTMLParser):
    """A parsed HTML page. Parsing asserts that the tags are properly nested."""

    elements: list[Element] = field(default_factory=list)

    def __init__(self, page: str) -> None:
        self.elements = []
        self._open: list[Element] = []
        super().__init__()
        self.feed(str(page))  # A `Markup` would escape the text that the parser concatenates with it.
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in ("td", "th"):
            self.handle_data(" ")
        made = Element(tag, dict(attrs))
        self.elements.append(made)
        if tag not in ("meta", "link", "br", "hr", "col", "img", "input"):
            self._open.append(made)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append(Element(tag, dict(attrs)))

    def handle_endtag(self, tag: str) -> None:
        assert self._open, f"</{tag}> has no opening tag"
        assert self._open.pop().name == tag

    def handle_data(self, data: str) -> None:
        for element in self._open:
            element.text += data

    def all(self, name: str = "", class_: str = "", **attributes: str) -> list[Element]:
        """Return the elements with this tag name, class and attributes.

        In attribute names, "_" stands for "-".
        """
        wanted = {key.rstrip("_").replace("_", "-"): value for key, value in attributes.items()}
        return [
            element
            for element in self.elements
            if (not name or element.name == name)
            and (not class_ or class_ in (element.attributes.get("class") or "").split())
            and all(element.attributes.get(key) == value for key, value in wanted.items())
        ]

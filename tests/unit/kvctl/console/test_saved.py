"""Tests that the report page is complete, self-contained and safe against markup injection."""

from __future__ import annotations

import base64
import hashlib
import re
from dataclasses import replace

import pytest

from kvcommon.histogram import summarize
from kvctl.availability.outcomes import success_rates
from kvctl.console.saved import saved_page
from kvctl.report import gather
from kvctl.report.model import Event, Kind, Latency, Report, SlowRequest, Sources
from kvctl.traces.critical_path import Part
from kvctl.traces.explain import Explanation
from kvctl.traces.latency import Row as StageRow
from kvctl.traces.request import Request
from kvctl.traces.store import TraceStore
from kvctl.traces.waterfall import Row
from tests.support.reports import AT_MS, PUT, ParsedPage, availability, histogram, over_time, report

EVIL = "<img src=x onerror=alert(1)>\"'&</script><script>alert(1)</script>\x00\x1b[2J\u202e"
SHOWN = EVIL.replace("\x00", "\\x00").replace("\x1b", "\\x1b").replace("\u202e", "\\u202e")


def page(made: Report) -> str:
    with TraceStore() as store:
        return saved_page(made, store)


def slow(rows: list[Row], name: str = "put", node: str = "n1", error: str = "") -> SlowRequest:
    """Return a slow request with these waterfall rows."""
    request = Request(
        "ab" * 16,
        "cd" * 8,
        name,
        "strong",
        node,
        3,
        AT_MS * 10**6,
        50_000_000,
        "slow",
        error,
        1,
        True,
        False,
        "",
        "",
        0,
    )
    explanation = Explanation("ab" * 16, name, node, 50_000_000, None, error, (), ())
    return SlowRequest(
        request, explanation, {Part("fsync", node): 40_000_000, Part(name, node): 10_000_000}, rows, 7
    )


def evil() -> Report:
    """Return a report in which every externally supplied string is an injection attempt."""
    kind = Kind(EVIL, EVIL)
    values = histogram([1000])
    return Report(
        Sources(AT_MS, files=[EVIL], queried=[EVIL], unreachable={EVIL: EVIL}, corrupt_lines=1),
        cluster_id=EVIL,
        members=[EVIL],
        window=(AT_MS, AT_MS + 60_000),
        latency=Latency(None, {kind: values}, {kind: [StageRow(EVIL, EVIL, EVIL, summarize(values))]}),
        over_time={kind: replace(over_time({EVIL: 1.0}), sampled_by={EVIL: 1})},
        slowest=[slow([Row(0, EVIL, EVIL, 0, 5, 5, False, True, EVIL)], EVIL, EVIL, EVIL)],
        slowest_of_all=1,
        availability=replace(availability(EVIL, EVIL, EVIL), missing={EVIL: EVIL}),
        outcomes=success_rates({(EVIL, EVIL, EVIL): 1}),
        outcomes_of_clients=success_rates({(EVIL, EVIL, EVIL): 1}),
    )


def evil_files() -> Report:
    """Return a variant of `evil()` that comes from trace files only."""
    event = Event(AT_MS, 5, EVIL, EVIL, 3, EVIL)
    return replace(
        evil(),
        cluster_id="",
        availability=None,
        outcomes=(),
        outcomes_of_traces=evil().outcomes,
        events=[event],
    )


@pytest.mark.parametrize("made", [evil, evil_files])
def test_page_escapes_hostile_names(made: object) -> None:
    """The names stay readable and inject no element, event handler, URL or style."""
    parsed = ParsedPage(page(made()))  # type: ignore[operator]
    assert parsed.all("img") == parsed.all("script") == []
    for element in parsed.elements:
        names = set(element.attributes)
        assert not {name for name in names if name.startswith("on")}
        assert not names & {"style", "src", "srcset", "action", "formaction", "xlink:href"}
        assert (element.attributes.get("href") or "#").startswith("#")
        assert not re.search(r"[^\w -]", element.attributes.get("class") or "")
    assert len(parsed.all("style")) == 1
    shown = parsed.all("body")[0].text
    assert shown.count(SHOWN) > 20
    assert not re.search("[\x00\x1b\u202e]", shown)


def test_page_allows_only_its_own_style() -> None:
    """The Content-Security-Policy forbids everything else, and its hashes match the inline content."""
    parsed = ParsedPage(page(report()))
    (policy,) = parsed.all("meta", http_equiv="Content-Security-Policy")
    rules = dict(rule.strip().split(" ", 1) for rule in (policy.attributes["content"] or "").split(";"))

    def hash_of(name: str) -> str:
        (element,) = parsed.all(name)
        return f"'sha256-{base64.b64encode(hashlib.sha256(element.text.encode()).digest()).decode()}'"

    assert rules == {
        "default-src": "'none'",
        "style-src": hash_of("style"),
        "base-uri": "'none'",
        "form-action": "'none'",
    }


def test_page_references_no_external_resources() -> None:
    content = page(report(slowest=[slow([Row(0, "Put", "n1", 0, 5, 5, False, False, "")])], slowest_of_all=1))
    assert not re.search(r"https?:|//[a-z]|url\(|@import|fetch\(|XMLHttp|innerHTML|eval\(", content)


def test_page_without_cluster_explains_missing_data() -> None:
    shown = ParsedPage(
        page(
            Report(
                Sources(AT_MS, files=["a.jsonl"], spans=5, requests=1),
                latency=Latency(None, {PUT: histogram([1000])}, {PUT: []}),
                outcomes_of_traces=success_rates({("put", "STRONG", "OK"): 1}),
            )
        )
    )
    text = shown.all("main")[0].text
    assert "Trace files do not record when nodes were up." in text
    assert "no success rate is shown" in text
    assert "a.jsonl" in text
    assert "uptime" not in text
    assert "Success rate" not in [header.text for header in shown.all("th")]


@pytest.mark.parametrize("asked", [[], ["127.0.0.1:7401"]])
def test_empty_page_has_placeholder_in_each_section(asked: list[str]) -> None:
    parsed = ParsedPage(page(Report(Sources(AT_MS, queried=asked))))
    assert len(parsed.all("div", "empty")) == 4
    assert "nan" not in parsed.all("main")[0].text


def test_page_names_unreachable_nodes() -> None:
    """The findings name the node, and the last section gives the reason."""
    parsed = ParsedPage(
        page(report(sources=Sources(AT_MS, queried=["x"], unreachable={"n3": "connection refused"})))
    )
    assert "n3 did not respond" in parsed.all(id="findings")[0].text
    assert "Missing: n3: connection refused" in parsed.all(id="about")[0].text


@pytest.mark.thorough
def test_page_with_a_hundred_long_traces_is_below_three_megabytes() -> None:
    """The traces have long names and the maximum number of rows."""
    each = gather.TOTAL_ROWS_MAX // 100
    rows = [
        Row(at % 9, f"kvapi.v1.KV/operation-{at:06}", "node-12", at * 997, 1234567, at % 2, True, True, "")
        for at in range(each)
    ]
    content = page(report(slowest=[slow(rows) for _ in range(100)], slowest_of_all=100))
    assert 1_000_000 < len(content.encode()) < 3_000_000


def test_waterfall_fades_rows_off_the_critical_path() -> None:
    """A parent is on the critical path if one of its children is."""
    rows = [
        Row(0, "kvapi.v1.KV/Put", "n1", 0, 100, 0, False, False, ""),
        Row(1, "wal_write", "n1", 0, 60, 60, False, False, ""),
        Row(1, "append", "n2", 0, 90, 0, False, True, "LOST"),
    ]
    parsed = ParsedPage(page(report(slowest=[slow(rows)], slowest_of_all=1, availability=None)))
    classes = [row.attributes["class"] for row in parsed.all("tr") if row.attributes.get("class")]
    assert classes == ["d0", "d1", "d1 off"]
    (write,) = parsed.all("rect", "s-wal-write")
    assert (write.attributes["x"], write.attributes["width"]) == ("0.0%", "60.0%")
    assert "∥ append LOST" in parsed.all("table", "waterfall")[0].text
    assert "7 more spans with the least impact are not drawn." in parsed.all("details", "slow")[0].text


def test_page_has_a_section_for_every_link() -> None:
    parsed = ParsedPage(page(report()))
    ids = [element.attributes["id"] for element in parsed.elements if "id" in element.attributes]
    assert len(ids) == len(set(ids))
    assert {link.attributes["href"] for link in parsed.all("a")} <= {f"#{id_}" for id_ in ids}


def test_page_of_a_cluster_shows_its_figures() -> None:
    parsed = ParsedPage(page(report()))
    assert {
        name.text: value.text for name, value in zip(parsed.all("dt"), parsed.all("dd"), strict=True)
    } == {
        "Requests": "2,100",
        "Answered": "99.5 %",
        "Traced requests": "20",
        "All shards available": "98.3 %",
        "Node failures": "1",
        "Planned stops": "0",
    }
    assert parsed.all("h1")[0].text == "Cluster 0123456789abcdef, 3 nodes"
    rows = [row.words for row in parsed.all("tr")]
    assert "put strong 99.5 % 1,990 10 OK 1,990 NO_LEADER 10" in rows
    assert any(row.startswith("n2 ") and row.endswith(" 75 % 1 45.0 s 15.0 s 15.0 s") for row in rows)
    assert [event.words for event in parsed.all("li", "bad") + parsed.all("li", "warning")] == [
        "2023-11-14 22:13:35 n2 failed, and was down for 15.0 s.",
        "2023-11-14 22:13:36 n1 became the leader of shard 0 after 1.0 s: the previous leader failed.",
    ]

"""Tests the console's views with data at their limits, and with changes that fail halfway."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlencode

import pytest

from kvapi.v1.observability_pb2 import ActivityCounts, ActivityResponse
from kvctl.activity.top import merge
from kvctl.availability.intervals import Interval
from kvctl.cli.errors import error_for_reason
from kvctl.cli.time_args import Bounds
from kvctl.console import keys
from kvctl.console.app import Visit
from kvctl.console.feed import Reading
from kvctl.console.latency import Traces
from kvctl.console.rendering import url
from kvctl.console.saved import saved_page
from kvctl.console.sources import without_lock_scans
from kvctl.console.timeline import timeline_of
from kvctl.traces.read import ReadStatus
from kvctl.traces.store import TraceStore
from tests.support.reports import AT_MS, ParsedPage, availability, report
from tests.support.synthetic_traces import Scene, slow_put, trace_id_of, usual_puts

MARKUP = "<img src=x hx-get=x>\"' hx-post=x \u202e"


def visit(view: Callable[[Visit], Any], query: str, form: bytes = b"", **sources: Any) -> str:
    """Return the page that a view makes of these sources."""
    request: Any = SimpleNamespace(
        scope={"query_string": query.encode(), "path": "/page"}, headers={}, method="POST" if form else "GET"
    )
    given: Any = SimpleNamespace(
        cluster=None, controls=None, may_write=True, has_files=True, namespace=b"", **sources
    )
    return bytes(Visit(given, "", request, form).respond(view).body).decode()


def test_deep_json_is_not_blown_up_by_its_indentation() -> None:
    text = "[" * 200 + "1," * 1000 + "1" + "]" * 200
    assert keys.shown(text.encode()) == ("JSON", text, False)


def test_page_of_large_values_reads_only_a_few_of_them() -> None:
    value = bytes(1_500_000)
    names = [b"%02d" % number for number in range(60)]

    def range_page(*, start: bytes, **_: Any) -> Any:
        items = [SimpleNamespace(key=name, value=value) for name in names if name >= start][:2]
        return SimpleNamespace(items=items, next_page_token=b"more")

    client: Any = SimpleNamespace(range_page=range_page)
    listing = keys.browse(client, b"", b"", "strong")
    assert ([entry.key for entry in listing.entries], listing.next_start) == (names[:4], b"03\0")


def test_next_page_continues_behind_deleted_keys() -> None:
    def range_page(*, page_token: bytes, **_: Any) -> Any:
        scanned = int(page_token or 0) + 1
        return SimpleNamespace(items=[], next_page_token=b"%d" % scanned * (scanned < keys.CALLS_MAX + 5))

    cluster = SimpleNamespace(
        client=lambda: nullcontext(SimpleNamespace(range_page=range_page)),
        health=SimpleNamespace(read=Reading),
    )
    first = ParsedPage(visit(Visit.keys, "", require_cluster=lambda: cluster))
    (link,) = [link.attributes["href"] or "" for link in first.all("a") if link.text == "Next page"]
    assert "Next page" not in visit(Visit.keys, link.partition("?")[2], require_cluster=lambda: cluster)


@pytest.mark.parametrize("prefix", [b"a/", b"\\xff/", "é/".encode(), b"\xff/", b"a\n/", b"\0"])
def test_fields_of_the_key_browser_send_back_the_bytes_of_their_prefix(prefix: bytes) -> None:
    asked: list[bytes] = []

    def range_page(*, prefix: bytes, **_: Any) -> Any:
        asked.append(prefix)
        return SimpleNamespace(items=[], next_page_token=b"")

    client = SimpleNamespace(range_page=range_page, get=lambda key, **_: asked.append(key))
    cluster = SimpleNamespace(client=lambda: nullcontext(client), health=SimpleNamespace(read=Reading))
    page = ParsedPage(visit(Visit.keys, urlencode({"prefix": prefix}), require_cluster=lambda: cluster))
    for view, field in zip((Visit.keys, Visit.key), page.all("input"), strict=True):
        query = urlencode({field.attributes["name"] or "": field.attributes["value"]})
        result = visit(view, query, require_cluster=lambda: cluster)
    assert asked == [prefix] * 3
    (editor,) = ParsedPage(result).all("form")
    assert editor.attributes["action"] == url("key", key=prefix)


@pytest.mark.parametrize(("reads", "writes", "is_listed"), [(5, 0, False), (5, 1, True), (500, 0, True)])
def test_activity_leaves_out_only_the_reads_that_list_the_locks(
    reads: int, writes: int, is_listed: bool
) -> None:
    counts = ActivityCounts(reads=reads, writes=writes)
    response = ActivityResponse(window_ms=10_300, total=counts)
    response.keys.add(key=b"lock/{", is_prefix=True, counts=counts)
    top = without_lock_scans(merge([response], shards=2, limit=8))
    assert (bool(top.busiest), bool(top.total.accesses)) == (is_listed, is_listed)


@pytest.mark.parametrize("sampled", [0, 4, 5])
def test_slow_requests_are_explained_however_few_were_sampled(sampled: int) -> None:
    with TraceStore() as store:
        store.add([*usual_puts(sampled), *usual_puts(6, 100, slow_put())])
        feed = SimpleNamespace(
            read=lambda *_: Reading(
                Traces(store, threading.Lock(), Bounds(), ReadStatus(), None, None, None, True)
            )
        )
        pages = [
            visit(Visit.latency, "", traces=defaultdict(lambda: feed)),
            visit(Visit.trace, f"id={trace_id_of(100)}", traces=defaultdict(lambda: feed)),
        ]
    for page in pages:
        assert ("waiting for fsync on n2" in page, "(usually" in page) == (True, sampled == 5)


@pytest.mark.parametrize(
    ("reason", "title"), [("NO_LEADER", "That did not work"), ("OUTCOME_UNKNOWN", "The outcome is unknown")]
)
def test_prefix_delete_that_fails_halfway_says_how_many_keys_are_gone(reason: str, title: str) -> None:
    def delete_prefix(prefix: bytes, on_progress: Callable[[int], object] = bool, **_: Any) -> int:
        on_progress(1000)
        raise error_for_reason(reason, "shard 1 has failed")

    client = SimpleNamespace(count=lambda **_: 1500, delete_prefix=delete_prefix)
    cluster = SimpleNamespace(client=lambda: nullcontext(client))
    page = visit(
        Visit.delete, "prefix=p", b"count=1500", require_cluster=lambda: cluster, check_cluster=lambda: None
    )
    assert (title in page, "1,000 keys had been deleted" in page) == (True, True)


@pytest.mark.parametrize("end_ms", [0, 90, 1e10], ids=["no duration", "usual", "months"])
def test_views_of_traces_show_hostile_spans_as_text(end_ms: float) -> None:
    spans = usual_puts(6) if end_ms else []
    for number in range(500, 506):
        scene = Scene(trace_id_of(number))
        named = dict.fromkeys(("user__name", "error__type", "kvnode__consistency"), MARKUP)
        server = scene.server(MARKUP, 0, end_ms, None, MARKUP, kvnode__request__size=MARKUP, **named)
        scene.stages(server, MARKUP, 0, {MARKUP: end_ms})
        spans += scene.spans
    with TraceStore() as store:
        store.add(spans)
        reading = Reading(Traces(store, threading.Lock(), Bounds(), ReadStatus(), None, None, None, True))
        feed = SimpleNamespace(read=lambda *_: reading)
        pages = [
            visit(Visit.latency, "", traces=defaultdict(lambda: feed)),
            visit(Visit.trace, f"id={trace_id_of(500)}", traces=defaultdict(lambda: feed)),
            saved_page(report(), store),
        ]
    for page in map(ParsedPage, pages):
        assert not [one for one in page.elements if {"hx-get", "hx-post"} & set(one.attributes)]
        text = page.all("main")[0].text
        assert ("That did not work" in text, "\u202e" in text) == (False, False)
        assert "<img src=x" in text or not end_ms


def test_timeline_places_an_outage_and_the_leaders_and_survives_an_empty_window() -> None:
    found = availability()
    timeline = timeline_of(found)
    (lane,) = [lane for lane in timeline.nodes if lane.name == "n2"]
    assert [segment[:3] for segment in lane.segments] == [(0, 100, "up"), (25, 25, "failed")]
    assert [(round(one.start), round(one.width), one.style) for one in timeline.shards[0].segments] == [
        (0, 25, "n-1"),
        (27, 73, "n-0"),
        (25, 2, "failed"),
    ]
    assert timeline_of(replace(found, window=Interval(AT_MS, AT_MS))).nodes

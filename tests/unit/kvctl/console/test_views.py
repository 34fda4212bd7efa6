"""Tests the view models that the pages against a real cluster do not reach in every case."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from importlib.resources import files
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2
from kvapi.v1.observability_pb2 import HistoryResponse
from kvctl.cli.time_args import Bounds
from kvctl.console import keys
from kvctl.console.charts import cluster_charts
from kvctl.console.feed import Reading
from kvctl.console.latency import Area, analyse, trace_view
from kvctl.console.overview import headline_of, nodes_of
from kvctl.console.rendering import TEMPLATES
from kvctl.health import Examination, evaluate_health
from kvctl.history import ClusterHistory
from kvctl.traces.related import Related
from kvctl.traces.store import TraceStore
from tests.support.histories import START_MS, interval_at
from tests.support.reports import ParsedPage
from tests.support.synthetic_traces import Scene, slow_put, trace_id_of, usual_puts


class SortedKeys:
    """Serves range reads from a list, and counts the keys that it returns."""

    def __init__(self, names: list[bytes]) -> None:
        self.names = sorted(names)
        self.returned = 0

    def range_page(self, *, prefix: bytes, start: bytes, limit: int, **_: Any) -> Any:
        found = [name for name in self.names if name.startswith(prefix) and name >= start]
        self.returned += len(found[:limit])
        items = [SimpleNamespace(key=name, value=b"") for name in found[:limit]]
        return SimpleNamespace(items=items, next_page_token=b"more" * (len(found) > limit))


def test_browsing_lists_every_key_and_folder_once_and_skips_the_content_of_folders() -> None:
    folders = [b"p/%02d/" % number for number in range(40)]
    plain = [b"p/", b"p/050", b"p/05.", *(b"p/k%03d" % number for number in range(120))]
    store: Any = SortedKeys(
        [b"other", *plain, *(folder + b"%d" % at for folder in folders for at in range(200))]
    )
    listed: list[bytes] = []
    start: bytes | None = b""
    while start is not None:
        page = keys.browse(store, b"p/", start, "strong")
        listed += [entry.key for entry in page.entries]
        start = page.next_start
    assert listed == sorted(folders + plain)
    assert store.returned < len(store.names) / 10


@pytest.mark.parametrize(
    ("value", "kind", "text"),
    [
        (b'{"a":[1]}', "JSON", '{\n  "a": [\n    1\n  ]\n}'),
        (b'{"a":1,"a":2}', "JSON", '{\n  "a": 1,\n  "a": 2\n}'),
        (b"[0.10000000000000000001]", "JSON", "[\n  0.10000000000000000001\n]"),
        (rb'["\u00e9"]', "JSON", '[\n  "é"\n]'),
        (b"[" * 5000, "text", "[" * 5000),
        (b"12", "text", "12"),
        (b"\xffA", "binary", f"00000000  {'ff 41':47}  .A"),
    ],
    ids=["JSON", "repeated name", "long number", "escape", "deep", "number", "binary"],
)
def test_value_is_shown_without_changing_its_content(value: bytes, kind: str, text: str) -> None:
    assert keys.shown(value) == (kind, text, False)


def test_value_that_a_text_field_would_alter_is_not_edited_as_text() -> None:
    assert [keys.plain_text(value) for value in (b"a\r\n", b"\0", b"\xff", b"a\n")] == [
        None,
        None,
        None,
        "a\n",
    ]


def test_selection_is_distinguished_by_user_and_size() -> None:
    recorded = {"user.name": "importer", "kvnode.request.size": 5000}
    slow = [
        replace(span, attributes={**span.attributes, **recorded}) for span in usual_puts(10, 100, slow_put())
    ]
    with TraceStore() as store:
        store.add([*usual_puts(40), *slow])
        found = analyse(store, {}, Area(min_ms=20), 1)
    assert found is not None
    assert [(trait.name, trait.value, trait.share, trait.share_of_others) for trait in found.traits] == [
        ("size", "4.0 KiB to 16.0 KiB", 1, 0),
        ("user", "importer", 1, 0),
    ]
    assert found.waits[0].description == "waiting for fsync on n2"
    assert sum(cell.requests for cell in found.heat_map.cells) == 50


def test_incident_is_compared_with_the_random_sample_and_not_with_itself() -> None:
    """Every slow request leaves a trace, so an incident soon makes up most of the traces."""
    slow = [
        replace(span, attributes={**span.attributes, "user.name": "importer"})
        for span in usual_puts(40, 100, slow_put())
    ]
    with TraceStore() as store:
        store.add([*usual_puts(10), *slow])
        found = analyse(store, {}, Area(), 1)
    assert found is not None
    assert found.selected >= 40
    assert [trait.value for trait in found.traits] == ["importer"]


def test_participant_that_refused_a_call_has_the_shard_of_its_caller() -> None:
    scene = Scene()
    txn = scene.add("KV/Txn", 0, 9, node="n1", kind="server", kvnode__operation="txn")
    call = scene.add("prepare", 1, 8, txn, node="n1", kvnode__stage="prepare", kvnode__shard=5)
    scene.add("Peer/Prepare", 2, 3, call, node="n2", kind="server")
    with TraceStore() as store:
        store.add(scene.spans)
        view = trace_view(store, scene.trace_id, "")
    assert [(span.node, shard) for span, shard in view.participants] == [("n1", None), ("n2", 5)]
    views: Any = TEMPLATES.get_template("latency_views.html").module
    assert "prepare shard 5" in ParsedPage(views.waterfall(view.requests[0])).all("table")[0].words


def test_group_commit_that_two_traces_have_recorded_is_listed_once() -> None:
    scenes = [Scene(trace_id_of(number)) for number in range(3)]
    write = scenes[0].add("wal_write", 0, 5, node="n1", kvnode__batch__id="n1/1/7")
    copies = [
        scene.add("kvnode.wal_batch", 0, 5, node="n1", kvnode__batch__id="n1/1/7") for scene in scenes[1:]
    ]
    assert len(Related(copies).of([write])) == 1


def test_rates_of_only_some_nodes_are_marked_and_a_gap_interrupts_the_line() -> None:
    def response(*times_s: int) -> HistoryResponse:
        intervals = [interval_at(at_s, failed=10) for at_s in times_s]
        return HistoryResponse(step_ms=5000, at_ms=START_MS + 30_000, intervals=intervals)

    found = cluster_charts(ClusterHistory(Bounds(), {"n1": response(0, 5, 20, 25), "n2": response(0, 20)}))
    requests, errors, latency = found.charts
    assert requests.lines == {
        "requests": [24, None, None, 24, None],
        "some nodes only": [None, 12, None, None, 12],
    }
    assert (errors.figure, errors.remark) == ("2.0", "unanswered per second on 1 of 2 nodes, now")
    assert (latency.figure, found.incomplete) == ("2.0 ms", ["n2"])


def test_two_equally_slow_disks_are_not_green() -> None:
    names = ["n1", "n2"]
    topology = cluster_pb2.TopologyResponse(members=[{"name": name} for name in names])
    statuses = {
        name: cluster_pb2.StatusResponse(node={"name": name, "state": message_pb2.NODE_STATE_ACTIVE})
        for name in names
    }
    for name, severity, problems in (("n1", 2, 0), ("n2", 20, 1)):
        statuses[name].episodes.add(cause="EPISODE_CAUSE_DISK", description="a slow disk", severity=severity)
        health = evaluate_health(topology, statuses)
        headline = headline_of(Reading(Examination(topology, statuses, health)))
        assert (headline.tone, headline.label, headline.sentence) == (
            "warning",
            "Slow",
            f"{name} has a slow disk.",
        )
        assert (len(health.problems), len(health.warnings)) == (problems, 1)


def test_overview_shows_zones_degraded_nodes_and_progress() -> None:
    names = ["n10", "n2"]
    topology = cluster_pb2.TopologyResponse(
        members=[{"name": name} for name in names], shards=[{"replicas": names}]
    )
    statuses = {
        name: cluster_pb2.StatusResponse(node={"name": name, "state": message_pb2.NODE_STATE_ACTIVE})
        for name in names
    }
    statuses["n2"].shards.add(role=kv_pb2.ROLE_LEADER, leader="n2")
    statuses["n2"].snapshots.add(follower="n10", sent_rows=1, total_rows=4, remaining_ms=3000)
    statuses["n10"].node.degraded = "its disk is slow: a write takes 1 s"
    placement = cluster_pb2.NodesResponse(
        nodes=[{"member": {"name": name}, "zone": "east"} for name in names]
    )
    placement.nodes[0].arriving.append(0)
    placement.waits_for = "n10 is unhealthy"
    examination = Examination(topology, statuses, evaluate_health(topology, statuses))
    headline = headline_of(Reading(examination))
    assert headline.sentence == "n10 is degraded, because its disk is slow."
    assert headline.advice.startswith(
        "A write takes 1 s. A degraded node gives up its leaderships; check its"
    )
    views: Any = TEMPLATES.get_template("cluster_views.html").module
    nodes = nodes_of(examination, placement)
    assert [row.words for row in ParsedPage(views.transfers(nodes)).all("tr")[1:]] == [
        "Shard 0: snapshot from n2 to n10 25 % 3.0 s left",
        "Shard 0 moves to n10 in progress",
        "The next move waiting n10 is unhealthy",
    ]
    zone, first, second = (row.words for row in ParsedPage(views.node_table(nodes)).all("tr")[1:])
    assert (zone, first.split()[0]) == ("Zone east 2 nodes, 1 leader", "n2")
    assert "Active, degraded its disk is slow" in second


def test_browser_libraries_are_unmodified() -> None:
    vendor = files("kvctl.console") / "static" / "vendor"
    pinned = dict(reversed(line.split()) for line in (vendor / "SHA256SUMS").read_text().splitlines())
    libraries = [file for file in vendor.iterdir() if file.name.endswith((".js", ".css"))]
    assert {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in libraries} == pinned

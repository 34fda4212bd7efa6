"""Tests storing, filtering and aggregating spans in `TraceStore`."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvapi.v1.observability_pb2 import HistoryResponse
from kvctl.cli.errors import CliError
from kvctl.cli.time_args import Bounds, Period
from kvctl.history import ClusterHistory
from kvctl.trace_sources import Filter, build_filter, parse_condition, split
from kvctl.traces.baseline import baseline_of
from kvctl.traces.diff import compare
from kvctl.traces.read import ReadStatus, decode
from kvctl.traces.store import TraceStore
from tests.support.histories import interval_at
from tests.support.synthetic_traces import (
    MS,
    TRACE,
    Follower,
    Put,
    Scene,
    slow_put,
    trace_id_of,
    usual_puts,
)


@pytest.fixture
def store() -> Iterator[TraceStore]:
    """Provide a store with 30 typical puts and one slow put."""
    with TraceStore() as opened:
        opened.add([*usual_puts(30), *slow_put().scene().spans])
        yield opened


def chosen(store: TraceStore, found: Filter) -> list[str]:
    """Return the first four digits of the trace id of each request that matches the filter."""
    return sorted(request.trace_id[:4] for request in store.requests(found.where, found.parameters))


def test_spans_round_trip_through_store() -> None:
    scene = slow_put().scene()
    scene.add("x", 0, 1, failed=True, links=scene.spans[:2], a=["n1", 2], b=0.5, c=True, d=None, e="é\x1b'")
    with TraceStore() as store:
        store.add(scene.spans)
        ids = {span.span_id: span for span in scene.spans}
        trace = store.trace(TRACE)
        assert {node.span.span_id: node.span for node in trace.walk() if not node.derived} == ids


def test_store_deduplicates_spans(store: TraceStore) -> None:
    """`add` returns the number of new spans."""
    spans = slow_put().scene(trace_id_of(99)).spans
    assert store.add([*spans, *spans]) == len(spans)
    assert store.add(spans) == 0
    assert store.count() == 32


def test_request_row_combines_client_and_server_spans(store: TraceStore) -> None:
    request = store.requests(limit=1)[0]
    assert (request.trace_id, request.operation, request.consistency) == (TRACE, "put", "strong")
    assert (request.node, request.shard, request.sampled_by, request.error) == ("n1", 3, "slow", "")
    assert (request.duration_ns, request.by_client, request.attempts) == (round(52.22 * MS), True, 1)
    assert (request.worst_stage, request.worst_node, request.worst_ns) == ("fsync", "n2", round(41.6 * MS))


def test_store_finds_trace_by_id_prefix(store: TraceStore) -> None:
    """The match ignores case, and an ambiguous prefix lists some of the candidates."""
    assert store.trace("4BF9").trace_id == TRACE
    with pytest.raises(CliError, match=r"no trace id starts with '4bf8'"):
        store.trace("4bf8")
    with pytest.raises(CliError, match=r"several trace ids start with '0000000': 00000001\d{5}, .*, …"):
        store.trace("0000000")
    with pytest.raises(CliError):
        store.trace("")


def test_typical_durations_are_medians_of_sampled_requests(store: TraceStore) -> None:
    """The request that was traced because it was slow does not count.

    A stage counts with its time on the critical path, which is 0 for a request that did not wait for it.
    """
    typical = store.typical("put", "strong")
    assert typical is not None
    assert typical.count == 30
    assert typical.duration_ns == pytest.approx(1.23 * MS, rel=0.01)
    assert typical.stages_ns["admission"] == 0.1 * MS
    assert typical.stages_ns.get("lock_wait", 0) == 0
    assert store.typical("put", "eventual") is None
    assert store.typical("put", "strong", by_client=False) is None


def test_typical_falls_back_to_the_requests_that_were_not_traced_for_being_slow() -> None:
    """At least five requests are needed. Slow ones would make a slow disk look usual."""
    for reason, count, usual in (("", 4, None), ("", 5, 5), ("slow", 5, None)):
        put = replace(slow_put(), attributes={"kvnode__sampled_by": reason})
        with TraceStore() as store:
            for number in range(count):
                store.add(put.scene(trace_id_of(number)).spans)
            typical = store.typical("put", "strong")
            assert (typical.count if typical else None) == usual


def test_store_sums_critical_paths_by_stage_and_node(store: TraceStore) -> None:
    parts = store.paths("sampled_by = 'sampled'")
    assert sum(part["share"] for part in parts) == pytest.approx(1)
    assert parts[0] == {
        "stage": "fsync",
        "node": "n1",
        "share": pytest.approx(0.34, abs=0.01),
        "mean_ns": pytest.approx(0.42 * MS, rel=0.01),
        "frequency": 1.0,
        "requests": 30,
    }


def test_store_links_a_trace_to_others(store: TraceStore) -> None:
    """A write finds its group commit, which has its own trace and is not a request."""
    commit = Scene(trace_id_of(77)).add("kvnode.wal_batch", 4, 6, node="n1", kvnode__batch__id="n1/3/871")
    store.add([commit])
    assert store.trace(TRACE).related == [commit]
    assert store.count("background") == 1
    assert commit.trace_id not in {request.trace_id for request in store.requests("not background")}


def test_slowest_includes_several_requests_of_one_trace(store: TraceStore) -> None:
    scene = Scene(trace_id_of(50))
    handler = scene.add("GET /", 0, 300)
    scene.client("Get", 0, 100, handler)
    scene.client("Get", 100, 290, handler)
    store.add(scene.spans)
    assert [round(node.duration_ns / MS) for _, node in store.slowest(limit=3)] == [190, 100, 52]


def test_command_line_filters_are_combined_with_and(store: TraceStore) -> None:
    failed = Scene(trace_id_of(0xFFFF0000))
    failed.server(
        "Get", 0, 2, None, "n3", error__type="NO_LEADER", kvnode__sampled_by="failed", kvnode__shard=5
    )
    store.add(failed.spans)
    assert chosen(store, build_filter(operation="GET")) == ["ffff"]
    assert chosen(store, build_filter(sampled_by="slow")) == ["4bf9"]
    assert chosen(store, build_filter(node="n3")) == ["ffff"]
    assert chosen(store, build_filter(min_ms=1.5)) == ["4bf9", "ffff"]
    assert chosen(store, build_filter(errors=True)) == ["ffff"]
    assert chosen(store, build_filter(where="shard=5,operation=get")) == ["ffff"]
    assert chosen(store, build_filter(where="shard in (4, 5) or duration_ns > 50e6")) == ["4bf9", "ffff"]
    assert chosen(store, build_filter(where="shard=5", min_ms=3)) == []
    assert len(chosen(store, build_filter(bounds=Period("2023-11-14T22:13:20.100Z").bounds()))) == 21
    assert chosen(store, build_filter(bounds=Period("1h").bounds())) == []
    store.add([Scene(trace_id_of(0xEEEE0000)).add("kvnode.election", 0, 900, node="n2")])
    assert chosen(store, build_filter(background=True)) == ["eeee"]
    assert chosen(store, build_filter(min_ms=500)) == []


def test_invalid_sql_filter_reports_duckdb_error_on_one_line(store: TraceStore) -> None:
    with pytest.raises(CliError, match='column "bla" not found') as raised:
        store.requests(build_filter(where="bla > 3").where)
    assert "\n" not in raised.value.message
    assert parse_condition("node=n1,shard=3") == ("node::varchar = ? and shard::varchar = ?", "n1", "3")
    assert parse_condition("node = 'n1'") == ("node = 'n1'",)


def test_arguments_are_split_into_trace_ids_and_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An existing path is a file even if its name looks like a trace id."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "beef").touch()
    assert split(["4bf9", "beef", "a.jsonl", "d/e"]) == (
        ["4bf9"],
        [Path("beef"), Path("a.jsonl"), Path("d/e")],
    )
    with pytest.raises(CliError, match="'traces' is neither a trace id nor a file"):
        split(["traces"])


def test_samples_of_two_leaders_reveal_differing_stage() -> None:
    """n2 has a slow disk."""
    with TraceStore() as store:
        store.add(usual_puts(40))
        followers = {"n1": Follower(), "n3": Follower(fsync=0.6, quorum=False)}
        store.add(usual_puts(40, first=100, put=Put(leader="n2", fsync=9, followers=followers)))
        first, second = (store.samples(*_where(f"node=n{number}")) for number in (1, 2))
        (difference,) = compare(first, second)
    assert difference.text == (
        "Put (strong): slower, median 1.2 ms → 10 ms (+719%); mean +8.8 ms, due to fsync +8.9 ms (101%)."
    )
    assert math.isclose(sum(stage.share for stage in difference.stages), 1)


def _where(text: str) -> tuple[str, list[object]]:
    found = build_filter(where=text)
    return found.where, found.parameters


TEXTS = st.text(max_size=8) | st.sampled_from(
    ["kvnode", "kvnode.shard", "kvnode.stage", "db.operation.name", "a", "b", "\0"]
)
VALUES: st.SearchStrategy[object] = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=8,
)
NAMES = (
    "kvnode.stage",
    "kvnode.shard",
    "kvnode.attempts",
    "kvnode.node",
    "kvnode.batch.id",
    "kvnode.wal.fsync_us",
    "kvnode.append.transit_us",
    "db.operation.name",
    "db.system.name",
    "error.type",
    "kvnode.nodes.failed",
)
ATTRIBUTE_VALUES = st.dictionaries(
    st.sampled_from(["intValue", "doubleValue", "stringValue", "arrayValue", "kvlistValue"]),
    VALUES,
    max_size=1,
)
ATTRIBUTES = st.lists(
    st.fixed_dictionaries({"key": st.sampled_from(NAMES), "value": ATTRIBUTE_VALUES}), max_size=4
)
SPANS = st.fixed_dictionaries(
    {"traceId": st.sampled_from(["a", "b"]), "spanId": st.sampled_from(["1", "2", "3"])},
    optional={
        "parentSpanId": st.sampled_from(["1", "2", "3", "4", ""]),
        "name": TEXTS | st.sampled_from(["kvnode.election", "Batch", "append"]),
        "kind": st.integers(-9, 9) | TEXTS,
        "startTimeUnixNano": st.integers(-10, 1 << 64) | TEXTS,
        "endTimeUnixNano": st.integers(-10, 1 << 64),
        "attributes": ATTRIBUTES | VALUES,
        "links": st.lists(st.fixed_dictionaries({"traceId": TEXTS, "spanId": TEXTS}), max_size=2) | VALUES,
        "status": st.dictionaries(st.sampled_from(["code", "message"]), VALUES, max_size=2),
    },
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.lists(SPANS, max_size=6), max_size=3), st.sampled_from(["kvnode", "shop", ""]))
def test_store_handles_arbitrary_file_content(lines: list[list[object]], service: str) -> None:
    """Every request that can be read from a corrupt or hostile file can be listed and explained."""
    texts = []
    for spans in lines:
        resource = {"attributes": [{"key": "service.name", "value": {"stringValue": service}}]}
        texts.append(
            json.dumps({"resourceSpans": [{"resource": resource, "scopeSpans": [{"spans": spans}]}]})
        )
    reading = ReadStatus()
    with TraceStore() as store:
        store.add(decode(texts, reading))
        requests = store.requests()
        for trace in store.traces():
            for request in trace.requests():
                assert store.explain(trace, request).text
        assert len(requests) == sum(len(trace.requests()) for trace in store.traces())


def test_background_work_in_a_requests_trace_is_related_to_it_and_listed_on_its_own() -> None:
    """The work outlasts the request, but is neither part of its tree nor of its latency."""
    scene = Scene()
    put = scene.add(
        "kvapi.v1.KV/Put",
        0,
        2,
        node="n1",
        kind="server",
        db__system__name="kvnode",
        db__operation__name="Put",
    )
    later = scene.add("kvnode.eventual.apply", 1, 50, put, node="n2", links=[put])
    with TraceStore() as store:
        store.add(scene.spans)
        trace = store.trace(TRACE)
        assert ([node.span for node in trace.walk()], trace.related) == ([put], [later])
        assert [(row.operation, row.node, row.background) for row in store.requests()] == [
            ("eventual.apply", "n2", True),
            ("put", "n1", False),
        ]
        assert [node.span for _, node in store.slowest("background")] == [later]


def test_spans_that_arrive_later_update_only_their_trace() -> None:
    spans = slow_put().scene().spans
    with TraceStore() as store:
        store.add([*usual_puts(5), *(span for span in spans if span.node)])
        assert store.count("by_client") == 5
        store.add(spans)
        assert (store.count("by_client"), store.count()) == (6, 6)
        assert store.paths()[0]["requests"] == 6


def test_usual_refers_to_all_requests_and_not_to_the_kept_traces() -> None:
    """All kept traces are from an incident, and they were sampled by an application."""
    incident = Put(fsync=40, by_client=False)
    response = HistoryResponse(intervals=[interval_at(0, ok=10_000, ms=1), interval_at(5, ok=20, ms=40)])
    with TraceStore() as store:
        store.add(usual_puts(20, 0, incident))
        ((trace, request),) = store.slowest(limit=1)
        assert "as usual" in store.explain(trace, request).text
        store.baseline = baseline_of(ClusterHistory(Bounds(), {"n1": response}))
        assert "(usually 1.0 ms)" in store.explain(trace, request).text
        store.baseline = {}
        assert "usual" not in store.explain(trace, request).text


@pytest.mark.parametrize(
    "slow", [[(5, 100_000)], [(5 * number, 20) for number in range(1, 9)]], ids=["flood", "long"]
)
def test_incident_does_not_become_usual(slow: list[tuple[int, int]]) -> None:
    intervals = [interval_at(at_s, ok=500, ms=1) for at_s in (0, 100)]
    intervals += [interval_at(at_s, ok=count, ms=40) for at_s, count in slow]
    baseline = baseline_of(ClusterHistory(Bounds(), {"n1": HistoryResponse(intervals=intervals)}))
    assert baseline["put", "strong"].duration_ns == pytest.approx(1e6, rel=0.08)

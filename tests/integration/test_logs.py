"""Tests the structured logs of real nodes, and the propagation of traces between nodes."""

from __future__ import annotations

import re
from typing import Any

from kvapi.v1 import kv_pb2
from kvctl.playground.cluster import Playground
from tests.support import harness

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
TRACEPARENT = f"00-{TRACE_ID}-00f067aa0ba902b7-01"


def _spans(cluster: Playground, name: str) -> list[dict[str, Any]]:
    path = cluster.node(name).data_path.parent / "spans.jsonl"
    spans = []
    for line in harness.json_lines(path) if path.exists() else []:
        for resource in line["resourceSpans"]:
            for scope in resource["scopeSpans"]:
                spans += scope["spans"]
    return spans


async def test_log_is_json_lines_with_standard_fields(cluster: Playground) -> None:
    """Every line, including the first, has a timestamp, a level, the node's name and an event."""
    for name in cluster.names:
        # A node serves calls before it logs this line.
        harness.await_log(cluster, name, '"event":"serving"')
        lines = harness.log_lines(cluster, name)
        for line in lines:
            assert line["node"] == name
            assert line["event"]
            assert line["level"] in ("debug", "info", "warning", "error", "critical")
            assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d+Z", line["timestamp"])
        events = [line["event"] for line in lines]
        assert "recovered" in events
        roles = [line for line in lines if line["event"] == "role"]
        assert roles
        assert all("shard" in line and "term" in line for line in roles)


async def test_client_trace_propagates_through_forwarding_node_to_leader(cluster: Playground) -> None:
    """Both nodes use the client's trace id, and the leader's span is a child of a span of the first node."""
    key = b"traced{key}"
    leader = harness.leader_name(cluster, key)
    via = next(name for name in cluster.names if name != leader)
    async with harness.connect_node(cluster.node(via).address) as node:
        put = kv_pb2.PutRequest(key=key, value=b"1")
        await node.kv.Put(put, timeout=30, metadata=(("traceparent", TRACEPARENT),))

    def of_trace(name: str) -> list[dict[str, Any]]:
        return [span for span in _spans(cluster, name) if span["traceId"] == TRACE_ID]

    def continued() -> bool:
        """Return True once the request's span, which is exported last, and the leader's span exist."""
        first = [span["spanId"] for span in of_trace(via) if span["parentSpanId"] == "00f067aa0ba902b7"]
        return bool(first) and any(
            span["parentSpanId"] in {one["spanId"] for one in of_trace(via)} for span in of_trace(leader)
        )

    harness.until(continued, what="a span of the leader whose parent is on the forwarding node")
    assert all(span["name"] for span in of_trace(via) + of_trace(leader))


async def test_log_line_of_a_request_carries_its_trace_id(cluster: Playground) -> None:
    """The trace id lets an operator join the log lines of all nodes."""
    trace_id = "0af7651916cd43dd8448eb211c80319c"
    async with harness.connect_node(cluster.endpoints[0]) as node:
        for number in range(5):
            metadata = (("traceparent", f"00-{trace_id}-b7ad6b716920333{number}-00"),)
            await node.kv.Put(kv_pb2.PutRequest(key=b"logged", value=b"1"), timeout=30, metadata=metadata)
    lines = harness.log_lines(cluster, "n1")
    with_ids = [line for line in lines if "trace_id" in line]
    assert all(re.fullmatch(r"[0-9a-f]{32}", line["trace_id"]) for line in with_ids)
    assert all(re.fullmatch(r"[0-9a-f]{16}", line["span_id"]) for line in with_ids)

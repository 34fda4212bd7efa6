"""Summarises a traced request as one row of the `requests` table, for listing and filtering."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from kvctl.traces.critical_path import Part
from kvctl.traces.node import Node
from kvctl.traces.related import is_background
from kvctl.traces.span import CONTENTION
from kvctl.traces.tree import Trace, serving_operation

ATTEMPTS_MAX = 1_000_000
HAS_FAILED = f"error not in {('', *CONTENTION)}"
"""`Request.has_failed` in SQL."""


@dataclass(frozen=True, slots=True)
class Request:
    """A top-level operation, or a piece of background work."""

    trace_id: str
    span_id: str
    operation: str
    """An operation such as "put", or a kind of background work such as "election"."""
    consistency: str
    node: str
    """The node that finally served the request, or empty if unknown."""
    shard: int | None
    start_ns: int
    duration_ns: int
    sampled_by: str
    """The reason for tracing: "sampled", "slow", "failed", "superseded", or empty if unknown."""
    error: str
    """The error reason, such as "NO_LEADER", or empty if the request succeeded."""
    attempts: int
    by_client: bool
    """True if the client's span is present. Otherwise the row is based on the server's span."""
    background: bool
    """True for work that no client requested, such as an election, a disk stall or eventual replication."""
    worst_stage: str
    """The longest part of the critical path, which took `worst_ns` on `worst_node`."""
    worst_node: str
    worst_ns: int

    @property
    def has_failed(self) -> bool:
        """True if the request ended with an error other than those of contention."""
        return self.error not in ("", *CONTENTION)


def describe(trace: Trace, node: Node, parts: Mapping[Part, int]) -> Request:
    """Build the row for one of `trace.requests()`. `parts` is its critical path, longest part first."""
    server = serving_operation(node)
    spans = [side.span for side in (server, node) if side is not None]
    worst, worst_ns = next(iter(parts.items()), (Part("", ""), 0))
    return Request(
        trace_id=trace.trace_id,
        span_id=node.span.span_id,
        operation=node.span.operation or node.span.name.removeprefix("kvnode."),
        consistency=next((span.consistency for span in spans if span.consistency), ""),
        node=next((span.node for span in spans if span.node), ""),
        shard=next((span.shard for span in spans if span.shard is not None), None),
        start_ns=node.start_ns,
        duration_ns=node.duration_ns,
        sampled_by=next((span.sampled_by for span in spans if span.sampled_by), ""),
        error=next((span.error for span in reversed(spans) if span.error), ""),
        attempts=min(max(1, int(node.span.number("kvnode.attempts"))), ATTEMPTS_MAX),
        by_client=node.span.kind == "client",
        background=is_background(node.span),
        worst_stage=worst.stage,
        worst_node=worst.where,
        worst_ns=worst_ns,
    )

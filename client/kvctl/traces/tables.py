"""Formats the results of trace analysis as tables and as JSON. Durations in JSON are milliseconds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console

from kvcommon.times import time_text
from kvctl.cli.output import Part, Renderable
from kvctl.cli.table import Table
from kvctl.traces.critical_path import Step
from kvctl.traces.diff import Change, Difference, Figures
from kvctl.traces.explain import Explanation
from kvctl.traces.format import MS, describe_wait, format_duration, format_signed
from kvctl.traces.node import Node
from kvctl.traces.request import Request
from kvctl.traces.span import Span
from kvctl.traces.tree import Trace
from kvctl.traces.waterfall import draw, rows

ID_SHOWN = 12
"""The number of trace id digits shown in a table."""
SHARE_SHOWN_MIN = 0.001
"""Parts with a smaller share of the aggregated critical paths are omitted from the table."""
STAGES_SHOWN = 6
"""The maximum number of stages in the table of a comparison."""


def request_json(request: Request) -> dict[str, Any]:
    return {
        "trace_id": request.trace_id,
        "span_id": request.span_id,
        "started_at": time_text(request.start_ns // MS),
        "operation": request.operation,
        "consistency": request.consistency,
        "duration_ms": _ms(request.duration_ns),
        "node": request.node,
        "shard": request.shard,
        "sampled_by": request.sampled_by,
        "error": request.error,
        "attempts": request.attempts,
        "by_client": request.by_client,
        "worst": {"stage": request.worst_stage, "node": request.worst_node, "ms": _ms(request.worst_ns)},
    }


def requests_table(requests: Sequence[Request]) -> Table:
    table = [
        [
            request.trace_id[:ID_SHOWN],
            time_text(request.start_ns // MS),
            request.operation,
            request.consistency,
            format_duration(request.duration_ns),
            request.node,
            "" if request.shard is None else request.shard,
            request.error or request.sampled_by,
            f"{format_duration(request.worst_ns)} {describe_wait(request.worst_stage, request.worst_node)}"
            if request.worst_ns
            else "",
        ]
        for request in requests
    ]
    headers = [
        "trace",
        "start",
        "operation",
        "consistency",
        "time",
        "node",
        "shard",
        "outcome",
        "longest part",
    ]
    return Table(headers, table, right="time shard", wide="start consistency shard")


def trace_json(trace: Trace, explanations: Sequence[Explanation]) -> dict[str, Any]:
    return {
        "trace_id": trace.trace_id,
        "spans": [
            {
                "depth": row.depth,
                "name": row.name,
                "node": row.where,
                "start_ms": _ms(row.start_ns),
                "duration_ms": _ms(row.duration_ns),
                "critical_ms": _ms(row.critical_ns),
                "derived": row.derived,
                "concurrent": row.concurrent,
                "error": row.error,
            }
            for row in rows(trace)
        ],
        "related": [_related_json(span) for span in trace.related],
        "missing_parents": trace.missing_parents,
        "explanation": explanations[0].text if explanations else "",
    }


def trace_parts(trace: Trace, explanations: Sequence[Explanation]) -> list[Part]:
    """Return the text output for a trace: its waterfall, its explanations and its related spans."""

    def waterfall(width: int) -> str:
        console = Console(width=width)
        with console.capture() as drawn:
            console.print(draw(trace, width), end="")
        return drawn.get().removesuffix("\n")

    title = f"trace {trace.trace_id}, started {time_text(trace.roots[0].start_ns // MS)}"
    parts: list[Part] = [
        title,
        Renderable(waterfall, width=100),
        *(f"\n{explanation.text}" for explanation in explanations),
    ]
    return [*parts, "", _related_table(trace)] if trace.related else parts


def _related_table(trace: Trace) -> Table:
    begin_ns = trace.roots[0].start_ns
    table = [
        [
            span.name,
            span.node,
            f"{(span.start_ns - begin_ns) / 1e6:+.1f} ms",
            format_duration(span.duration_ns),
            span_details(span),
        ]
        for span in trace.related
    ]
    return Table(["related", "node", "start", "time", "details"], table, right="start time")


def span_details(span: Span) -> str:
    """Format the span's `kvnode.*` attributes, except for the stage."""
    return ", ".join(
        f"{name.removeprefix('kvnode.')} {value}"
        for name, value in span.attributes.items()
        if name.startswith("kvnode.") and name != "kvnode.stage"
    )


def _related_json(span: Span) -> dict[str, Any]:
    return {
        "trace_id": span.trace_id,
        "name": span.name,
        "node": span.node,
        "started_at": time_text(span.start_ns // MS),
        "duration_ms": _ms(span.duration_ns),
        "attributes": dict(span.attributes),
    }


def explanation_json(explanation: Explanation) -> dict[str, Any]:
    return {
        "trace_id": explanation.trace_id,
        "operation": explanation.operation,
        "duration_ms": _ms(explanation.duration_ns),
        "typical_ms": None if explanation.typical_ns is None else _ms(explanation.typical_ns),
        "error": explanation.error,
        "parts": [
            {
                "stage": share.part.stage,
                "node": share.part.where,
                "ms": _ms(share.ns),
                "typical_ms": None if share.typical_ns is None else _ms(share.typical_ns),
                "description": share.description,
            }
            for share in explanation.shares
        ],
        "causes": list(explanation.causes),
        "text": explanation.text,
    }


def path_json(trace: Trace, request: Node, steps: Sequence[Step]) -> dict[str, Any]:
    """Return the critical path of one request as JSON."""
    entries = [
        {
            "stage": step.part.stage,
            "node": step.part.where,
            "start_ms": _ms(step.start_ns - request.start_ns),
            "self_ms": _ms(step.self_ns),
            "share": round(step.self_ns / max(request.duration_ns, 1), 4),
        }
        for step in steps
    ]
    return {"trace_id": trace.trace_id, "duration_ms": _ms(request.duration_ns), "steps": entries}


def path_table(trace: Trace, request: Node, steps: Sequence[Step]) -> Table:
    """Return the critical path of one request as a table with one row per step."""
    table = [
        [
            f"{(step.start_ns - request.start_ns) / MS:.2f}",
            format_duration(step.self_ns),
            f"{step.self_ns / max(request.duration_ns, 1):.1%}",
            step.part.stage,
            step.part.where,
            describe_wait(step.part.stage, step.part.where, step.node.span.node or "the client"),
        ]
        for step in steps
    ]
    title = f"{request.span.name}, {format_duration(request.duration_ns)}, trace {trace.trace_id}"
    headers = ["at ms", "self", "share", "stage", "node", "activity"]
    return Table(headers, table, title, right="at ms self share")


def paths_json(parts: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the aggregated critical paths from `TraceStore.paths` as JSON."""
    entries = [
        {
            "stage": row["stage"],
            "node": row["node"],
            "share": round(row["share"], 4),
            "mean_ms": _ms(row["mean_ns"]),
            "requests_share": round(row["frequency"], 4),
        }
        for row in parts
    ]
    return {"requests": parts[0]["requests"] if parts else 0, "parts": entries}


def paths_table(parts: Sequence[Mapping[str, Any]]) -> Table:
    """Return the aggregated critical paths from `TraceStore.paths` as a table."""
    table = [
        [
            f"{row['share']:.1%}",
            format_duration(row["mean_ns"]),
            f"{row['frequency']:.0%}",
            row["stage"],
            row["node"],
            describe_wait(row["stage"], row["node"]),
        ]
        for row in parts
        if row["share"] >= SHARE_SHOWN_MIN
    ]
    title = f"Critical paths of {parts[0]['requests']:,} requests"
    headers = ["share", "mean", "requests", "stage", "node", "activity"]
    return Table(headers, table, title, right="share mean requests")


def difference_parts(found: Sequence[Difference]) -> list[Part]:
    """Return a sentence and a table for each kind of request."""
    parts: list[Part] = []
    for at, difference in enumerate(found):
        changes = (difference.total, *difference.stages[:STAGES_SHOWN])
        table = [_change_row(change, difference.has_reasons) for change in changes]
        headers = ["stage", "count", "p50", "p95", "p99", "mean", "Δ p50", "of change", "verdict"]
        table_shown = Table(headers, table, right="count p50 p95 p99 mean", wide="count p95 mean")
        parts += [("\n" if at else "") + difference.text, table_shown]
    return parts


def _change_row(change: Change, has_reasons: bool) -> list[object]:
    """Return the table row for a change. Its share is shown only if `has_reasons` is true."""

    def both(name: str) -> str:
        return " → ".join(
            format_duration(getattr(side, name)).removesuffix(" ms") for side in (change.before, change.after)
        )

    delta = format_signed(change.delta_ns) + (f" ({change.ratio - 1:+.0%})" if change.ratio else "")
    counts = f"{change.before.count:,} → {change.after.count:,}"
    whole = [change.stage or "total", counts, both("p50"), both("p95"), both("p99"), both("mean"), delta]
    return [*whole, f"{change.share:.0%}" if change.stage and has_reasons else "", str(change.verdict)]


def difference_json(difference: Difference) -> dict[str, Any]:

    def figures(side: Figures) -> dict[str, Any]:
        return {"count": side.count} | {
            f"{name}_ms": _ms(getattr(side, name)) for name in ("mean", "p50", "p95", "p99")
        }

    return {
        "operation": difference.operation,
        "consistency": difference.consistency,
        "by_client": difference.by_client,
        "text": difference.text,
        "stages": [
            {
                "stage": change.stage,
                "a": figures(change.before),
                "b": figures(change.after),
                "p_value": change.shift.p_value if change.shift else None,
                "p_value_tail": change.tail.p_value if change.tail else None,
                "share_of_change": round(change.share, 4),
                "verdict": str(change.verdict),
            }
            for change in (difference.total, *difference.stages)
        ],
    }


def json_value(value: Any) -> Any:
    """Return `value` if JSON can represent it, and its string form otherwise."""
    return value if isinstance(value, str | int | float | bool | list | dict | None) else str(value)


def _ms(ns: float) -> float:
    return round(ns / 1e6, 3)

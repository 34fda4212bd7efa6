"""Measures how much of each traced operation's duration its stages cover."""

from __future__ import annotations

from dataclasses import dataclass

from kvctl.traces.node import Node
from kvctl.traces.tree import Trace

CLIENT_STAGES = ("client.discover", "client.queue", "client.call", "client.resume", "client.backoff")


@dataclass(frozen=True, slots=True)
class Coverage:
    """The part of an operation's duration that its stages cover."""

    node: Node
    covered_ns: int

    @property
    def share(self) -> float:
        """The covered fraction, from 0 to 1."""
        return self.covered_ns / self.node.duration_ns if self.node.duration_ns else 1.0


def coverage(trace: Trace) -> list[Coverage]:
    """Return the coverage of each client and server operation in the trace."""
    return [
        Coverage(node, _covered_ns(node))
        for node in trace.walk()
        if node.is_operation and not node.concurrent and node.span.kind != "unspecified"
    ]


def _covered_ns(operation: Node) -> int:
    wanted = CLIENT_STAGES if operation.span.kind == "client" else None
    covered = 0
    at = operation.start_ns
    for child in sorted(operation.children, key=lambda child: child.start_ns):
        if child.span.stage and not child.concurrent and (wanted is None or child.stage in wanted):
            begin = max(child.start_ns, at)
            end = min(child.end_ns, operation.end_ns)
            if end > begin:
                covered = covered + end - begin
                at = end
    return covered

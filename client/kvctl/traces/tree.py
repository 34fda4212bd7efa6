"""Assembles the spans of one trace into a tree and corrects for clock skew.

A child from another process is shifted to lie within its parent, as Jaeger's clock skew adjuster does.
`kvctl.traces.derive` then adds the work that no single process can measure.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from kvctl.traces.derive import add_client_wait, derive, insert_batches, mark_possible_pauses, nest_operations
from kvctl.traces.node import Node
from kvctl.traces.related import Related, is_background
from kvctl.traces.span import Span

_SUBREQUEST_STAGES = ("prepare", "decide", "shard_reads", "ack_wait", "read_index")
"""Stages whose remote spans are internal requests, not the client's request being served."""
_CONCURRENT_STAGES = ("append", "resolve")
"""Work that does not block its parent. A quorum waits for only some appends, and nothing awaits a resolve."""


@dataclass(slots=True)
class Trace:
    """The span tree of one trace, with related spans from other traces."""

    trace_id: str
    roots: list[Node]
    """The roots, longest first. A root is the client's span if it was recorded, and a server span otherwise.
    """
    related: list[Span] = field(default_factory=list)
    """Related spans, such as group commits, elections and later replication, sorted by start time."""
    missing_parents: int = 0
    """The number of spans that are referenced as parents but were not found."""
    follow_ups: list[Node] = field(default_factory=list)
    """The background work that has joined this trace, such as a group commit. It is not part of the tree."""

    def walk(self) -> Iterator[Node]:
        """Yield all tree nodes, parents first."""
        for root in self.roots:
            yield from root.walk()

    def requests(self) -> list[Node]:
        """Return the top-level operations and background work, longest first."""
        found = [node for root in self.roots for node in _topmost(root)]
        return sorted(found, key=lambda node: -node.duration_ns)


def _topmost(node: Node) -> Iterator[Node]:
    if node.is_operation or is_background(node.span):
        yield node
        return
    for child in node.children:
        yield from _topmost(child)


def serving_operation(node: Node) -> Node | None:
    """Return the server operation that finally served a request after retries and forwarding, if recorded."""
    found = node if node.is_operation and node.span.node else None
    for child in node.children:
        if not child.concurrent and child.stage not in _SUBREQUEST_STAGES:
            found = serving_operation(child) or found
    return found


def build(spans: Iterable[Span], related: Related | None = None) -> Trace:
    """Build the tree from the spans of one trace. `spans` must not be empty, and duplicates count once."""
    related = related or Related()
    unique = {span.span_id: span for span in spans}
    # Background work overlaps or outlasts the request that caused it, and other requests may share it.
    by_id = {key: span for key, span in unique.items() if not is_background(span)} or unique
    follow_ups = [_node(span) for key, span in unique.items() if key not in by_id]
    nodes = {span_id: _node(span) for span_id, span in by_id.items()}
    children: dict[str, list[Node]] = defaultdict(list)
    for node in nodes.values():
        children[node.span.parent_id].append(node)
    roots = [node for node in nodes.values() if node.span.parent_id not in nodes]
    reached: set[str] = set()
    for root in [*roots, *nodes.values()]:
        # Corrupt spans can form a parent cycle. The first span of a cycle becomes a root.
        if root.span.span_id not in reached:
            if root not in roots:
                roots.append(root)
            _attach(root, children, reached)
    missing = {root.span.parent_id for root in roots} - {""} - set(nodes)
    insert_batches(roots, related)
    for root in (*roots, *follow_ups):
        nest_operations(root)
        _align(root, 0)
        derive(root, related)
        mark_possible_pauses(root)
        add_client_wait(root)
        root.sort()
    roots.sort(key=lambda root: (-root.duration_ns, root.span.span_id))
    return Trace(roots[0].span.trace_id, roots, related.of(by_id.values()), len(missing), follow_ups)


def _node(span: Span) -> Node:
    where = span.node if is_background(span) else str(span.attributes.get("kvnode.node", span.node))
    return Node(span, _stage(span), where, span.start_ns, max(span.end_ns, span.start_ns))


def _stage(span: Span) -> str:
    if span.stage:
        return span.stage
    if span.operation or span.kind == "server":
        return "client" if span.kind == "client" else "server"
    return span.name.removeprefix("kvnode.") if span.node else "application"


def _attach(root: Node, children: dict[str, list[Node]], reached: set[str]) -> None:
    """Attach the descendants of `root`, skipping spans that are already in `reached`."""
    reached.add(root.span.span_id)
    waiting = [root]
    while waiting:
        node = waiting.pop()
        for child in children.get(node.span.span_id, ()):
            if child.span.span_id not in reached:
                reached.add(child.span.span_id)
                child.concurrent = (
                    child.stage in _CONCURRENT_STAGES
                    or _is_second_phase(node, child)
                    or (node.is_operation and child.span.kind == "client")
                )
                node.children.append(child)
                waiting.append(child)


def _is_second_phase(parent: Node, child: Node) -> bool:
    """Return True if `child` decides or resolves the transaction `parent` in the background.

    A decision that the client waits for is below the stage `decide`, and not directly below the operation.
    """
    return parent.is_operation and not child.span.stage and child.stage in ("decide", "resolve")


def _align(node: Node, shift_ns: int) -> None:
    """Shift a node and its descendants of the same process. Align other descendants with their parents."""
    node.start_ns += shift_ns
    node.end_ns += shift_ns
    for child in node.children:
        if child.span.process == node.span.process:
            _align(child, shift_ns)
        elif _is_second_phase(node, child):  # It usually runs after its parent has ended.
            _align(child, max(shift_ns, node.start_ns - child.start_ns))
        else:
            _align(child, _skew(node, child))


def _skew(parent: Node, child: Node) -> int:
    """Return the shift in nanoseconds that puts a child from another process within its parent.

    The child is centred, which assumes equal network delays in both directions. A child that starts after its
    parent and lasts longer is not shifted, because its caller stopped waiting for it.
    """
    if parent.start_ns <= child.start_ns and (
        child.end_ns <= parent.end_ns or child.duration_ns > parent.duration_ns
    ):
        return 0
    return parent.start_ns + max(parent.duration_ns - child.duration_ns, 0) // 2 - child.start_ns

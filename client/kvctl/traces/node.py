"""The tree node of a trace. `tree` builds these from spans, and `derive` adds inferred ones."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from kvctl.traces.span import Span


@dataclass(slots=True, eq=False)
class Node:
    """A span, or an inferred part of one, in a trace tree. Times are nanoseconds on the root's clock."""

    span: Span
    """The span itself or, for a derived node, the span it was inferred from."""
    stage: str
    """A stage such as "wal_write", "client" or "server" for a whole operation, or "application"."""
    where: str
    """The cluster node that did the work, the remote end for "transit", or empty for the client."""
    start_ns: int
    end_ns: int
    derived: bool = False
    """True if the node was inferred and has no span of its own."""
    concurrent: bool = False
    """True if the parent did not block on this work: `append`, a second phase and the SDK's `Batch`."""
    children: list[Node] = field(default_factory=list)
    """The children, sorted by start time."""

    @property
    def duration_ns(self) -> int:
        return max(self.end_ns - self.start_ns, 0)

    @property
    def is_operation(self) -> bool:
        """True if this is a whole store operation, in a client or on a server."""
        return not self.derived and self.span.operation != ""

    def walk(self) -> Iterator[Node]:
        """Yield this node and its descendants, parents first."""
        yield self
        for child in self.children:
            yield from child.walk()

    def sort(self) -> None:
        """Sort the children by start time, recursively."""
        self.children.sort(key=lambda child: (child.start_ns, child.end_ns, child.span.span_id))
        for child in self.children:
            child.sort()

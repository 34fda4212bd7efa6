"""Explains in one sentence why a request was slow.

If the typical latency for the kind of request is known, the explanation names the parts of the critical path
that took longer than usual. Otherwise it names the longest parts. The result is deterministic.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from kvctl.traces.causes import causes_of
from kvctl.traces.critical_path import Part, Step, by_part, critical_path
from kvctl.traces.format import describe_wait, format_duration, format_part_of
from kvctl.traces.node import Node
from kvctl.traces.span import CONTENTION
from kvctl.traces.tree import Trace, serving_operation

SHARES_MAX = 3
SHARE_MIN = 0.1
"""A part is mentioned only if it accounts for at least this fraction of the time to explain."""
EXPLAINED = 0.8
"""No more parts are added once this fraction of the time is explained."""
USUAL_MAX = 1.25
"""A request that takes at most this multiple of the median is not considered slow."""
PHASES = ("prepare", "decide", "shard_reads")
"""The stages of a transaction that contain ordinary stages, such as WAL writes, on other nodes."""


@dataclass(frozen=True, slots=True)
class Typical:
    """The median latency for one operation and consistency, in nanoseconds."""

    count: int
    """The number of requests behind the medians."""
    duration_ns: float
    stages_ns: Mapping[str, float] = field(default_factory=dict)
    """The median time on the critical path by stage, summed over all nodes."""
    has_all_stages: bool = True
    """False if the median of a stage that `stages_ns` lacks is unknown, and not 0."""


@dataclass(frozen=True, slots=True)
class Share:
    """One part of a request's time, as named in an explanation."""

    part: Part
    ns: int
    typical_ns: float | None
    """The median for this stage, or None if unknown."""
    description: str
    """A description such as "waiting for fsync on n2"."""


@dataclass(frozen=True, slots=True)
class Explanation:
    """The explanation of one request's latency."""

    trace_id: str
    operation: str
    node: str
    """The node that measured the duration, or empty if the client did."""
    duration_ns: int
    typical_ns: float | None
    """The median for this kind of request, or None if unknown."""
    error: str
    """The error reason, or empty if the request succeeded."""
    shares: tuple[Share, ...]
    """The parts that explain most of the time, largest first."""
    causes: tuple[str, ...]
    """Likely causes, such as "n3 was FAILED, so n2 was needed for the quorum"."""

    @property
    def is_usual(self) -> bool:
        """True if the request took at most `USUAL_MAX` times the median."""
        return self.typical_ns is not None and self.duration_ns <= USUAL_MAX * self.typical_ns

    @property
    def text(self) -> str:
        """The explanation as one sentence."""
        details = "; ".join(filter(None, (self._parts(), *self.causes)))
        return f"{self._headline()}{': ' if details else ''}{details}."

    def _headline(self) -> str:
        name = self.operation[:1].upper() + self.operation[1:]
        took = format_duration(self.duration_ns) + (f" on {self.node}" if self.node else "")
        usual = _usually(self.typical_ns)
        if self.error:
            verb = "ended" if self.error in CONTENTION else "failed"
            return f"{name} {verb} with {self.error} after {took}{usual}"
        return f"{name} took {took}, as usual" if self.is_usual else f"{name} took {took}{usual}"

    def _parts(self) -> str:
        texts: list[str] = []
        for share in self.shares:
            amount = format_duration(share.ns) if texts else format_part_of(share.ns, self.duration_ns)
            usual = "" if self.is_usual else _usually(share.typical_ns)
            texts.append(f"{amount} {share.description}{usual}")
        return ", ".join(texts)


def _usually(typical_ns: float | None) -> str:
    return "" if typical_ns is None else f" (usually {format_duration(typical_ns)})"


def explain(trace: Trace, request: Node, typical: Typical | None = None) -> Explanation:
    """Explain the latency of `request`, which must be one of `trace.requests()`."""
    steps = critical_path(request)
    server = serving_operation(request)
    spans = [node.span for node in (request, server) if node is not None]
    shares = _shares(steps, request, typical)
    return Explanation(
        trace.trace_id,
        request.span.operation or request.span.name.removeprefix("kvnode."),
        "" if request.duration_ns > request.span.duration_ns else request.span.node,
        request.duration_ns,
        typical.duration_ns if typical else None,
        next((span.error for span in spans if span.error), ""),
        shares,
        tuple(causes_of(trace, request, steps, [share.part for share in shares])),
    )


def _shares(steps: Sequence[Step], request: Node, typical: Typical | None) -> tuple[Share, ...]:
    """Choose the parts to name: those furthest above their median for a slow request, else the longest."""
    parts = by_part(steps)
    usual = typical.stages_ns if typical and request.duration_ns > USUAL_MAX * typical.duration_ns else {}
    excess = {part: ns - usual.get(part.stage, 0) for part, ns in parts.items()}
    whole = request.duration_ns - (typical.duration_ns if usual and typical else 0)
    chosen: list[Part] = []
    for part in sorted(excess, key=lambda part: (-excess[part], part)):
        enough = sum(excess[picked] for picked in chosen) >= EXPLAINED * whole
        if chosen and (enough or len(chosen) == SHARES_MAX or excess[part] < SHARE_MIN * whole):
            break
        chosen.append(part)
    others = [part for part in parts if part not in chosen]
    if others and [part.stage for part in chosen] == ["client.queue"]:
        # The earlier requests have probably waited for the same thing as this one did after it was sent.
        chosen.append(min(others, key=lambda part: (-parts[part], part)))
    phases = _phases(request)
    return tuple(
        Share(
            part,
            parts[part],
            typical.stages_ns.get(part.stage, 0.0 if typical.has_all_stages else None) if typical else None,
            _describe_part(part, steps, phases),
        )
        for part in chosen
    )


def _describe_part(part: Part, steps: Iterable[Step], phases: Mapping[int, str]) -> str:
    nodes = [step.node for step in steps if step.part == part]
    ends = sorted({node.span.node or "the client" for node in nodes})
    phase = {phases.get(id(node), "") for node in nodes}
    suffix = f" ({phase.pop()})" if len(phase) == 1 and phase != {""} else ""
    return describe_wait(part.stage, part.where, ends[0] if len(ends) == 1 else "") + suffix


def _phases(request: Node) -> dict[int, str]:
    """Map the id() of each tree node within a transaction phase to the name of that phase."""
    return {
        id(node): stage.stage
        for stage in request.walk()
        if stage.stage in PHASES
        for node in stage.walk()
        if node.stage not in PHASES
    }

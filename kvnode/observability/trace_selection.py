"""Selects the traces that the history keeps: the slowest, the failed and a few typical ones of each interval.

Traces compete only within their group, and the groups take turns. One user's slow requests or one kind of
failure therefore cannot displace the others. The same ranking applies when intervals are merged.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from kvnode.observability.tracing import Span

TRACES_PER_INTERVAL: Final = 12
GROUPS_MAX: Final = 64
"""Further users, operations or failures share one group."""
SPANS_PER_TRACE_MAX: Final = 100
RECENT_MAX: Final = 64
"""The number of the latest requests among which a selected request finds its own parts."""
TYPICAL: Final = "typical"
FAILED: Final = "failed"
SLOW: Final = "slow"
WAITED: Final = "waited"
BACKGROUND: Final = "background"
"""The first words of the groups."""
EXPECTED: Final = frozenset(
    {
        "OK",
        "INVALID_ARGUMENT",
        "COMPARE_FAILED",
        "CONFLICT",
        "LEASE_ENDED",
        "KEYSPACE_ERROR",
        "CANCELLED",
        "WOULD_BLOCK",
    }
)
"""The outcomes that are not failures of the store. CONFLICT also tells a transaction to queue for its key."""
LONG_POLL: Final = "etcd_wait"
"""The operation of requests that wait for a keyspace's next change. They never count as slow."""
_TURNS: Final = {FAILED: 0, TYPICAL: 1, BACKGROUND: 2, SLOW: 3, WAITED: 4}


class Candidate:
    """The properties by which a trace is ranked. Within a group, a higher `score` is better."""

    def __init__(self, group: str, score: int) -> None:
        self.group = group
        self.score = score


class SelectedTrace(Candidate):
    """A request or a piece of background work, with the spans that this node has of its trace."""

    def __init__(self, group: str, score: int, spans: list[Span]) -> None:
        super().__init__(group, score)
        self.root = spans[-1]
        self.spans = spans

    def add_related(self, spans: list[Span]) -> None:
        """Add the spans of concurrent work in the same trace, if they fit."""
        other = spans[-1]
        is_concurrent = other.start_ns <= self.root.end_ns and other.end_ns >= self.root.start_ns
        if is_concurrent and len(self.spans) + len(spans) <= SPANS_PER_TRACE_MAX:
            self.spans = spans + self.spans

    def stored_spans(self) -> list[Span]:
        """Return the spans. A sampled request that was selected for its duration is no random sample."""
        root = self.root
        reason = self.group.partition(" ")[0]
        if reason == TYPICAL or root.attributes.get("kvnode.sampled_by") != "sampled":
            return self.spans
        attributes = root.attributes | {"kvnode.sampled_by": FAILED if reason == FAILED else SLOW}
        marked = Span(root.name, root.context, root.parent, root.start_ns, root.end_ns, attributes)
        marked.is_server = root.is_server
        marked.is_error = root.is_error
        return [*self.spans[:-1], marked]


def ranks_of(candidates: Sequence[Candidate]) -> list[int]:
    """Return the rank of each candidate of one interval. The slowest request has rank 0."""
    best_first = sorted(range(len(candidates)), key=lambda at: -candidates[at].score)
    taken: dict[str, int] = {}
    turns: list[tuple[int, int, int, int]] = []
    has_slowest = False
    for order, at in enumerate(best_first):
        group = candidates[at].group
        reason = group.partition(" ")[0]
        is_slowest = reason == SLOW and not has_slowest
        has_slowest = has_slowest or is_slowest
        turns.append((-1 if is_slowest else taken.get(group, 0), _TURNS.get(reason, 0), order, at))
        taken[group] = taken.get(group, 0) + 1
    ranks = [0] * len(candidates)
    for rank, turn in enumerate(sorted(turns)):
        ranks[turn[3]] = rank
    return ranks


class TraceSelection:
    """The best traces of the current interval. It keeps none until `is_on` is set."""

    def __init__(self) -> None:
        self.is_on = False
        self._groups: dict[str, list[SelectedTrace]] = {}
        """The best traces of each group, best first."""
        self._by_trace_id: dict[str, list[SelectedTrace]] = {}
        self._recent: deque[list[Span]] = deque(maxlen=RECENT_MAX)

    def offer(self, spans: list[Span]) -> None:
        """Consider the spans of one request or piece of background work. Its own span is the last one."""
        root = spans[-1]
        if not self.is_on or root.name.startswith("kvapi.v1.Cluster/"):
            return
        for selected in self._by_trace_id.get(root.context.trace_id, ()):
            selected.add_related(spans)
        attributes = root.attributes
        duration_ns = root.end_ns - root.start_ns
        outcome = attributes.get("db.response.status_code", "OK")
        if root.name.startswith("kvnode."):
            if root.parent is None:
                self._consider(f"{BACKGROUND} {root.name}", duration_ns, spans)
        elif outcome not in EXPECTED:
            self._consider(f"{FAILED} {outcome}", duration_ns, spans)
        elif attributes.get("db.operation.name", "").lower() != LONG_POLL:
            self._consider(f"{SLOW} {root.name} {attributes.get('user.name', '')}", duration_ns, spans)
            if wait_us := attributes.get("kvnode.client.wait_us", 0):
                # A client may report any wait, so that must not displace what the node has measured.
                self._consider(WAITED, wait_us, spans)
            if attributes["kvnode.sampled_by"] == "sampled":
                # The score is random but the same on all nodes, so they keep the parts of the same traces.
                self._consider(TYPICAL, int(root.context.trace_id[-12:], 16), spans)
        self._recent.append(spans)

    def _consider(self, group: str, score: int, spans: list[Span]) -> None:
        if group not in self._groups and len(self._groups) >= GROUPS_MAX:
            group = group.partition(" ")[0]
        best = self._groups.setdefault(group, [])
        if len(best) == TRACES_PER_INTERVAL:
            if score <= best[-1].score:
                return
            self._forget(best.pop())
        selected = SelectedTrace(group, score, spans)
        trace_id = selected.root.context.trace_id
        for earlier in reversed(self._recent):
            if earlier[-1].context.trace_id == trace_id:
                selected.add_related(earlier)
        self._by_trace_id.setdefault(trace_id, []).append(selected)
        best.append(selected)
        best.sort(key=lambda each: -each.score)

    def _forget(self, selected: SelectedTrace) -> None:
        trace_id = selected.root.context.trace_id
        self._by_trace_id[trace_id].remove(selected)
        if not self._by_trace_id[trace_id]:
            del self._by_trace_id[trace_id]

    def best(self) -> list[SelectedTrace]:
        """Return the traces to keep of the interval so far."""
        candidates = [selected for best in self._groups.values() for selected in best]
        ranks = ranks_of(candidates)
        unique: dict[str, SelectedTrace] = {}
        for at in sorted(range(len(candidates)), key=lambda at: ranks[at]):
            if len(unique) < TRACES_PER_INTERVAL:
                unique.setdefault(candidates[at].root.context.span_id, candidates[at])
        return list(unique.values())

    def take(self) -> list[SelectedTrace]:
        """Return `best`, and begin the next interval."""
        best = self.best()
        self._groups = {}
        self._by_trace_id = {}
        return best

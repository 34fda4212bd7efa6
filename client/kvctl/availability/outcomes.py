"""Classifies request outcomes as answered or unanswered, and computes success rates.

An error about the request itself, such as COMPARE_FAILED, counts as answered, because a fully available
cluster would return the same error.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from kvapi.v1 import cluster_pb2, kv_pb2, observability_pb2
from kvcommon.times import time_text
from kvctl.availability.model import Availability, SuccessRate
from kvctl.cli.format import enum_name
from kvctl.traces.format import join_names

ANSWERS: Final = (
    "OK",
    "COMPARE_FAILED",
    "LEASE_ENDED",
    "UNSUPPORTED",
    "CONFLICT",
    "INVALID_ARGUMENT",
    "NOT_FOUND",
    "COMPACTED",
    "KEYSPACE_ERROR",
    "SESSION_EXPIRED",
    "SESSION_LOST",
)
"""Outcomes that count as answered."""
NOT_COUNTED: Final = {
    "CANCELLED": "the caller cancelled the request",
    "WOULD_BLOCK": "the SDK sent the request again",
}
"""Outcomes that count neither way, each with the reason."""
BATCH: Final = "batch"
"""Batches are excluded from totals, because their operations are counted individually."""


def is_unanswered(outcome: str) -> bool:
    """Return True if the outcome means that the cluster failed to serve the request."""
    return outcome not in ANSWERS and outcome not in NOT_COUNTED


def unanswered_counts(rate: SuccessRate) -> Mapping[str, int]:
    """Return the number of unanswered requests by error reason."""
    return {outcome: number for outcome, number in rate.counts.items() if is_unanswered(outcome)}


def client_operations(rates: Iterable[SuccessRate]) -> list[SuccessRate]:
    """Return the rates of client operations, excluding sub-requests and batches."""
    return [rate for rate in rates if "/" not in rate.operation and rate.operation != BATCH]


def success_rates(counts: Mapping[tuple[str, str, str], int]) -> tuple[SuccessRate, ...]:
    """Group counts keyed by (operation, consistency, outcome) into one rate per operation and consistency."""
    by_kind: dict[tuple[str, str], dict[str, int]] = {}
    for (operation, consistency, outcome), count in sorted(counts.items()):
        by_kind.setdefault((operation, consistency), {})[outcome] = count
    return tuple(
        SuccessRate(
            operation,
            consistency,
            kind,
            answered=sum(count for outcome, count in kind.items() if outcome in ANSWERS),
            unanswered=sum(count for outcome, count in kind.items() if is_unanswered(outcome)),
        )
        for (operation, consistency), kind in by_kind.items()
    )


def lost_counts_text(found: Availability) -> str:
    """Return a sentence that names the nodes whose request counts were lost in a restart, or "" if none."""
    lost = found.lost_counts
    if not lost:
        return ""
    latest = time_text(max(found.counted[name].from_ms for name in lost))
    when = f"at {latest}" if len(lost) == 1 else f"(most recently at {latest})"
    return f"{join_names(lost)} restarted {when}, so earlier request counts are missing."


def node_success_rates(
    answers: Iterable[cluster_pb2.AvailabilityResponse | observability_pb2.HistoryInterval],
) -> tuple[SuccessRate, ...]:
    """Return the success rates that the nodes counted since they started, or in intervals of their histories.

    Calls to other services, such as "cluster.Status", are excluded. So are internal requests, such as
    "txn/prepare", because their transaction has its own outcome.
    """
    counts: Counter[tuple[str, str, str]] = Counter()
    for answer in answers:
        for entry in answer.outcomes:
            if entry.operation.isidentifier():
                consistency = enum_name(kv_pb2.Consistency, entry.consistency).upper()
                counts[entry.operation, consistency, entry.outcome] += entry.count
    return success_rates(counts)

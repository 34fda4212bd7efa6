"""Serves `Cluster.Activity`: the busiest and most contended keys and users in this node's samples.

Invariant 27: an event that the caller may not see is dropped before anything is summed, ranked or cut off.
Other keys therefore affect only the precision of the estimates.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import nlargest

from kvapi.v1.observability_pb2 import ActivityCounts, ActivityRequest, ActivityResponse
from kvnode import limits
from kvnode.observability.activity import (
    CONFLICT,
    FAILED_COMPARE,
    LOCK_WAIT,
    READ,
    WRITE,
    Activity,
    Target,
)
from kvnode.observability.key_sample import Event, KeySample
from kvnode.scheduling.scheduler import Scheduler
from kvnode.security.principal import CALLER, Principal
from kvnode.types import Seconds

FIELDS = {
    READ: "reads",
    WRITE: "writes",
    LOCK_WAIT: "lock_waits",
    CONFLICT: "conflicts",
    FAILED_COMPARE: "failed_compares",
}
"""The field of `ActivityCounts` for each kind of event."""


class Estimate:
    """The number of events that a part of a sample stands for (the Horvitz-Thompson estimator)."""

    def __init__(self) -> None:
        self.total = 0
        self._by_kind = [0] * len(FIELDS)
        self._variance = 0

    def add(self, event: Event, weight: int) -> None:
        """Count an event that was sampled with the probability 1 / `weight`."""
        self.total += weight
        self._by_kind[event.kind] += weight
        self._variance += weight * (weight - 1)

    @property
    def is_significant(self) -> bool:
        """True if the total exceeds twice its standard deviation.

        Under a heavy load, one sampled event stands for hundreds, even if its key was used only once.
        """
        return self.total**2 > 4 * self._variance

    def write_to(self, counts: ActivityCounts) -> None:
        """Set the fields of the kinds that have occurred."""
        for kind, field in FIELDS.items():
            if self._by_kind[kind]:
                setattr(counts, field, self._by_kind[kind])


class Summary:
    """The part of one sample that a caller may see, in total, by key and by user."""

    def __init__(self, sample: KeySample, caller: Principal) -> None:
        self.total = Estimate()
        self.users: dict[str, Estimate] = defaultdict(Estimate)
        keys: dict[Target, Estimate] = defaultdict(Estimate)
        for event, weight in _visible_events(sample, caller):
            self.total.add(event, weight)
            keys[event.key, event.is_prefix].add(event, weight)
            if event.user is not None and (caller.permissions.admin or event.user == caller.user != ""):
                self.users[event.user].add(event, weight)
        self.keys = {target: estimate for target, estimate in keys.items() if estimate.is_significant}

    def top_keys(self) -> Iterator[Target]:
        """Yield the keys with the most events, as many as fit into a response."""
        size_bytes = 0
        for target in nlargest(limits.ACTIVITY_ROWS_MAX, self.keys, lambda target: self.keys[target].total):
            size_bytes += len(target[0])
            if size_bytes > limits.ACTIVITY_KEYS_SIZE_BYTES_MAX:
                return
            yield target

    def top_users(self) -> list[str]:
        """Return the users with the most events."""
        return nlargest(limits.ACTIVITY_ROWS_MAX, self.users, lambda name: self.users[name].total)


def _visible_events(sample: KeySample, caller: Principal) -> Iterator[tuple[Event, int]]:
    """Yield the events for which the caller may read every key involved, each with its weight."""
    readable = caller.permissions.read
    for second in sample.seconds:
        for event in second.events:
            if event.key.startswith(readable, 0, event.shared_size):
                yield event, second.weight


def report(activity: Activity, caller: Principal, now: Seconds) -> ActivityResponse:
    """Return what the caller may see of a node's samples."""
    response = ActivityResponse(
        window_ms=round((now - activity.accesses.seconds[0].began) * 1000),
        has_all_keys=b"" in caller.permissions.read,
        has_all_users=caller.permissions.admin,
    )
    summaries = [Summary(activity.accesses, caller), Summary(activity.contention, caller)]
    for summary in summaries:
        summary.total.write_to(response.total)
    for target in dict.fromkeys(target for summary in summaries for target in summary.top_keys()):
        counts = response.keys.add(key=target[0], is_prefix=target[1]).counts
        for summary in summaries:
            if target in summary.keys:
                summary.keys[target].write_to(counts)
    for name in dict.fromkeys(name for summary in summaries for name in summary.top_users()):
        counts = response.users.add(name=name).counts
        for summary in summaries:
            if name in summary.users:
                summary.users[name].write_to(counts)
    return response


@dataclass(frozen=True, kw_only=True)
class ActivityHandler:
    """Serves `Cluster.Activity` from this node's memory, and therefore also without a majority."""

    loop: asyncio.AbstractEventLoop
    activity: Activity
    scheduler: Scheduler

    async def report(self, request: ActivityRequest) -> ActivityResponse:
        """Return the estimates for the caller, and keep the node sampling."""
        caller = CALLER.get()
        # Every user may call this method, so the calls take turns with other expensive work (invariant 48).
        await self.scheduler.reserve(caller.user, "activity", limits.REQUESTS_WORK_MAX)
        self.activity.keep_sampling()
        return report(self.activity, caller, self.loop.time())

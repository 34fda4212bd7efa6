"""Data classes for a cluster's availability: figures, outages and elections. Times are Unix milliseconds.

The terms follow IEC 60050-192 (Dependability) and IEC 61703. *Up* means able to serve, and a *failure* is an
unplanned outage. *MTTF* (mean time to failure) is the uptime per failure, and *MTTR* (mean time to
restoration) is the failed time per failure. Without planned stops, the uptime share equals the steady-state
availability MTTF / (MTTF + MTTR). docs/availability.md defines when a node or a shard counts as down.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from kvctl.availability.intervals import Interval, Intervals, total_ms


@dataclass(frozen=True, slots=True)
class Outage:
    """A period in which a node, a shard or the cluster could not serve, clipped to the window."""

    interval: Interval
    planned: bool = False
    """True for a graceful stop or a leadership transfer, which do not count as failures."""
    reason: str = ""
    """The reason given by the first node that noticed the outage."""
    began_before: bool = False
    """True if the outage began before the window."""
    ongoing: bool = False
    """True if the outage had not ended by the end of the window."""


@dataclass(frozen=True, slots=True)
class Figures:
    """Uptime and downtime totals over the observed time."""

    up_ms: int = 0
    failed_ms: int = 0
    planned_ms: int = 0
    """The downtime due to planned outages."""
    failures: int = 0
    """The number of unplanned outages, including those that extend beyond the window."""
    stops: int = 0
    """The number of planned outages."""
    longest: Outage | None = None
    """The longest failure."""

    @property
    def down_ms(self) -> int:
        """The total downtime, planned or not."""
        return self.failed_ms + self.planned_ms

    @property
    def uptime_share(self) -> float | None:
        """The fraction of the observed time that was uptime, or None if nothing was observed."""
        observed_ms = self.up_ms + self.down_ms
        return self.up_ms / observed_ms if observed_ms else None

    @property
    def mttf_ms(self) -> float | None:
        """The mean time to failure, or None without failures, in which case `up_ms` is a lower bound."""
        return self.up_ms / self.failures if self.failures else None

    @property
    def mttr_ms(self) -> float | None:
        """The mean time to restoration, or None without failures.

        This is an underestimate if the window clips an outage.
        """
        return self.failed_ms / self.failures if self.failures else None


def figures(observed: Intervals, outages: Iterable[Outage]) -> Figures:
    """Compute the totals over `observed`. The outages must be disjoint and lie within it."""
    failed = [outage for outage in outages if not outage.planned]
    planned = [outage for outage in outages if outage.planned]
    failed_ms, planned_ms = (sum(outage.interval.ms for outage in part) for part in (failed, planned))
    return Figures(
        up_ms=total_ms(observed) - failed_ms - planned_ms,
        failed_ms=failed_ms,
        planned_ms=planned_ms,
        failures=len(failed),
        stops=len(planned),
        longest=max(failed, key=lambda outage: outage.interval.ms, default=None),
    )


@dataclass(frozen=True, slots=True)
class NodeAvailability:
    """The availability of a node, from the other nodes' observations and its own record of restarts."""

    name: str
    state: str
    """The state at the end of the window: ACTIVE, RECOVERING, FAILED, INACTIVE (stopped) or UNKNOWN."""
    figures: Figures
    outages: tuple[Outage, ...]
    observed: Intervals
    """The times at which the node's state is known, starting when it first served."""
    recovering: Intervals = ()
    """The times at which the node was up but reported that it was catching up or low on disk space."""
    starts: tuple[int, ...] = ()
    """The start times of the node's process."""
    responded: bool = True
    """True if the node returned its own record."""


@dataclass(frozen=True, slots=True, order=True)
class Election:
    """A leader election, taken from the new leader's record or, failing that, from a follower's."""

    shard: int
    term: int
    leader: str
    previous: str
    """The previous leader, or empty if unknown."""
    at_ms: int
    """The time at which the new leader could serve, or at which the reporting follower first heard it."""
    leaderless_ms: int
    """The time since the reporting node last heard from the previous leader."""
    cause: str
    """One of START, NODE_FAILED, TIMEOUT, TRANSFER and UNSPECIFIED."""


@dataclass(frozen=True, slots=True)
class ShardAvailability:
    """The availability of a shard, which is up while it has a leader that can serve."""

    shard: int
    leader: str
    """The leader at the end of the window, or empty if none is known."""
    figures: Figures
    outages: tuple[Outage, ...]
    observed: Intervals
    """The time since the shard's first known leader."""
    elections: tuple[Election, ...]
    """The elections within the window, oldest first."""
    leaderships: tuple[tuple[str, Interval], ...] = ()
    """Each leader within the window, with the interval in which it led."""


@dataclass(frozen=True, slots=True)
class SystemAvailability:
    """The availability of the cluster, which is up while every shard is up."""

    figures: Figures
    outages: tuple[Outage, ...]
    observed: Intervals


@dataclass(frozen=True, slots=True)
class SuccessRate:
    """The outcomes of the requests with one operation and consistency."""

    operation: str
    consistency: str
    """The consistency in upper case, such as "STRONG"."""
    counts: Mapping[str, int]
    """The number of requests by outcome, which is "OK" or an error reason."""
    answered: int
    """The number of requests that succeeded or got a definitive error. See `outcomes.ANSWERS`."""
    unanswered: int
    """The number of requests that the cluster failed to serve."""

    @property
    def share(self) -> float | None:
        """The fraction of the counted requests that were answered, or None if there were none."""
        counted = self.answered + self.unanswered
        return self.answered / counted if counted else None


@dataclass(frozen=True, slots=True)
class Availability:
    """The availability of a cluster, its nodes and its shards within a time window."""

    window: Interval
    observers: tuple[str, ...]
    """The nodes whose records were used."""
    missing: Mapping[str, str]
    """The error message of each node that did not respond. Events that only these nodes saw are missing."""
    clock_spread_ms: int
    """An estimate of the observers' clock skew: the spread of the timestamps in their concurrent responses.
    """
    nodes: tuple[NodeAvailability, ...]
    shards: tuple[ShardAvailability, ...]
    system: SystemAvailability
    outcomes: tuple[SuccessRate, ...] = ()
    """The success rates that the nodes counted, over the intervals in `counted`."""
    clients: tuple[SuccessRate, ...] = ()
    """The success rates from the clients' traces."""
    counted: Mapping[str, Interval] = field(default_factory=dict)
    """For each responding node, the interval that its request counters cover: the time since it started."""

    @property
    def lost_counts(self) -> tuple[str, ...]:
        """The nodes that restarted within the window and so lost their earlier request counts."""
        return tuple(
            node.name
            for node in self.nodes
            if node.name in self.counted
            and any(outage.interval.from_ms <= self.counted[node.name].from_ms for outage in node.outages)
        )

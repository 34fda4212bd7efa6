"""Determines when each node was down, by reconciling the observers' reports with the node's own record.

docs/availability.md explains the rules:

- Worst first. The node that the largest share of its observers reports dead counts as dead, if that share is
  at least half. Its own reports are then discarded, and the step repeats. This keeps a partitioned node from
  making the others look dead.
- An observer votes on a node while the observer is running and has reported on that node. It does not vote
  while it is dead itself, nor within `MARGIN_MS` of that time, because observers detect failures at different
  moments and their clocks differ.
- A node's own record of its restarts overrides all observers: it was down between two incarnations.
- Time with an unknown state is not counted, unless it lies between two parts of the same outage.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import dropwhile, groupby, pairwise
from typing import NamedTuple

from kvctl.availability.intervals import Interval, Intervals, contains, union
from kvctl.availability.observers import Observer, ReportedState, StateChange
from kvctl.availability.voting import NO_VERDICT, ObserverVotes, Verdict

MARGIN_MS = 1000
"""Twice the clock skew that nodes tolerate (`clock.skew_ms_max`)."""
FLICKER_MS = 250
"""A real failure lasts longer, because it counts from the node's last message."""


class StateInterval(NamedTuple):
    """An interval in which a node's state did not change."""

    interval: Interval
    state: ReportedState
    reason: str = ""


@dataclass(frozen=True, slots=True)
class NodeHistory:
    """The states of a node, from when it first served to the end of the records."""

    name: str
    periods: tuple[StateInterval, ...]
    """Consecutive intervals, with state NONE where it is unknown. Empty if the node never served."""
    last: ReportedState
    """The latest state, even if the node never served."""
    starts: tuple[int, ...] = ()
    """The known start times of the node's process."""
    restarts: tuple[int, ...] = ()
    """Restarts that are evident only from a new incarnation number, because no node recorded an outage."""

    def times(self, state: ReportedState) -> Intervals:
        """Return the times at which the node was in `state`."""
        return union(period.interval for period in self.periods if period.state is state)

    def state_at(self, at_ms: int) -> ReportedState:
        for period in self.periods:
            if period.interval.from_ms <= at_ms < period.interval.to_ms:
                return period.state
        return ReportedState.NONE

    @property
    def dead(self) -> Intervals:
        """The times at which the node was stopped or failed."""
        return _dead(self.periods)


def histories(observers: Sequence[Observer], names: Sequence[str], end_ms: int) -> dict[str, NodeHistory]:
    """Return the history of each node up to `end_ms`, the time at which the records were fetched."""
    first = _vote(observers, names, {}, end_ms)
    # Ignore short intervals, which may be artifacts of clock skew in the reports of a partitioned observer.
    dead = {
        name: [interval for interval in _dead(found) if interval.ms > MARGIN_MS]
        for name, found in first.items()
    }
    voted = _vote(observers, names, dead, end_ms)
    return {name: _history(name, voted[name], observers, end_ms) for name in names}


def _dead(periods: Iterable[StateInterval]) -> Intervals:
    return union(period.interval for period in periods if period.state.dead)


# ---- Reports from other nodes ----


class _Change(NamedTuple):
    at_ms: int
    observer: int
    node: int
    verdict: Verdict = NO_VERDICT
    distrust: int = 0


def _vote(
    observers: Sequence[Observer], names: Sequence[str], dead: Mapping[str, Sequence[Interval]], end_ms: int
) -> dict[str, list[StateInterval]]:
    """Return each node's states as voted by the observers.

    `dead` holds the times at which each observer was dead itself, according to an earlier pass.
    """
    numbers = {name: number for number, name in enumerate(names)}
    votes = ObserverVotes(len(names), [numbers.get(observer.name, -1) for observer in observers])
    moments = [end_ms]
    verdicts = [[NO_VERDICT] * len(names)]
    changes = sorted(
        [*_reports(observers, numbers), *_distrusts(observers, dead, end_ms)],
        key=lambda change: change.at_ms,
    )
    for at_ms, together in groupby(changes, key=lambda change: change.at_ms):
        for change in together:
            if change.distrust:
                votes.distrust(change.observer, change.distrust)
            else:
                votes.record(change.observer, change.node, change.verdict)
        moments.insert(-1, at_ms)
        verdicts.append(votes.verdicts())
    return {
        name: _merge_adjacent(
            StateInterval(Interval(*interval), *found[number])
            for interval, found in zip(pairwise(moments), verdicts[1:], strict=True)
        )
        for name, number in numbers.items()
    }


def _reports(observers: Sequence[Observer], numbers: Mapping[str, int]) -> Iterable[_Change]:
    for observer, record in enumerate(observers):
        for node, reports in record.peer_states.items():
            if node in numbers:
                for reported in reports:
                    verdict = Verdict(reported.state, reported.reason)
                    yield _Change(reported.at_ms, observer, numbers[node], verdict)


def _distrusts(
    observers: Sequence[Observer], dead: Mapping[str, Sequence[Interval]], end_ms: int
) -> Iterable[_Change]:
    """Yield changes that exclude an observer for `MARGIN_MS` before and after each time that it was dead.

    While the observer is dead, the vote itself decides whether to exclude it.
    """
    for observer, record in enumerate(observers):
        for interval in dead.get(record.name, ()):
            for from_ms, to_ms in (
                (interval.from_ms - MARGIN_MS, interval.from_ms),
                (interval.to_ms, interval.to_ms + MARGIN_MS),
            ):
                yield _Change(from_ms, observer, -1, distrust=1)
                yield _Change(min(to_ms, end_ms), observer, -1, distrust=-1)


def _merge_adjacent(periods: Iterable[StateInterval]) -> list[StateInterval]:
    """Merge adjacent intervals with the same state, keeping the first reason, and drop empty intervals."""
    result: list[StateInterval] = []
    for period in periods:
        if period.interval.ms <= 0:
            continue
        last = result[-1] if result else None
        if last is not None and last.state is period.state and last.interval.to_ms == period.interval.from_ms:
            result[-1] = last._replace(interval=Interval(last.interval.from_ms, period.interval.to_ms))
        else:
            result.append(period)
    return result


# ---- The node's own record ----


def _history(
    name: str, voted: list[StateInterval], observers: Sequence[Observer], end_ms: int
) -> NodeHistory:
    own = next((observer for observer in observers if observer.name == name), None)
    voted = _without_flickers(voted)
    periods = voted if own is None else _overlay(voted, _own_periods(own, voted, end_ms))
    last = periods[-1].state if periods else ReportedState.NONE
    since_first_up = list(dropwhile(lambda period: not period.state.up, periods))
    known = _merge_adjacent(_fill_gaps(since_first_up))
    if own is not None:
        return NodeHistory(name, tuple(known), last, tuple(run.from_ms for run in own.runs))
    starts = _starts_seen(name, observers)
    return NodeHistory(name, tuple(known), last, tuple(starts), tuple(_unexplained_starts(starts, known)))


def _without_flickers(voted: list[StateInterval]) -> list[StateInterval]:
    """Drop a failure that lasts only until the votes against a partitioned observer have come in."""
    result = list(voted)
    for number in range(1, len(voted) - 1):
        before, here, after = voted[number - 1 : number + 2]
        if (
            here.state is ReportedState.FAILED
            and here.interval.ms < FLICKER_MS
            and before.state.up
            and after.state.up
        ):
            result[number] = before._replace(interval=here.interval)
    return _merge_adjacent(result)


def _own_periods(own: Observer, voted: Sequence[StateInterval], end_ms: int) -> list[StateInterval]:
    dead = [period.interval for period in voted if period.state.dead]
    reported = [*own.own_states, StateChange(end_ms, ReportedState.NONE)]
    for number, (report, following) in enumerate(pairwise(reported)):
        if report.state is ReportedState.FAILED:
            # The process died some time after its last sign of life. If other nodes noticed, use the time at
            # which they last heard from it.
            missed = (
                interval.from_ms
                for interval in dead
                if report.at_ms < interval.to_ms and interval.from_ms < following.at_ms
            )
            reported[number] = replace(report, at_ms=max(report.at_ms, next(missed, 0)))
    return [
        StateInterval(Interval(report.at_ms, following.at_ms), report.state, report.reason)
        for report, following in pairwise(reported)
    ]


def _overlay(left: Sequence[StateInterval], right: Sequence[StateInterval]) -> list[StateInterval]:
    """Combine two histories, taking the more severe state at each moment."""
    moments = sorted(
        {at for period in (*left, *right) for at in (period.interval.from_ms, period.interval.to_ms)}
    )
    sides = [_verdicts_at(periods, moments[:-1]) for periods in (left, right)]
    return _merge_adjacent(
        StateInterval(Interval(*ends), *max(verdicts, key=lambda verdict: verdict.state))
        for ends, *verdicts in zip(pairwise(moments), *sides, strict=True)
    )


def _verdicts_at(periods: Sequence[StateInterval], moments: Iterable[int]) -> Iterable[Verdict]:
    """Yield the state at each of `moments`, which must be in ascending order."""
    remaining = deque(periods)
    for at_ms in moments:
        while remaining and remaining[0].interval.to_ms <= at_ms:
            remaining.popleft()
        covers = remaining and remaining[0].interval.from_ms <= at_ms
        yield Verdict(remaining[0].state, remaining[0].reason) if covers else NO_VERDICT


def _fill_gaps(periods: Sequence[StateInterval]) -> list[StateInterval]:
    """Count an unknown interval between two down intervals as down."""
    result = list(periods)
    for number in range(1, len(result) - 1):
        before, here, after = result[number - 1 : number + 2]
        if here.state is ReportedState.NONE and before.state.down and after.state.down:
            result[number] = here._replace(
                state=before.state if before.state.dead else ReportedState.FAILED, reason=before.reason
            )
    return result


# ---- Restarts inferred from incarnation numbers ----


def _starts_seen(name: str, observers: Sequence[Observer]) -> list[int]:
    """Return when any observer first saw each incarnation of the node, except the earliest incarnation."""
    first: dict[int, int] = {}
    for observer in observers:
        for at_ms, incarnation in observer.incarnations.get(name, ()):
            first[incarnation] = min(at_ms, first.get(incarnation, at_ms))
    return sorted(first[incarnation] for incarnation in sorted(first)[1:])


def _unexplained_starts(starts: Sequence[int], known: Sequence[StateInterval]) -> list[int]:
    """Return the starts that no outage explains.

    At such a start the node was up just before, and no outage was in progress or had just ended.
    """
    up = union(period.interval for period in known if period.state.up)
    # A dead interval that begins exactly at the start is a separate outage, so shift it by 1 ms. A REPAIR
    # interval that begins then belongs to the start.
    down = union(
        Interval(s.interval.from_ms + s.state.dead, s.interval.to_ms + MARGIN_MS)
        for s in known
        if s.state.down
    )
    return [at_ms for at_ms in starts if contains(up, at_ms - 1) and not contains(down, at_ms)]

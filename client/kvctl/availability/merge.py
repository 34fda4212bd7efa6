"""Merges the nodes' records into availability figures for nodes, shards and the cluster. Does no I/O."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import groupby

from kvapi.v1 import cluster_pb2
from kvctl.availability import nodes, observers, outcomes, shards
from kvctl.availability.intervals import Interval, clip, covered_by_at_least, union
from kvctl.availability.model import (
    Availability,
    NodeAvailability,
    Outage,
    ShardAvailability,
    SuccessRate,
    SystemAvailability,
    figures,
)
from kvctl.availability.observers import ReportedState

STATES = {
    ReportedState.NONE: "UNKNOWN",
    ReportedState.UP: "ACTIVE",
    ReportedState.DEGRADED: "RECOVERING",
    ReportedState.REPAIR: "RECOVERING",
    ReportedState.STOPPED: "INACTIVE",
    ReportedState.FAILED: "FAILED",
}


def availability(
    answers: Sequence[cluster_pb2.AvailabilityResponse],
    missing: Mapping[str, str] | None = None,
    replicas: Mapping[int, Sequence[str]] | None = None,
    window: tuple[int | None, int | None] = (None, None),
    clients: tuple[SuccessRate, ...] = (),
) -> Availability:
    """Compute the availability within `window` from the records of the nodes that responded.

    Args:
        answers: The nodes' records.
        missing: The error message of each node that did not respond.
        replicas: The nodes that host each shard, where known. A shard also counts as down while it lacks a
            majority of them.
        window: Start and end in Unix milliseconds. They default to the first record and the last response.
        clients: Success rates from client traces, which are copied into the result.

    Raises:
        ValueError: `answers` is empty.
    """
    if not answers:
        raise ValueError("cannot compute availability without the record of at least one node")
    missing = dict(missing or {})
    replicas = replicas or {}
    records = [observers.read(answer) for answer in sorted(answers, key=lambda answer: answer.node)]
    answered = {record.name for record in records}
    reported = {event.node for answer in answers for event in answer.events}
    names = sorted(answered.union(missing, reported, *replicas.values()))
    end_ms = max(record.runs[-1].to_ms for record in records)
    node_histories = nodes.histories(records, names, end_ms)
    shard_histories = shards.histories(answers, node_histories, replicas, end_ms)
    within = _window(window, node_histories.values(), shard_histories, end_ms)
    shard_availability = tuple(_shard(history, within, end_ms) for history in shard_histories)
    removed = {event.node for answer in answers for event in answer.events if event.removed}
    members = (_node(node_histories[name], within, end_ms, name in answered) for name in names)
    times = [answer.at_ms for answer in answers]
    return Availability(
        window=within,
        observers=tuple(sorted(answered)),
        missing=missing,
        clock_spread_ms=max(times) - min(times),
        nodes=tuple(
            replace(node, state="REMOVED") if node.name in removed and node.state == "UNKNOWN" else node
            for node in members
        ),
        shards=shard_availability,
        system=_system(shard_availability, {each.shard for each in shard_histories if each.is_from_split}),
        outcomes=outcomes.node_success_rates(answers),
        clients=clients,
        counted={answer.node: Interval(answer.started_ms, answer.at_ms) for answer in answers},
    )


def _window(
    wanted: tuple[int | None, int | None],
    node_histories: Iterable[nodes.NodeHistory],
    shard_histories: Iterable[shards.ShardHistory],
    end_ms: int,
) -> Interval:
    begins = [history.periods[0].interval.from_ms for history in node_histories if history.periods]
    begins += [history.observed[0].from_ms for history in shard_histories if history.observed]
    from_ms, to_ms = wanted
    to_ms = end_ms if to_ms is None else min(to_ms, end_ms)
    return Interval(min(min(begins, default=end_ms) if from_ms is None else from_ms, to_ms), to_ms)


def _clip_outage(outage: Outage, window: Interval, end_ms: int) -> Outage | None:
    """Clip an outage to the window, or return None if it lies outside. An outage may have zero length."""
    interval = outage.interval
    if interval.ms and (interval.to_ms <= window.from_ms or interval.from_ms >= window.to_ms):
        return None
    if not window.from_ms <= interval.from_ms <= window.to_ms and not interval.ms:
        return None
    return replace(
        outage,
        interval=Interval(max(interval.from_ms, window.from_ms), min(interval.to_ms, window.to_ms)),
        began_before=interval.from_ms < window.from_ms,
        ongoing=interval.ms > 0 and (interval.to_ms > window.to_ms or interval.to_ms >= end_ms),
    )


def _clip_outages(outages: Iterable[Outage], window: Interval, end_ms: int) -> tuple[Outage, ...]:
    return tuple(part for outage in outages if (part := _clip_outage(outage, window, end_ms)) is not None)


def _node(history: nodes.NodeHistory, window: Interval, end_ms: int, answers: bool) -> NodeAvailability:
    known = union(period.interval for period in history.periods if period.state is not ReportedState.NONE)
    observed = clip(known, window)
    outages = _clip_outages(_node_outages(history), window, end_ms)
    at_end = [
        period.state
        for period in history.periods
        if period.interval.from_ms < window.to_ms <= period.interval.to_ms
    ]
    last = at_end[0] if at_end else history.last if window.to_ms == end_ms else ReportedState.NONE
    return NodeAvailability(
        name=history.name,
        state=STATES[last],
        figures=figures(observed, outages),
        outages=outages,
        observed=observed,
        recovering=clip(history.times(ReportedState.DEGRADED), window),
        starts=tuple(at_ms for at_ms in history.starts if window.from_ms <= at_ms < window.to_ms),
        responded=answers,
    )


def _node_outages(history: nodes.NodeHistory) -> list[Outage]:
    """Return one outage for each run of down states, and one for each restart that no observer noticed."""
    found = [
        Outage(Interval(at_ms, at_ms), reason=f"{observers.RESTARTED}, unnoticed")
        for at_ms in history.restarts
    ]
    for is_down, group in groupby(history.periods, key=lambda period: period.state.down):
        if is_down:
            run = list(group)
            interval = Interval(run[0].interval.from_ms, run[-1].interval.to_ms)
            found.append(Outage(interval, run[0].state is ReportedState.STOPPED, run[0].reason))
    return sorted(found, key=lambda outage: outage.interval)


def _shard(history: shards.ShardHistory, window: Interval, end_ms: int) -> ShardAvailability:
    observed = clip(history.observed, window)
    outages = _clip_outages(history.outages, window, end_ms)
    led = tuple((name, interval) for name, whole in history.leaderships for interval in clip([whole], window))
    leader = led[-1][0] if led and led[-1][1].to_ms == window.to_ms else ""
    elections = tuple(
        election for election in history.elections if window.from_ms <= election.at_ms <= window.to_ms
    )
    return ShardAvailability(
        history.shard, leader, figures(observed, outages), outages, observed, elections, led
    )


def _system(found: Sequence[ShardAvailability], from_split: Container[int]) -> SystemAvailability:
    """Return the cluster's availability: it is down while any shard is down.

    The cluster counts as observed while all shards that have any record are observed. The shards in
    `from_split` did not exist before their records begin, so the others decide.
    """
    known = [shard for shard in found if shard.observed]
    oldest = [shard for shard in known if shard.shard not in from_split] or known
    observed = covered_by_at_least([shard.observed for shard in oldest], len(oldest)) if known else ()
    outages = []
    down = union(outage.interval for shard in known for outage in shard.outages)
    for interval in (part for whole in observed for part in clip(down, whole)):
        parts = [
            (shard.shard, outage)
            for shard in known
            for outage in shard.outages
            if outage.interval.from_ms < interval.to_ms and outage.interval.to_ms > interval.from_ms
        ]
        causes = [outage for _, outage in parts]
        first = min(causes, key=lambda outage: (outage.planned, outage.interval.from_ms))
        reason = f"{_shards_text(sorted({shard for shard, _ in parts}))}: {first.reason}"
        planned = all(outage.planned for outage in causes)
        began_before = any(
            outage.began_before for outage in causes if outage.interval.from_ms <= interval.from_ms
        )
        ongoing = any(outage.ongoing for outage in causes if outage.interval.to_ms >= interval.to_ms)
        outages.append(Outage(interval, planned, reason, began_before, ongoing))
    return SystemAvailability(figures(observed, outages), tuple(outages), observed)


def _shards_text(numbers: Sequence[int]) -> str:
    return f"shard {numbers[0]}" if len(numbers) == 1 else f"shards {', '.join(map(str, numbers))}"

"""Converts availability results to JSON. Times appear as text and Unix milliseconds, shares as fractions."""

from __future__ import annotations

from typing import Any

from kvcommon.times import time_text
from kvctl.availability.intervals import Interval, Intervals
from kvctl.availability.model import (
    Availability,
    Election,
    Figures,
    NodeAvailability,
    Outage,
    ShardAvailability,
    SuccessRate,
)


def as_json(found: Availability) -> dict[str, Any]:
    return {
        "window": _interval(found.window),
        "observers": list(found.observers),
        "missing": dict(found.missing),
        "clock_spread_ms": found.clock_spread_ms,
        "system": _figures(found.system.figures) | {"outages": _outages(found.system.outages)},
        "nodes": [_node(node, found.counted.get(node.name)) for node in found.nodes],
        "shards": [_shard(shard) for shard in found.shards],
        "requests": [_rate(rate) for rate in found.outcomes],
        "clients": [_rate(rate) for rate in found.clients],
    }


def _node(node: NodeAvailability, counted: Interval | None) -> dict[str, Any]:
    return {
        "name": node.name,
        "state": node.state,
        "answers": node.responded,
        **_figures(node.figures),
        "outages": _outages(node.outages),
        "observed": _intervals(node.observed),
        "recovering": _intervals(node.recovering),
        "starts": [_timestamp(at_ms) for at_ms in node.starts],
        "requests_since": None if counted is None else _timestamp(counted.from_ms),
    }


def _shard(shard: ShardAvailability) -> dict[str, Any]:
    return {
        "shard": shard.shard,
        "leader": shard.leader or None,
        **_figures(shard.figures),
        "outages": _outages(shard.outages),
        "observed": _intervals(shard.observed),
        "elections": [_election(election) for election in shard.elections],
        "leaderships": [{"leader": leader} | _interval(interval) for leader, interval in shard.leaderships],
    }


def _timestamp(at_ms: int) -> dict[str, Any]:
    return {"time": time_text(at_ms), "at_ms": at_ms}


def _interval(interval: Interval) -> dict[str, Any]:
    return {
        "from": time_text(interval.from_ms),
        "to": time_text(interval.to_ms),
        "from_ms": interval.from_ms,
        "to_ms": interval.to_ms,
        "duration_ms": interval.ms,
    }


def _intervals(intervals: Intervals) -> list[dict[str, Any]]:
    return [_interval(interval) for interval in intervals]


def _outages(outages: tuple[Outage, ...]) -> list[dict[str, Any]]:
    return [_outage(outage) for outage in outages]


def _outage(outage: Outage) -> dict[str, Any]:
    return _interval(outage.interval) | {
        "planned": outage.planned,
        "began_before": outage.began_before,
        "ongoing": outage.ongoing,
        "reason": outage.reason,
    }


def _figures(figures: Figures) -> dict[str, Any]:
    return {
        "uptime_share": figures.uptime_share,
        "up_ms": figures.up_ms,
        "down_ms": figures.down_ms,
        "failed_ms": figures.failed_ms,
        "planned_ms": figures.planned_ms,
        "failures": figures.failures,
        "stops": figures.stops,
        "mttf_ms": figures.mttf_ms,
        "mttr_ms": figures.mttr_ms,
        "longest_ms": figures.longest.interval.ms if figures.longest else None,
    }


def _election(election: Election) -> dict[str, Any]:
    return _timestamp(election.at_ms) | {
        "term": election.term,
        "leader": election.leader,
        "previous": election.previous or None,
        "leaderless_ms": election.leaderless_ms,
        "cause": election.cause,
    }


def _rate(rate: SuccessRate) -> dict[str, Any]:
    return {
        "operation": rate.operation,
        "consistency": rate.consistency,
        "answered": rate.answered,
        "unanswered": rate.unanswered,
        "share": rate.share,
        "outcomes": dict(rate.counts),
    }

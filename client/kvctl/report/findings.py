"""Writes the summary sentences at the top of the report.

Problems come first, then the main source of latency, then good news. The result is deterministic.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from kvctl.availability.model import Availability, NodeAvailability, SuccessRate
from kvctl.availability.outcomes import client_operations, unanswered_counts
from kvctl.availability.shards import HANDOVER_MS_MAX
from kvctl.cli.format import count_text
from kvctl.report.format import count, duration_ms_text, moment_text, percent_text
from kvctl.report.model import Kind, Report
from kvctl.traces.format import format_duration, join_names, times

SENTENCES_MAX = 3
FAILED_NAMED_MAX = 3
SHARE_MIN = 0.15
"""A stage is named only if it accounts for at least this fraction of the time."""
TAIL_RATIO_MIN = 8
"""The ratio of p99 to the median is mentioned if it is at least this large."""


def findings(report: Report) -> list[str]:
    """Return at most `SENTENCES_MAX` sentences, most severe first."""
    problems = [*_missing_sources(report), *_outages(report.availability), *_unanswered(report)]
    good_news = [*_no_outage(report.availability), *_all_answered(report)]
    ranked = [*problems[: SENTENCES_MAX - 1], *_slow(report), *problems[SENTENCES_MAX - 1 :], *good_news]
    return ranked[:SENTENCES_MAX]


def _missing_sources(report: Report) -> Iterator[str]:
    if report.sources.unreachable:
        names = sorted(report.sources.unreachable)
        owner = "its" if len(names) == 1 else "their"
        yield f"{join_names(names)} did not respond, so {owner} data is missing."
    if report.sources.denied:
        yield f"Access was denied, so this report lacks {join_names(sorted(report.sources.denied))}."


def _outages(found: Availability | None) -> Iterator[str]:
    if found is None:
        return
    failed = sorted(
        (node for node in found.nodes if node.figures.failures), key=lambda node: -node.figures.failed_ms
    )
    if failed:
        named = "; ".join(_failures(node) for node in failed[:FAILED_NAMED_MAX])
        unnamed = failed[FAILED_NAMED_MAX:]
        others = f"; {count_text(len(unnamed), 'more node')} also failed" if unnamed else ""
        yield f"{named}{others}; {_leaderless(found)}."
    elif _shard_outages(found):
        stopped = [node.name for node in found.nodes if node.figures.stops]
        cause = (
            f" while {join_names(stopped)} {'was' if len(stopped) == 1 else 'were'} stopped"
            if stopped and not found.system.figures.failures
            else ""
        )
        yield f"No node failed, but {_leaderless(found)}{cause}."


def _failures(node: NodeAvailability) -> str:
    figures = node.figures
    longest = figures.longest
    if figures.failures == 1 and longest is not None:
        since = moment_text(longest.interval.from_ms)
        verb = "has been" if longest.ongoing else "was"
        return f"{node.name} failed at {since} and {verb} down for {duration_ms_text(longest.interval.ms)}"
    downtime = duration_ms_text(figures.failed_ms)
    return f"{node.name} failed {times(figures.failures)} and was down for {downtime} in total"


def _shard_outages(found: Availability) -> dict[int, int]:
    """Return the longest outage of each shard that had one, in milliseconds, apart from handovers."""
    durations = {
        shard.shard: [
            outage.interval.ms
            for outage in shard.outages
            if not outage.planned or outage.interval.ms > HANDOVER_MS_MAX
        ]
        for shard in found.shards
    }
    return {shard: max(lengths) for shard, lengths in durations.items() if lengths}


def _leaderless(found: Availability) -> str:
    outages = _shard_outages(found)
    if not outages:
        return "no shard lost its leader"
    shards = [str(shard) for shard in outages]
    longest = max(outages.values())
    if len(shards) == 1:
        return f"shard {shards[0]} had no leader for {duration_ms_text(longest)}"
    named = f"shards {join_names(shards)}" if len(shards) <= 6 else f"{len(shards)} shards"
    return f"{named} had no leader for up to {duration_ms_text(longest)}"


def _unanswered(report: Report) -> Iterator[str]:
    """Report unanswered requests.

    The nodes' counters are preferred. If they show no failure, the clients' traces are used. The nodes'
    traces are the last resort and give no percentage, because failed requests are always traced.
    """
    measured = next(
        (found for found in (report.outcomes, report.outcomes_of_clients) if _count_unanswered(found)), ()
    )
    rates = client_operations(
        measured or (() if report.outcomes or report.outcomes_of_clients else report.outcomes_of_traces)
    )
    missing = _count_unanswered(rates)
    total = sum(rate.answered + rate.unanswered for rate in rates)
    if not missing:
        return
    reasons: Counter[str] = Counter()
    for rate in rates:
        reasons.update(unanswered_counts(rate))
    named = join_names([f"{reason} ({count(number)})" for reason, number in reasons.most_common(3)])
    of = f"of {count(total)} requests ({percent_text(missing / total)})" if measured else "traced requests"
    where = " according to clients" if measured and measured is report.outcomes_of_clients else ""
    lost = _lost_counts(report) if measured is report.outcomes else ""
    yield f"{count(missing)} {of} were not answered{where}: {named}{lost}."


def _count_unanswered(rates: Iterable[SuccessRate]) -> int:
    return sum(rate.unanswered for rate in client_operations(rates))


def _lost_counts(report: Report) -> str:
    """Return a clause that names the nodes whose counters were reset by a restart, or "" if none."""
    lost = report.lost_counts
    return f"; counts from before the restart of {join_names(lost)} are missing" if lost else ""


def _slow(report: Report) -> Iterator[str]:
    """Report the latency and the main stages of the kind of request with the most total time."""
    if report.latency is None:
        return
    kind, histogram = next(iter(report.latency.distributions.items()))
    p50 = histogram.percentile(50)
    p99 = histogram.percentile(99)
    tail = f", {p99 / p50:.0f} times as long" if p50 and p99 / p50 >= TAIL_RATIO_MIN else ""
    yield (
        f"Most time went to {kind.label}: {format_duration(p50 * 1000)} at the median, "
        f"{format_duration(p99 * 1000)} at p99{tail}{_waits(report, kind)}."
    )


def _waits(report: Report, kind: Kind) -> str:
    over_time = report.over_time.get(kind) or report.over_time.get(kind._replace(by_client=True))
    if over_time is None:
        return ""
    largest = list(over_time.stage_shares().items())[:2]
    named = [f"{stage} ({100 * share:.0f} %)" for stage, share in largest if share >= SHARE_MIN]
    return f"; traced requests spent most of it in {join_names(named)}" if named else ""


def _no_outage(found: Availability | None) -> Iterator[str]:
    if found is None or _shard_outages(found) or any(node.figures.failures for node in found.nodes):
        return
    yield f"No node failed and no shard lost its leader in the {duration_ms_text(found.window.ms)} on record."


def _all_answered(report: Report) -> Iterator[str]:
    """Report that all requests were answered, noting any period that the counters do not cover."""
    total = sum(rate.answered for rate in client_operations(report.outcomes))
    if not total or _count_unanswered(report.outcomes) or _count_unanswered(report.outcomes_of_clients):
        return
    if lost := _lost_counts(report):
        yield f"All {count(total)} counted requests were answered{lost}."
    else:
        yield f"All {count(total)} requests were answered."

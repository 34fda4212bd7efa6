"""Renders the report's "Outcomes" section. `kvctl.availability.outcomes` defines what counts as answered."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from markupsafe import Markup

from kvctl.availability.model import SuccessRate
from kvctl.availability.outcomes import ANSWERS, NOT_COUNTED, is_unanswered, lost_counts_text
from kvctl.report.format import count, percent_text
from kvctl.report.markup import join, tag
from kvctl.report.model import Report
from kvctl.report.sections import missing, section
from kvctl.report.tables import table

BATCH = "batch"
"""Batches are excluded from totals, because their operations are counted individually."""


def unanswered_counts(rate: SuccessRate) -> Mapping[str, int]:
    """Return the number of unanswered requests by error reason."""
    return {outcome: number for outcome, number in rate.counts.items() if is_unanswered(outcome)}


def client_operations(rates: Iterable[SuccessRate]) -> list[SuccessRate]:
    """Return the rates of client operations, excluding sub-requests and batches."""
    return [rate for rate in rates if "/" not in rate.operation and rate.operation != BATCH]


def outcomes_section(report: Report) -> Markup:
    """Render the success rates by operation and consistency, as seen by nodes and by clients."""
    lead = (
        "An error about the request itself, such as COMPARE_FAILED, counts as answered. A request that the "
        "cluster failed to serve counts as not answered."
    )
    tables = [*_node_outcomes(report), *_client_outcomes(report)]
    if not tables:
        return section("outcomes", "Outcomes", "", missing("No request outcomes are available."))
    return section("outcomes", "Outcomes", lead, *tables)


def _node_outcomes(report: Report) -> Iterator[Markup]:
    if report.outcomes:
        remark = "Counted since each node started. A forwarded request counts once, on the first node."
        if report.availability is not None and (lost := lost_counts_text(report.availability)):
            remark = f"{remark} {lost}"
        yield from (
            tag("h3", "Seen by nodes"),
            _rates(report.outcomes, exact=True),
            tag("p", remark, class_="remark"),
        )
    elif report.outcomes_of_traces:
        remark = (
            "These are traced requests only. Failed requests are always traced, but successful ones only if "
            "they are sampled or slow, so no success rate is shown. Query a running cluster to get one."
        )
        rates = _rates(report.outcomes_of_traces, exact=False)
        yield from (tag("h3", "Seen by nodes"), rates, tag("p", remark, class_="remark"))


def _client_outcomes(report: Report) -> Iterator[Markup]:
    if report.outcomes_of_clients:
        remark = (
            "Each traced operation counts once, including its retries. The rates are accurate only if "
            "clients sample operations regardless of their outcome."
        )
        rates = _rates(report.outcomes_of_clients, exact=True)
        yield from (tag("h3", "Seen by clients"), rates, tag("p", remark, class_="remark"))


def _rates(rates: Iterable[SuccessRate], *, exact: bool) -> Markup:
    headers = [
        "operation",
        "consistency",
        *(["success rate"] if exact else []),
        "answered",
        "not answered",
        "outcomes",
    ]
    rows = [
        [
            rate.operation,
            _consistency(rate),
            *([percent_text(rate.share)] if exact else []),
            count(rate.answered),
            tag("strong", count(rate.unanswered), class_="error") if rate.unanswered else "0",
            _outcome_badges(rate),
        ]
        for rate in sorted(rates, key=lambda rate: ("/" in rate.operation, rate.operation, rate.consistency))
    ]
    return table(
        headers,
        rows,
        caption="Outcomes by operation",
        numeric="success rate|answered|not answered",
        class_="rates",
    )


def _consistency(rate: SuccessRate) -> str:
    return "" if rate.consistency == "UNSPECIFIED" else rate.consistency.lower()


def _outcome_badges(rate: SuccessRate) -> Markup:
    """Render each outcome with its count, most frequent first."""
    ranked = sorted(rate.counts.items(), key=lambda item: (-item[1], item[0]))
    return join(
        (
            tag(
                "span",
                f"{outcome} {count(number)}",
                class_="ending"
                if outcome in ANSWERS
                else "ending expected"
                if outcome in NOT_COUNTED
                else "ending error",
            )
            for outcome, number in ranked
        ),
        " ",
    )

"""Renders the report's "Outcomes" section. `kvctl.availability.outcomes` defines what counts as answered."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from markupsafe import Markup

from kvctl.availability.model import SuccessRate
from kvctl.availability.outcomes import ANSWERS, NOT_COUNTED, is_unanswered, lost_counts_text
from kvctl.report.format import count, percent_text
from kvctl.report.markup import join, tag
from kvctl.report.model import Report
from kvctl.report.sections import footnote, missing, section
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
        yield _rates("Seen by nodes", report.outcomes, remark, exact=True)
    elif report.outcomes_of_traces:
        remark = (
            "These are traced requests only. Failed requests are always traced, but successful ones only if "
            "they are sampled or slow, so no success rate is shown. Query a running cluster to get one."
        )
        yield _rates("Seen by nodes", report.outcomes_of_traces, remark, exact=False)


def _client_outcomes(report: Report) -> Iterator[Markup]:
    if report.outcomes_of_clients:
        remark = (
            "Each traced operation counts once, including its retries. The rates are accurate only if "
            "clients sample operations regardless of their outcome."
        )
        yield _rates("Seen by clients", report.outcomes_of_clients, remark, exact=True)


def _rates(title: str, rates: Iterable[SuccessRate], remark: str, *, exact: bool) -> Markup:
    """Render a table with its heading and footnote. Success rates are shown only if they are `exact`."""
    numeric = [*(["success rate"] if exact else []), "answered", "not answered"]
    headers = ["operation", "consistency", *numeric, "outcomes"]
    rows = [
        [
            rate.operation,
            "" if rate.consistency == "UNSPECIFIED" else rate.consistency.lower(),
            *([percent_text(rate.share)] if exact else []),
            count(rate.answered),
            tag("strong", count(rate.unanswered), class_="error") if rate.unanswered else "0",
            _outcome_badges(rate),
        ]
        for rate in sorted(rates, key=lambda rate: ("/" in rate.operation, rate.operation, rate.consistency))
    ]
    content = table(headers, rows, caption="Outcomes by operation", numeric=numeric, class_="rates")
    return join([tag("h3", title), content, footnote(remark)])


def _outcome_badges(rate: SuccessRate) -> Markup:
    """Render each outcome with its count, most frequent first."""
    ranked = sorted(rate.counts.items(), key=lambda item: (-item[1], item[0]))
    return join((_badge(outcome, number) for outcome, number in ranked), " ")


def _badge(outcome: str, number: int) -> Markup:
    style = "" if outcome in ANSWERS else " expected" if outcome in NOT_COUNTED else " error"
    return tag("span", f"{outcome} {count(number)}", class_=f"ending{style}")

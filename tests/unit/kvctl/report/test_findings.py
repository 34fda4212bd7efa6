"""Tests the findings that summarize a report, most severe first."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvctl.availability.intervals import Interval
from kvctl.availability.model import Outage, figures
from kvctl.availability.outcomes import success_rates
from kvctl.report.findings import findings
from kvctl.report.model import Sources
from tests.support.reports import AT_MS, PUT, availability, over_time, report


def healthy() -> dict[str, object]:
    """Return the report fields of a cluster without failures."""
    found = availability()
    nodes = tuple(replace(node, outages=(), figures=figures(node.observed, ())) for node in found.nodes)
    shards = tuple(replace(shard, outages=(), figures=figures(shard.observed, ())) for shard in found.shards)
    system = replace(found.system, outages=(), figures=figures(found.system.observed, ()))
    return {
        "availability": replace(found, nodes=nodes, shards=shards, system=system),
        "outcomes": success_rates({("put", "STRONG", "OK"): 2000, ("put", "STRONG", "COMPARE_FAILED"): 5}),
    }


def test_findings_report_outage_unanswered_requests_and_latency() -> None:
    assert findings(report()) == [
        "n2 failed at 22:13:35 UTC on 14 Nov and was down for 15.0 s; shard 0 had no leader for 1.0 s.",
        "10 of 2,100 requests (0.5 %) were not answered: NO_LEADER (10).",
        "Most time went to put strong: 2.0 ms at the median, 3.0 ms at p99; "
        "traced requests spent most of it in fsync (86 %).",
    ]


def test_findings_of_healthy_cluster_report_no_failures() -> None:
    """COMPARE_FAILED counts as answered."""
    first, *rest = findings(report(**healthy()))
    assert first.startswith("Most time went to put strong")
    assert rest == [
        "No node failed and no shard lost its leader in the 1 min 0 s on record.",
        "All 2,005 requests were answered.",
    ]


@pytest.mark.parametrize(
    ("gap_ms", "text"), [(10_000, "shard 0 had no leader for 10.0 s"), (50, "no shard lost")]
)
def test_planned_gap_is_an_outage_if_it_is_longer_than_a_handover(gap_ms: int, text: str) -> None:
    """Two of three nodes that stop on SIGTERM leave no majority."""
    found = report(**healthy()).availability
    assert found is not None
    gap = Outage(Interval(AT_MS, AT_MS + gap_ms), planned=True)
    found = replace(found, shards=(replace(found.shards[0], outages=(gap,)),))
    assert text in " ".join(findings(report(**healthy() | {"availability": found})))


def test_findings_mention_counts_lost_in_restart() -> None:
    found = replace(
        availability(),
        counted={"n1": Interval(AT_MS - 1, AT_MS + 60_000), "n2": Interval(AT_MS + 31_000, AT_MS + 60_000)},
    )
    sentences = findings(report(availability=found, outcomes=success_rates({("put", "STRONG", "OK"): 7})))
    assert (
        "All 7 counted requests were answered; counts from before the restart of n2 are missing." in sentences
    )
    some = findings(report(availability=found))[1]
    assert some.endswith(
        "were not answered: NO_LEADER (10); counts from before the restart of n2 are missing."
    )


def test_findings_report_failures_seen_only_by_clients() -> None:
    """A request that reaches no node is missing from the nodes' counts."""
    seen = success_rates({("put", "STRONG", "OK"): 6, ("put", "STRONG", "CONNECT_FAILED"): 2})
    sentences = findings(report(**healthy(), outcomes_of_clients=seen))
    assert (
        sentences[0] == "2 of 8 requests (25 %) were not answered according to clients: CONNECT_FAILED (2)."
    )
    assert not any("All" in sentence for sentence in sentences)


def test_findings_start_with_unreachable_nodes() -> None:
    """Missing data affects all other findings. There are at most three findings."""
    found = findings(report(sources=Sources(AT_MS, queried=["x"], unreachable={"n3": "refused"})))
    assert found[0] == "n3 did not respond, so its data is missing."
    assert len(found) == 3


def test_findings_of_files_claim_no_success_rate() -> None:
    """Failed requests are always traced, so their share among traced requests is meaningless."""
    rates = success_rates({("put", "STRONG", "OK"): 5, ("put", "STRONG", "NO_LEADER"): 5})
    first = findings(report(availability=None, outcomes=(), outcomes_of_traces=rates))[0]
    assert first == "5 traced requests were not answered: NO_LEADER (5)."


def test_findings_report_long_tail() -> None:
    found = report(**healthy())
    assert found.latency is not None
    histogram = found.latency.distributions[PUT]
    for _ in range(100):
        histogram.record(100_000)
    assert "times as long" in findings(found)[0]


def test_empty_report_has_no_findings() -> None:
    assert findings(report(latency=None, over_time={}, availability=None, outcomes=())) == []


def test_stage_shares_weigh_intervals_by_their_requests() -> None:
    found = over_time({"fsync": 3.0}, {"network": 1.0})
    few = replace(found.intervals[0], requests=10)
    many = replace(found.intervals[1], requests=30)
    assert replace(found, intervals=[few, many]).stage_shares() == {"fsync": 0.5, "network": 0.5}

"""Tests for the findings that the doctor derives from probing the peers."""

from __future__ import annotations

import pytest

from kvnode import __version__
from kvnode.doctor.finding import Finding, Severity
from kvnode.doctor.peers import assess_clocks, assess_peer, check_peers
from kvnode.doctor.probe import ProbeFailure, ProbeResult
from tests.support.doctor_targets import MEMBERS, make_config

GROWN = {"n1": MEMBERS["n1"], "n2": MEMBERS["n2"], "n4": "10.0.0.4:7401"}
"""The members after a membership change that the configuration does not reflect."""
GOOD = ProbeResult("orders", "n2", __version__, MEMBERS, 8, 100.0, 0.002, 0.010)


@pytest.mark.parametrize(
    ("answer", "severity", "found", "advice"),
    [
        (GOOD, Severity.OK, f"kvnode {__version__}, round trip 2.0 ms", ""),
        (
            GOOD._replace(version="9.0.0"),
            Severity.OK,
            "kvnode 9.0.0, round trip 2.0 ms; this host has",
            "during a rolling upgrade",
        ),
        (GOOD._replace(version="0.1.0"), Severity.PROBLEM, "cannot form a cluster", "operations/upgrade.md"),
        (
            ProbeFailure("refuses connections", is_refused=True),
            Severity.WARNING,
            "10.0.0.2:7401: refuses",
            "Start n2",
        ),
        (ProbeFailure("no connection within 2 s"), Severity.PROBLEM, "no connection within 2 s", "firewalls"),
        (
            ProbeFailure("connected, but", is_not_kvnode=True),
            Severity.PROBLEM,
            "connected, but",
            "Check whether the node hangs",
        ),
        (
            GOOD._replace(cluster_id="play"),
            Severity.PROBLEM,
            "node n2 of cluster play, not of orders",
            "reject each other",
        ),
        (GOOD._replace(name="n3"), Severity.PROBLEM, "the node there is n3", "Correct cluster.members"),
        (GOOD._replace(members=GROWN), Severity.OK, f"kvnode {__version__}, round trip 2.0 ms", ""),
        (GOOD._replace(shards=16), Severity.OK, f"kvnode {__version__}, round trip 2.0 ms", ""),
        (
            ProbeFailure("serves nothing yet: start n3", is_new=True),
            Severity.OK,
            "serves nothing yet: start n3",
            "",
        ),
    ],
)
def test_probe_result_determines_severity_and_advice(
    answer: ProbeResult | ProbeFailure, severity: Severity, found: str, advice: str
) -> None:
    finding = assess_peer(make_config(), "n2", answer)
    assert (finding.name, finding.severity) == ("peer n2", severity)
    assert "10.0.0.2:7401: " in finding.found
    assert found in finding.found
    assert advice in finding.advice


def test_number_of_shards_that_the_cluster_does_not_have_is_a_warning() -> None:
    finding = assess_peer(make_config(cluster__shards="4"), "n2", GOOD._replace(shards=16))
    assert finding.severity == Severity.WARNING
    assert "cluster.shards is 4, but the cluster has 16" in finding.found


def test_number_of_shards_from_before_a_split_is_no_warning() -> None:
    peer = GOOD._replace(shards=16, earlier_shards=(4, 8))
    assert assess_peer(make_config(cluster__shards="4"), "n2", peer).severity == Severity.OK


@pytest.mark.parametrize(
    ("ahead", "round_trip", "severity"),
    [
        (0.010, 0.002, Severity.OK),
        (-0.240, 0.002, Severity.OK),
        (-0.260, 0.002, Severity.WARNING),
        (0.495, 0.002, Severity.WARNING),
        (0.510, 0.002, Severity.PROBLEM),
        (-7.0, 0.002, Severity.PROBLEM),
        (0.700, 0.600, Severity.WARNING),
        (0.700, 1.000, Severity.OK),
    ],
)
def test_peer_clock_offset_is_compared_with_the_maximum_skew(
    ahead: float, round_trip: float, severity: Severity
) -> None:
    """The part of the offset that the round trip could explain does not count."""
    finding = assess_clocks(500, {"n2": GOOD._replace(clock_ahead=ahead, round_trip=round_trip), "n3": GOOD})
    assert finding.severity == severity
    assert f"n2 {ahead * 1000:+.0f} ms (±{round_trip * 500 + 1:.0f}), n3 +10 ms (±2)" in finding.found


@pytest.mark.parametrize(
    "answer", [ProbeFailure("no connection within 2 s"), ProbeFailure("refuses", is_refused=True)]
)
def test_unreachable_former_member_is_skipped(answer: ProbeFailure) -> None:
    """It may stay in the configuration. If no peer reports the membership, it counts as a member."""
    config = make_config()
    findings = {
        finding.name: finding
        for finding in check_peers(config, {"n2": GOOD._replace(members=GROWN), "n3": answer})
    }
    assert findings["peer n3"].severity == Severity.SKIPPED
    assert "the cluster has no member n3" in findings["peer n3"].found
    assert check_peers(config, {"n3": answer})[0] == assess_peer(config, "n3", answer)


def test_clocks_of_unexpected_nodes_are_not_compared() -> None:
    """One response comes from another cluster, and the other from n2 at the address of n3."""
    findings = check_peers(
        make_config(), {"n2": GOOD._replace(cluster_id="play", clock_ahead=99.0), "n3": GOOD}
    )
    assert findings[-1] == Finding("clocks of peers", Severity.SKIPPED, "no peer responded")


def test_peer_check_is_skipped_for_a_single_node() -> None:
    assert check_peers(make_config(), {}) == [
        Finding("peers", Severity.SKIPPED, "cluster.members lists no other node")
    ]

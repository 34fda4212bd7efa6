"""Tests for the doctor's comparison of a node's configuration with the running cluster's membership."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from kvnode import __version__
from kvnode.doctor.finding import Severity
from kvnode.doctor.membership import (
    check_can_join,
    check_reachability,
    check_running,
    check_seed_addresses,
    members_of,
)
from kvnode.doctor.probe import ProbeFailure, ProbeResult
from tests.support.cluster_map import bootstrap_map
from tests.support.doctor_targets import MEMBERS, make_config, make_target, severities, without_peers_listed

CLUSTER = ProbeResult("orders", "n2", __version__, MEMBERS, 8, 100.0, 0.002, 0.010)
OTHERS = {name: address for name, address in MEMBERS.items() if name != "n1"}


@pytest.mark.parametrize(
    ("cluster", "found", "advice"),
    [
        (CLUSTER._replace(members=OTHERS), "orders has no member n1", "kvctl node add n1=10.0.0.1:7401"),
        (CLUSTER, "n1 is a member with another data directory", "kvctl node replace n1"),
    ],
)
def test_empty_node_that_cannot_join_is_a_problem_with_a_fix(
    cluster: ProbeResult, found: str, advice: str
) -> None:
    """Either the node is not a member, or its disk is lost or not mounted."""
    (finding,) = check_can_join(make_config(), cluster)
    assert finding.severity == Severity.PROBLEM
    assert finding.found.startswith(found)
    assert finding.advice.endswith(advice)


@pytest.mark.parametrize("cluster", [None, CLUSTER._replace(invited=frozenset({"n1"}))])
def test_empty_node_that_bootstraps_or_is_invited_passes(cluster: ProbeResult | None) -> None:
    assert check_can_join(make_config(), cluster) == []


def test_member_that_lists_no_peers_gets_a_warning() -> None:
    """With an empty disk, it would bootstrap a second cluster. Listing some of the peers is enough."""
    (finding,) = check_seed_addresses(without_peers_listed(make_config()), MEMBERS)
    assert finding.severity == Severity.WARNING
    assert "cluster.members names only n1, but the cluster also has n2, n3" in finding.found
    assert finding.advice.endswith('n2 = "10.0.0.2:7401", n3 = "10.0.0.3:7401"')
    assert check_seed_addresses(make_config(), {**MEMBERS, "n4": "10.0.0.4:7401"}) == []
    assert check_seed_addresses(without_peers_listed(make_config()), {"n1": MEMBERS["n1"]}) == []


def test_running_node_is_checked_against_its_own_response(tmp_path: Path) -> None:
    """A response from any other process on the node's port is ignored."""
    target = make_target(tmp_path, pid=17)
    new = ProbeFailure("serves nothing yet", is_new=True)
    stopped = replace(target, pid=0)
    without_peers = replace(target, config=without_peers_listed(target.config))
    other_members = CLUSTER._replace(members=OTHERS)
    own = CLUSTER._replace(name="n1")
    assert severities(check_running(target, new, other_members)) == [("membership", Severity.PROBLEM)]
    assert severities(check_running(without_peers, own, None)) == [("membership", Severity.WARNING)]
    assert check_running(target, own, CLUSTER) == []
    assert check_running(stopped, new, other_members) == []
    assert check_running(without_peers, own._replace(cluster_id="play"), None) == []


def test_member_names_are_reported_without_the_replacement_suffix() -> None:
    """A node whose disk was replaced keeps the name in its configuration."""
    cluster_map = bootstrap_map(make_config())
    cluster_map.members[2].name = "n3~2"
    assert members_of(cluster_map) == MEMBERS
    assert members_of(None) == {}


@pytest.mark.parametrize(
    "own", [CLUSTER._replace(name="n1"), ProbeFailure("refuses connections", is_refused=True)]
)
@pytest.mark.parametrize("name", ["n1", "n3"])
def test_an_address_that_differs_from_the_cluster_map_is_reported(
    tmp_path: Path, own: ProbeResult | ProbeFailure, name: str
) -> None:
    """The check covers the node's own address and its peers', whether or not the node is running."""
    cluster = CLUSTER._replace(members={**MEMBERS, name: "10.0.0.9:7401"})
    [finding] = check_running(make_target(tmp_path), own, cluster)
    assert finding.severity == Severity.WARNING
    assert (
        finding.found
        == f"the cluster map has {name} at 10.0.0.9:7401, but cluster.members.{name} is {MEMBERS[name]}"
    )


def test_node_that_peers_cannot_reach_is_a_problem() -> None:
    """Reports from nodes of another cluster are ignored."""
    answer = CLUSTER._replace(unreachable=(("n1", "10.0.0.1:7401"),))
    answers = {"n2": answer, "n3": answer._replace(name="n3", cluster_id="play")}
    [finding] = check_reachability(make_config(), answers)
    assert (finding.severity, finding.found) == (
        Severity.PROBLEM,
        "n1 is running, but n2 cannot reach it at 10.0.0.1:7401",
    )

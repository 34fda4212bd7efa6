"""This node and the cluster that runs: whom it knows, and whom this node would ask."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from kvnode import __version__
from kvnode.doctor.finding import Severity
from kvnode.doctor.membership import (
    check_running,
    judge_newcomer,
    judge_reachability,
    judge_way_back,
    members_of,
)
from kvnode.doctor.probe import ProbeFailure, ProbeResult
from tests.support.cluster_map import founded
from tests.support.doctor_subjects import MEMBERS, alone, make_config, make_subject, severities

CLUSTER = ProbeResult("orders", "n2", __version__, MEMBERS, 8, 100.0, 0.002, 0.010)
OTHERS = {name: address for name, address in MEMBERS.items() if name != "n1"}


@pytest.mark.parametrize(
    ("cluster", "found", "advice"),
    [
        (CLUSTER._replace(members=OTHERS), "orders has no member n1", "kvctl node add n1=10.0.0.1:7401"),
        (CLUSTER, "n1 is a member with another data directory", "kvctl node replace n1"),
    ],
)
def test_empty_node_that_would_wait_is_a_problem_with_the_command_that_helps(
    cluster: ProbeResult, found: str, advice: str
) -> None:
    """It is no member, or its disk was lost, or is not mounted."""
    (finding,) = judge_newcomer(make_config(), cluster)
    assert finding.severity == Severity.PROBLEM
    assert finding.found.startswith(found)
    assert finding.advice.endswith(advice)


@pytest.mark.parametrize("cluster", [None, CLUSTER._replace(invited=frozenset({"n1"}))])
def test_empty_node_that_founds_a_cluster_or_is_invited_is_fine(cluster: ProbeResult | None) -> None:
    """It comes as soon as it is started."""
    assert judge_newcomer(make_config(), cluster) == []


def test_member_whose_configuration_names_nobody_else_is_warned_of_a_second_cluster() -> None:
    """The advice has the lines that are missing. One other is enough, and so is being alone."""
    (finding,) = judge_way_back(alone(make_config()), MEMBERS)
    assert finding.severity == Severity.WARNING
    assert "cluster.members names only n1, but the cluster also has n2, n3" in finding.found
    assert finding.advice.endswith('n2 = "10.0.0.2:7401", n3 = "10.0.0.3:7401"')
    assert judge_way_back(make_config(), {**MEMBERS, "n4": "10.0.0.4:7401"}) == []
    assert judge_way_back(alone(make_config()), {"n1": MEMBERS["n1"]}) == []


def test_node_that_runs_is_judged_by_what_it_says_itself(tmp_path: Path) -> None:
    """That it waits, or whom its cluster has. Whoever else is at its port says nothing of this node."""
    subject = make_subject(tmp_path, pid=17)
    new = ProbeFailure("serves nothing yet", is_new=True)
    stopped = replace(subject, pid=0)
    lonely = replace(subject, config=alone(subject.config))
    strangers = CLUSTER._replace(members=OTHERS)
    own = CLUSTER._replace(name="n1")
    assert severities(check_running(subject, new, strangers)) == [("membership", Severity.PROBLEM)]
    assert severities(check_running(lonely, own, None)) == [("membership", Severity.WARNING)]
    assert check_running(subject, own, CLUSTER) == []
    assert check_running(stopped, new, strangers) == []
    assert check_running(lonely, own._replace(cluster_id="play"), None) == []


def test_members_in_a_data_directory_have_the_names_of_their_configurations() -> None:
    """A node whose disk was replaced is one node still."""
    cluster_map = founded(make_config())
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
    """That holds for the node's own address and for a peer's, whether the node runs or not."""
    cluster = CLUSTER._replace(members={**MEMBERS, name: "10.0.0.9:7401"})
    [finding] = check_running(make_subject(tmp_path), own, cluster)
    assert finding.severity == Severity.WARNING
    assert (
        finding.found
        == f"the cluster map has {name} at 10.0.0.9:7401, but cluster.members.{name} is {MEMBERS[name]}"
    )


def test_a_node_that_cannot_be_called_is_a_problem() -> None:
    """The peers know it. A node of another cluster has no say."""
    answer = CLUSTER._replace(unreachable=(("n1", "10.0.0.1:7401"),))
    answers = {"n2": answer, "n3": answer._replace(name="n3", cluster_id="play")}
    [finding] = judge_reachability(make_config(), answers)
    assert (finding.severity, finding.found) == (
        Severity.PROBLEM,
        "n1 is running, but n2 cannot reach it at 10.0.0.1:7401",
    )

"""`kvctl health`: the judgement, and what a script gets."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2
from kvctl.cli.errors import CliError, ExitCode
from kvctl.commands.health import LAG_ENTRIES_MAX, judge, parts_of
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.fake_cluster import Fault
from tests.support.fake_refusals import Refusal
from tests.support.kvctl_runner import Run

NAMES = ("n1", "n2", "n3")
Answers = dict[str, cluster_pb2.StatusResponse | CliError]


def shape(replicas: int = 3) -> cluster_pb2.TopologyResponse:
    """Three nodes, two shards on so many of them."""
    answer = cluster_pb2.TopologyResponse()
    for name in NAMES:
        answer.members.add(name=name, address=f"{name}:7401")
    for shard in range(2):
        answer.shards.add(shard=shard, replicas=NAMES[:replicas])
    return answer


def statuses(state: str = "ACTIVE", lag: int = 0) -> Answers:
    """n1 leads shard 0, n2 leads shard 1; n3 has `state` and is `lag` entries behind n1."""
    answers: Answers = {}
    for name in NAMES:
        answer = cluster_pb2.StatusResponse()
        answer.node.state = message_pb2.NodeState.Value(f"NODE_STATE_{state if name == 'n3' else 'ACTIVE'}")
        for shard, leader in enumerate(("n1", "n2")):
            status = answer.shards.add(shard=shard, term=3, role=kv_pb2.ROLE_FOLLOWER, leader=leader)
            if name == leader:
                status.role = kv_pb2.ROLE_LEADER
                for follower in NAMES:
                    if follower != leader:
                        status.lag[follower] = lag if (follower, shard) == ("n3", 0) else 0
        answers[name] = answer
    return answers


def test_health_of_nodes_that_are_all_active_and_caught_up_has_no_problems() -> None:
    """A few entries on their way are no lag."""
    found = judge(shape(), statuses(lag=LAG_ENTRIES_MAX))
    assert found.problems == []
    assert found.nodes[2] == {
        "name": "n3",
        "address": "n3:7401",
        "state": "ACTIVE",
        "leads": 0,
        "shards": 2,
        "lag": 1_000,
    }


@pytest.mark.parametrize("state", ["RECOVERING", "INACTIVE"])
def test_health_with_a_node_that_is_not_active_names_it(state: str) -> None:
    """It replays, catches up, or stops: stopping another one now would stop its shards."""
    assert judge(shape(), statuses(state)).problems == [f"n3 is {state}, not ACTIVE"]


def test_health_with_a_replica_behind_names_node_and_shard() -> None:
    """By the word of the leader."""
    found = judge(shape(), statuses(lag=LAG_ENTRIES_MAX + 1))
    assert found.problems == ["n3 is 1,001 entries behind the leader of shard 0"]


def test_health_with_a_lost_node_is_not_saved_by_its_successors_answer() -> None:
    """That one has the lost node's address, and not its data yet: no other node may be stopped."""
    answers = statuses()
    successor = answers["n3"]
    assert isinstance(successor, cluster_pb2.StatusResponse)
    successor.node.name = "n3~2"
    assert judge(shape(), answers).problems == [
        "n3: the node is lost, and n3~2 is replacing it; see kvctl node list"
    ]


def test_health_with_a_silent_leader_names_node_and_shard() -> None:
    """Nobody else says that it leads shard 1."""
    answers = statuses()
    answers["n2"] = CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "connection refused")
    assert judge(shape(), answers).problems == [
        "n2: connection refused",
        "shard 1 has no leader",
    ]


def test_health_believes_the_leader_of_the_later_term() -> None:
    """One that was cut off still thinks that it leads, and that nobody lags."""
    answers = statuses(lag=LAG_ENTRIES_MAX + 1)
    forgotten = answers["n3"]
    assert isinstance(forgotten, cluster_pb2.StatusResponse)
    forgotten.shards[0].role = kv_pb2.ROLE_LEADER
    forgotten.shards[0].term = 2
    forgotten.shards[0].leader = "n3"
    forgotten.shards[0].lag["n3"] = 0
    assert judge(shape(), answers).problems == [
        "n3 does not follow the leader of shard 0",
        "n3 is 1,001 entries behind the leader of shard 0",
    ]


def test_health_with_a_node_that_is_cut_off_names_it_although_nobody_is_behind() -> None:
    """Where nothing is written it stays ACTIVE, and lacks nothing; but whoever stops another one now stops all shards."""
    answers = statuses()
    cut_off = answers["n3"]
    assert isinstance(cut_off, cluster_pb2.StatusResponse)
    cut_off.shards[1].leader = ""
    assert judge(shape(), answers).problems == ["n3 does not follow the leader of shard 1"]
    cut_off.shards[0].leader = ""
    assert judge(shape(), answers).problems == ["n3 does not follow the leader of shards 0, 1"]


@pytest.mark.parametrize(("replicas", "can_spare"), [(3, True), (2, False), (1, False)])
def test_health_with_few_replicas_does_not_say_that_a_node_may_be_stopped(
    replicas: int, can_spare: bool
) -> None:
    """Of two replicas both are needed, on however many nodes."""
    found = judge(shape(replicas), statuses())
    assert found.problems == []
    assert ("may be stopped without an outage" in str(parts_of(found)[-1])) == can_spare


def test_health_with_a_full_disk_says_so() -> None:
    """It serves reads, but a majority without it might not take writes."""
    answers = statuses(state="RECOVERING")
    full = answers["n3"]
    assert isinstance(full, cluster_pb2.StatusResponse)
    full.out_of_space = True
    assert judge(shape(), answers).problems == ["n3 is out of disk space and rejects writes"]


def test_health_does_not_advise_deletes_for_a_node_that_cannot_apply_them() -> None:
    """A full node that is behind needs space or a replacement."""
    answers = statuses(state="RECOVERING")
    full = answers["n3"]
    assert isinstance(full, cluster_pb2.StatusResponse)
    full.store_full = True
    (problem,) = judge(shape(), answers).problems
    assert "give it more space, or replace it" in problem
    assert "delete" not in problem


def test_health_command_answers_scripts_with_its_exit_code(run: Run, cluster: AdminCluster) -> None:
    """0 and a sentence; 4 with what is wrong, in a table and in JSON; --wait gives up when its time is over."""
    healthy = run("health")
    assert (healthy.code, healthy.out.splitlines()[-1]) == (
        0,
        "healthy: one node may be stopped without an outage",
    )
    cluster.leaders[1] = None
    for arguments in (("health",), ("health", "--wait", "0.3")):
        ill = run(*arguments)
        assert (ill.code, ill.out.splitlines()[-1]) == (4, "shard 1 has no leader")
    told = run("health", "-o", "json")
    assert (told.code, told.json["healthy"], told.json["problems"]) == (4, False, ["shard 1 has no leader"])


def test_health_of_a_cluster_that_is_not_there_is_a_finding(run: Run) -> None:
    """While all nodes restart nobody answers: --wait goes on, and the end says so."""
    silent = run("health", "--endpoints", "127.0.0.1:9", "-o", "json")
    assert silent.code == 4
    assert silent.json["nodes"] == []
    assert "127.0.0.1:9" in silent.json["problems"][0]


@pytest.mark.parametrize("command", ["status", "health"])
def test_node_that_alone_denies_access_is_shown_as_such(
    run: Run, cluster: AdminCluster, command: str
) -> None:
    """A node with outdated rules does not hide the answers of the others."""
    denial = Refusal(
        grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED", message="user ann may not do this"
    )
    cluster.nodes["n3"].faults.append(Fault(before=denial))
    result = run(command)
    assert result.out.count("ACTIVE") == 2
    assert "access denied" in result.out
    assert "n3: user ann may not do this" in result.out + result.err


@pytest.mark.parametrize(
    ("fields", "problems", "warnings"),
    [
        ({"certificate_warning": ""}, [], []),
        ({"certificate_warning": "due"}, [], ["n2: due"]),
        ({"certificate_warning": "due", "certificate_critical": True}, ["n2: due"], []),
    ],
)
def test_certificate_blocks_a_rolling_restart_only_when_it_is_critical(
    fields: dict[str, Any], problems: list[str], warnings: list[str]
) -> None:
    """A certificate that is merely due for renewal causes only a warning."""
    answers = statuses()
    answer = answers["n2"]
    assert not isinstance(answer, CliError)
    answer.MergeFrom(cluster_pb2.StatusResponse(**{"certificate_expires_s": 5 * 3600, **fields}))
    found = judge(shape(), answers)
    assert (found.problems, found.warnings) == (problems, warnings)
    assert all(f"warning: {warning}" in parts_of(found) for warning in warnings)

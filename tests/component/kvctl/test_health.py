"""Tests how `kvctl health` evaluates a cluster, and its output and exit codes."""

from __future__ import annotations

import os
import shlex
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import grpc
import pytest

from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2
from kvcommon.credentials import NO_CREDENTIALS
from kvcommon.errors import TLS_ADVICE
from kvctl.cli.errors import CliError, ExitCode
from kvctl.commands.health import check_health, format_health
from kvctl.health import LAG_ENTRIES_MAX, evaluate_health
from kvctl.playground.cluster import Playground, free_base_port
from kvnode.runtime.tombstone_retention import WARNING_RATIO
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.fake_cluster import Fault
from tests.support.fake_refusals import Refusal
from tests.support.kvctl_runner import PROGRAM, Run, parse

NAMES = ("n1", "n2", "n3")
Answers = dict[str, cluster_pb2.StatusResponse | CliError]


def topology(replicas: int = 3) -> cluster_pb2.TopologyResponse:
    """Return a topology of three nodes and two shards, each with `replicas` replicas."""
    answer = cluster_pb2.TopologyResponse()
    for name in NAMES:
        answer.members.add(name=name, address=f"{name}:7401")
    for shard in range(2):
        answer.shards.add(shard=shard, replicas=NAMES[:replicas])
    return answer


def statuses(state: str = "ACTIVE", lag: int = 0) -> Answers:
    """Return statuses in which n1 and n2 lead shards 0 and 1, and n3 has `state` and lags n1 by `lag`."""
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


class Member(NamedTuple):
    name: str


@pytest.mark.parametrize(("replicas", "can_spare_a_node"), [((2, 3), True), ((1, 1), False)])
def test_verdict_of_too_few_replicas_needs_a_map_that_is_newer_than_the_statuses(
    replicas: tuple[int, int], can_spare_a_node: bool
) -> None:
    """A restore can place its last replica between the request for the map and those for the statuses."""
    maps = map(topology, replicas)
    answers = {Member(name): answer for name, answer in statuses().items()}
    admin = SimpleNamespace(topology=lambda: next(maps), statuses=lambda members: answers)
    report = check_health(SimpleNamespace(admin=lambda: nullcontext(admin)))
    assert (report.problems, report.can_spare_a_node) == ([], can_spare_a_node)


def test_active_and_caught_up_nodes_are_healthy() -> None:
    """A lag of up to LAG_ENTRIES_MAX entries is normal."""
    found = evaluate_health(topology(), statuses(lag=LAG_ENTRIES_MAX))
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
def test_health_names_inactive_node(state: str) -> None:
    """Stopping another node now would make the shards unavailable."""
    assert evaluate_health(topology(), statuses(state)).problems == [f"n3 is {state}, not ACTIVE"]


def test_health_names_lagging_replica_and_shard() -> None:
    found = evaluate_health(topology(), statuses(lag=LAG_ENTRIES_MAX + 1))
    assert found.problems == ["n3 is 1,001 entries behind the leader of shard 0"]


def test_lost_node_is_unhealthy_although_its_replacement_responds() -> None:
    """The replacement has the lost node's address but not yet its data, so no other node may be stopped."""
    answers = statuses()
    successor = answers["n3"]
    assert isinstance(successor, cluster_pb2.StatusResponse)
    successor.node.name = "n3~2"
    assert evaluate_health(topology(), answers).problems == [
        "n3: the node is lost, and n3~2 is replacing it; see kvctl node list"
    ]


def test_health_names_unreachable_leader_and_its_shard() -> None:
    answers = statuses()
    answers["n2"] = CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "connection refused")
    assert evaluate_health(topology(), answers).problems == [
        "n2: connection refused",
        "shard 1 has no leader",
    ]


def test_health_trusts_leader_of_later_term() -> None:
    """A partitioned former leader still claims to lead and reports no lag."""
    answers = statuses(lag=LAG_ENTRIES_MAX + 1)
    stale_leader = answers["n3"]
    assert isinstance(stale_leader, cluster_pb2.StatusResponse)
    stale_leader.shards[0].role = kv_pb2.ROLE_LEADER
    stale_leader.shards[0].term = 2
    stale_leader.shards[0].leader = "n3"
    stale_leader.shards[0].lag["n3"] = 0
    assert evaluate_health(topology(), answers).problems == [
        "n3 does not follow the leader of shard 0",
        "n3 is 1,001 entries behind the leader of shard 0",
    ]


def test_health_names_partitioned_node_without_lag() -> None:
    """An idle partitioned node stays ACTIVE and does not lag, but stopping another node would cause an
    outage.
    """
    answers = statuses()
    cut_off = answers["n3"]
    assert isinstance(cut_off, cluster_pb2.StatusResponse)
    cut_off.shards[1].leader = ""
    assert evaluate_health(topology(), answers).problems == ["n3 does not follow the leader of shard 1"]
    cut_off.shards[0].leader = ""
    assert evaluate_health(topology(), answers).problems == ["n3 does not follow the leader of shards 0, 1"]


@pytest.mark.parametrize(("replicas", "can_spare"), [(3, True), (2, False), (1, False)])
def test_health_allows_stopping_a_node_only_with_three_replicas(replicas: int, can_spare: bool) -> None:
    """With two replicas the quorum needs both, regardless of the number of nodes."""
    found = evaluate_health(topology(replicas), statuses())
    assert found.problems == []
    assert ("may be stopped without an outage" in str(format_health(found, {})[-1])) == can_spare


def test_health_reports_full_disk() -> None:
    """The node still serves reads, but it cannot be part of a write quorum."""
    answers = statuses(state="RECOVERING")
    full = answers["n3"]
    assert isinstance(full, cluster_pb2.StatusResponse)
    full.out_of_space = True
    assert evaluate_health(topology(), answers).problems == ["n3 is out of disk space and rejects writes"]


def test_health_does_not_advise_deletes_for_a_node_that_cannot_apply_them() -> None:
    """A full node that lags needs more space or a replacement."""
    answers = statuses(state="RECOVERING")
    full = answers["n3"]
    assert isinstance(full, cluster_pb2.StatusResponse)
    full.store_full = True
    (problem,) = evaluate_health(topology(), answers).problems
    assert "give it more space, or replace it" in problem
    assert "delete" not in problem


def test_health_exit_code_reflects_result(run: Run, cluster: AdminCluster) -> None:
    """An unhealthy cluster exits with 4, also after `--wait` times out."""
    healthy = run("health")
    assert healthy.code == 0
    assert "healthy: one node may be stopped without an outage" in healthy.out.splitlines()
    cluster.leaders[1] = None
    for arguments in (("health",), ("health", "--wait", "0.3")):
        unhealthy = run(*arguments)
        assert (unhealthy.code, unhealthy.out.splitlines()[-2]) == (4, "shard 1 has no leader")
    as_json = run("health", "-o", "json")
    assert (as_json.code, as_json.json["healthy"], as_json.json["problems"]) == (
        4,
        False,
        ["shard 1 has no leader"],
    )


def test_wait_continues_while_a_node_is_unreachable_from_here(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that has taken over an address reaches its peers before every other host has found it."""
    silent = CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "the host does not respond")
    unchecked = evaluate_health(
        topology(), statuses() | {"n3": silent}, {"n3": cluster_pb2.Member(name="n3")}
    )
    reports = [unchecked, evaluate_health(topology(), statuses())]
    monkeypatch.setattr(
        "kvctl.commands.health.check_health", lambda context: reports.pop(0) if reports else unchecked
    )
    assert run("health", "--wait", "60").out.endswith("one node may be stopped without an outage\n")
    expired = run("health", "--wait", "0.3")
    assert (expired.code, expired.out.splitlines()[-1]) == (0, "healthy, as far as can be checked from here")


def test_unreachable_cluster_is_reported_as_a_problem(run: Run) -> None:
    """It is not an error, because `--wait` must keep polling while all nodes restart."""
    unreachable = run("health", "--endpoints", "127.0.0.1:9", "-o", "json")
    assert unreachable.code == 4
    assert unreachable.json["nodes"] == []
    assert "127.0.0.1:9" in unreachable.json["problems"][0]


@pytest.mark.parametrize("command", ["status", "health"])
def test_node_that_denies_access_is_reported(run: Run, cluster: AdminCluster, command: str) -> None:
    """A node with outdated access rules does not hide the responses of the others."""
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
    found = evaluate_health(topology(), answers)
    assert (found.problems, found.warnings) == (problems, warnings)
    assert all(f"warning: {warning}" in format_health(found, found.next_steps) for warning in warnings)


def test_node_that_only_its_peers_reach_is_no_problem() -> None:
    """Through a port-forward, kvctl reaches one node. The leader of shard 1 is another one."""
    view = topology()
    view.shards[1].leader = "n2"
    silent = CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "the name does not resolve")
    answers = statuses() | {"n2": silent, "n3": silent}
    heard = {name: cluster_pb2.Member(name=name) for name in ("n2", "n3")}
    report = evaluate_health(view, answers, heard)
    assert not report.problems
    assert report.warnings[0].startswith("n2, n3 are unreachable from here")
    check_step(report.next_steps[report.warnings[0]])
    del heard["n2"]
    assert "shard 1 has no leader" in evaluate_health(view, answers, heard).problems


@pytest.mark.parametrize(
    ("ratio", "state"), [(WARNING_RATIO - 0.01, ""), (WARNING_RATIO, "50% used"), (1.0, "exhausted")]
)
def test_health_warns_about_the_memory_of_deletions_when_the_log_does(ratio: float, state: str) -> None:
    answers: Any = statuses()
    answers["n2"].shards[1].tombstone_retention_ratio = ratio
    answers["n2"].shards[1].awaited_members.append("n3")
    warnings = evaluate_health(topology(), answers).warnings
    assert len(warnings) == bool(state)
    assert all(f"for n3 in shard 1 is {state}" in warning for warning in warnings)


def test_health_counts_quarantined_writes_on_the_most_up_to_date_replicas() -> None:
    answers: Any = statuses()
    for name, applied_index, count in (("n1", 9, 2), ("n2", 9, 2), ("n3", 8, 50)):
        for shard in answers[name].shards:
            shard.applied_index = applied_index
            shard.quarantined = count
    found = evaluate_health(topology(), answers)
    assert found.problems == []
    assert "holds 4 eventual writes" in found.warnings[0]


def check_step(step: str) -> None:
    program, *arguments = shlex.split(step)
    assert program == "kvctl"
    parse(PROGRAM, arguments)


def failure(reason: str, **metadata: str) -> CliError:
    return CliError(ExitCode.UNAVAILABLE, reason, "it failed", metadata=metadata)


DISK = {"cause": "EPISODE_CAUSE_DISK", "description": "a slow disk"}
LED = {"shard": 2, "role": "ROLE_LEADER", "leader": "n3"}


@pytest.mark.parametrize(
    ("of_map", "of_n3", "words", "step"),
    [
        ({}, failure("UNAVAILABLE"), "it failed", "events --node n3"),
        ({}, failure("PERMISSION_DENIED"), "it failed", "whoami"),
        ({}, failure("UNAVAILABLE", **{TLS_ADVICE: "renew"}), "it failed", "ping --endpoints n3:7401"),
        ({}, {"node": {"name": "n3~2"}}, "is lost", "node list"),
        ({}, {"node": {"name": "n4"}}, "belongs to n4", "node list"),
        ({}, {"node": {"state": "NODE_STATE_RECOVERING"}}, "not ACTIVE", "events --node n3"),
        ({}, {"node": {"name": "n3", "degraded": "x"}}, "is degraded", "stats --node n3 --duration 10"),
        ({}, {"node": {"recently_degraded": True}}, "was degraded", "events --since 1h"),
        ({}, {"node": {"name": "n3", "cordoned": True}}, "is cordoned", "node uncordon n3"),
        ({}, {"unreachable_peers": {"n1": "[::1]:1"}}, "cannot reach it", "ping --endpoints '[::1]:1'"),
        ({}, {"broken_links": ["n1"]}, "is broken", "events --since 1h"),
        ({}, {"episodes": [DISK | {"severity": 2}]}, "slow disk", "latency --since 15m"),
        ({}, {"episodes": [DISK | {"severity": 20}]}, "slow disk", "latency --since 15m"),
        ({}, {"damaged_shards": [0]}, "corrupt rows", "status --shards -o wide"),
        ({}, {"out_of_space": True}, "out of disk space", "status -o wide"),
        ({}, {"store_full": True}, "rejects new data", "status -o wide"),
        ({}, {"store_full": True, "node": {"state": "NODE_STATE_RECOVERING"}}, "is full", "status -o wide"),
        ({}, {"shards": [{"shard": 0}]}, "does not follow", "status --shards"),
        ({}, {"shards": [LED | {"lag": {"n1": 2_000}}]}, "entries behind", "status --shards"),
        ({}, {"shards": [LED | {"tombstone_retention_ratio": 0.6}]}, "60% used", "node list"),
        ({}, {"shards": [LED | {"tombstone_retention_ratio": 1}]}, "exhausted", "node list"),
        ({}, {"shards": [LED | {"quarantined": 1}]}, "quarantine", "quarantine export"),
        ({}, {"split_restore": "two clusters"}, "two clusters", "node list"),
        ({}, {"restoring": True}, "was restored", "node list"),
        ({"cluster_id": "orders"}, {"certificate_warning": "due"}, "due", "cert list orders"),
        ({"shards": [{"shard": 2}]}, {}, "no leader", "status --shards"),
        ({"members": [{"advertised_address": "new:1"}]}, {}, "advertises", "ping --endpoints new:1"),
        ({"warnings": ["one zone"]}, {}, "one zone", "node list"),
        ({"hosts": 7, "copies": 3}, {}, "can hold data", "split 14"),
        ({"split_target": 4}, {}, "in progress", "split"),
    ],
)
def test_each_kind_of_finding_names_a_next_step_that_parses(
    of_map: dict[str, Any], of_n3: dict[str, Any] | CliError, words: str, step: str
) -> None:
    view = topology()
    view.MergeFrom(cluster_pb2.TopologyResponse(**of_map))
    answers: Any = statuses()
    if isinstance(of_n3, CliError):
        answers["n3"] = of_n3
    else:
        answers["n3"].MergeFrom(cluster_pb2.StatusResponse(**of_n3))
    found = evaluate_health(view, answers)
    (finding,) = (*found.problems, *found.warnings)
    assert words in finding
    assert found.next_steps == {finding: f"kvctl {step}"}
    check_step(found.next_steps[finding])


def test_next_step_reaches_the_same_cluster_with_the_same_credentials(
    run: Run, cluster: AdminCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCLIENT_CREDENTIALS", "")  # The option changes the variable.
    monkeypatch.setattr("kvcommon.credentials.Credentials.of_environment", lambda *_: NO_CREDENTIALS)
    endpoints = os.environ["KVCTL_ENDPOINTS"]
    monkeypatch.delenv("KVCTL_ENDPOINTS")
    cluster.leaders[1] = None
    arguments = ("--credentials", str(tmp_path / "my files"), "health", "-e", endpoints)
    step = f"kvctl --credentials '{tmp_path}/my files' --endpoints {endpoints} status --shards"
    assert run(*arguments).out.endswith(f"shard 1 has no leader\n  next: {step}\n")
    steps = run(*arguments, "-o", "json").json["next_steps"]
    assert steps == [{"reason": "shard 1 has no leader", "command": step}]
    assert run(*shlex.split(step)[1:]).code == 0


def test_healthy_cluster_says_what_to_run_for_slow_requests_and_past_incidents(
    run: Run, cluster: AdminCluster
) -> None:
    steps = run("health", "-o", "json").json["next_steps"]
    assert [step["reason"] for step in steps] == ["if requests are slow", "if an incident is past"]
    assert run("health").out.splitlines()[-2:] == [f"{step['reason']}: {step['command']}" for step in steps]
    for step in steps:
        check_step(step["command"])


def test_unreachable_cluster_says_what_to_check(run: Run, tmp_path: Path) -> None:
    (step,) = run("health", "-e", "127.0.0.1:9", "-o", "json").json["next_steps"]
    assert "run kvnode doctor on a node's host" in step["reason"]
    assert step["command"] == "kvctl --endpoints 127.0.0.1:9 health --wait 60"
    Playground.create(tmp_path / "stopped", 1, free_base_port(1))
    (step,) = run("health", "-d", str(tmp_path / "stopped"), "-o", "json").json["next_steps"]
    assert step["command"] == f"kvctl --dir {tmp_path}/stopped cluster status"
    assert "n1" in run(*shlex.split(step["command"])[1:]).out

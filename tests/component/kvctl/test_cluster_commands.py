"""`kvctl locate | status | liveness | topology | transfer-leader | superseded | events`, against a fake cluster over real gRPC."""

from __future__ import annotations

import json

import pytest
from rich.cells import cell_len

from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2
from kvctl.cli import refresh
from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.table import layout
from kvctl.commands.status import nodes_table
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.kvctl_runner import Run


def test_locate_names_the_shard_its_leader_and_replicas(run: Run, cluster: AdminCluster) -> None:
    """What locate prints is where the key lives; a shard without a leader says none."""
    answer = run("locate", "k", "-o", "json").json
    assert answer["shard"] == cluster.shard_of("k")
    assert answer["leader"] == cluster.leader_of("k").address
    assert len(answer["replicas"]) == 3
    cluster.leaders = [None] * 4
    assert "none" in run("locate", "k").out.split()


def test_status_shows_every_node_also_those_that_do_not_answer(run: Run, cluster: AdminCluster) -> None:
    """A dead node is a row that says so, not an error."""
    rows = [line.split() for line in run("status").out.splitlines()]
    assert rows[0][:3] == ["NODE", "ADDRESS", "STATE"]
    assert [row[0] for row in rows[1:]] == ["n1", "n2", "n3"]
    assert "1 min 1 s" in run("status").out
    assert "50.0 MiB" in run("status").out
    plain = run("status", "-o", "json").json["nodes"][0]
    assert (plain["node"]["state"], plain["shards"][0]["state_hash"]) == ("ACTIVE", "0000000000000abc")
    assert plain["shards"][0]["role"] in ("leader", "follower")


def test_status_with_a_dead_node_still_answers(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first endpoint being dead is not an obstacle either."""
    monkeypatch.setattr(cluster.nodes["n1"], "port", 9)  # Nobody listens there.
    nodes = run("status", "-o", "json", "-e", cluster.endpoints).json["nodes"]
    assert [node["answers"] for node in nodes] == [False, True, True]


def test_nodes_behind_forwarded_ports_are_asked_at_the_given_endpoints(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What they advertise leads nowhere: who is behind an endpoint says so itself. One that was not given stays silent."""
    given = ",".join(cluster.endpoints.split(",")[:2])
    for number, node in enumerate(cluster.nodes.values(), start=1):
        monkeypatch.setattr(node, "port", number)
    nodes = run("status", "-o", "json", "-e", given).json["nodes"]
    assert [node["answers"] for node in nodes] == [True, True, False]


def test_status_of_shards_lists_each_replica(run: Run, cluster: AdminCluster) -> None:
    """--shards adds a row for each shard and node."""
    out = run("status", "--shards").out
    assert len([line for line in out.splitlines() if line.split()[1:2] in (["n1"], ["n2"], ["n3"])]) == 12


def test_status_fits_80_columns_and_wide_has_the_rest() -> None:
    """Whatever the figures are, also where nothing is cut because no terminal is there."""
    shards = [cluster_pb2.ShardStatus(shard=shard, role=kv_pb2.ROLE_LEADER) for shard in range(128)]
    node = cluster_pb2.Member(state=message_pb2.NODE_STATE_RECOVERING)
    size = 1023 << 20
    answer = cluster_pb2.StatusResponse(
        node=node,
        shards=shards,
        uptime_ms=47 * 3_600_000,
        memory_bytes=size,
        free_bytes=size,
        log_size_bytes=size,
    )
    table = nodes_table(
        {
            ("n1", "192.168.100.100:7401"): answer,
            ("n2", "192.168.100.101:7401"): CliError(ExitCode.OK, "", ""),
        }
    )
    lines, _ = layout(table)
    assert max(map(len, lines)) <= 80
    assert "TRANSPORT" not in lines[0]
    assert "TRANSPORT" in layout(table, 80, everything=True).lines[0]


def test_long_names_do_not_break_the_status() -> None:
    """A name of a cloud's kind is cut where the terminal is narrow, and its end still tells the nodes apart."""
    name = "kv-production-eu-central-1a-{}.storage.example.com"
    nodes = {
        (name.format(i), f"{name.format(i)}:7401"): cluster_pb2.StatusResponse(uptime_ms=1) for i in (1, 2)
    }
    lines, _ = layout(nodes_table(nodes), 80)
    assert (len(lines), max(map(cell_len, lines)) <= 80) == (3, True)
    assert len(layout(nodes_table(nodes)).lines[1]) > 100


def test_status_is_refreshed_and_survives_a_silent_cluster(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """--watch for programs: a value a line, also while nobody answers, until Ctrl-C."""

    def sleep(seconds: float) -> None:
        naps.append(seconds)
        if len(naps) == 1:
            monkeypatch.setenv("KVCTL_ENDPOINTS", "127.0.0.1:9")
        else:
            raise KeyboardInterrupt

    naps: list[float] = []
    monkeypatch.setattr(refresh.time, "sleep", sleep)
    result = run("status", "--watch", "--every", "7", "-o", "json")
    answers = [json.loads(line) for line in result.out.splitlines()]
    assert (result.code, naps) == (130, [7, 7])
    assert [node["answers"] for node in answers[0]["nodes"]] == [True] * 3
    assert "cannot reach a node" in answers[1]["error"]


def test_members_and_topology_show_the_cluster(run: Run, cluster: AdminCluster) -> None:
    """Members by name with their states; shards with their leaders."""
    assert [line.split()[0] for line in run("liveness").out.splitlines()[2:]] == ["n1", "n2", "n3"]
    assert run("liveness", "-o", "json").json["members"][2]["state"] == "ACTIVE"
    assert [shard["leader"] for shard in run("topology", "-o", "json").json["shards"]] == cluster.leaders
    assert "Cluster fake" in run("topology").out


def test_transfer_moves_a_leadership(run: Run, cluster: AdminCluster) -> None:
    """The answer names the new leader and its term."""
    assert run("transfer-leader", "2", "n1").out == "n1 leads shard 2 in term 2\n"
    assert cluster.leaders[2] == "n1"


def test_transfer_to_the_present_leader_is_done_already(run: Run, cluster: AdminCluster) -> None:
    """What was asked for is so."""
    leader = cluster.leaders[2]
    assert leader is not None
    assert run("transfer-leader", "2", leader).out == f"{leader} already leads shard 2 in term 1\n"


def test_superseded_lists_what_lost_and_counts_each_once(run: Run, cluster: AdminCluster) -> None:
    """A shard's superseded writes are asked for at its leader, so that replicas do not count twice."""
    cluster.holds_eventual = True
    for key in ("k1", "k2", "k3"):
        run("put", key, "old", "-c", "eventual")
        run("put", key, "new")
    cluster.settle()
    plain = run("superseded", "-o", "json").json
    assert plain["total"] == 3
    assert {write["key"] for write in plain["writes"]} == {"k1", "k2", "k3"}
    assert plain["writes"][0]["reason"] == "STRONG_WRITE"
    one = run("superseded", "--shard", str(cluster.shard_of("k1"))).out
    assert "k1" in one
    assert "STRONG_WRITE" in one
    assert len(run("superseded", "--limit", "1", "-o", "json").json["writes"]) == 1


def test_filters_by_a_node_or_shard_that_does_not_exist_are_refused(run: Run, cluster: AdminCluster) -> None:
    """An empty table would say that nothing ever happened there."""
    result = run("events", "--node", "n9")
    assert (result.code, result.err) == (2, "error: there is no node n9\nhint: the nodes are n1, n2, n3\n")
    result = run("superseded", "--shard", "99")
    assert (
        result.code,
        result.err.startswith("error: there is no shard 99\nhint: the shards are 0 to "),
    ) == (2, True)


def test_events_without_a_nodes_own_record_say_so(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What only it saw is missing."""
    monkeypatch.setattr(cluster.nodes["n2"], "port", 9)  # Nobody listens there.
    result = run("events", "-e", cluster.endpoints)
    assert result.err.startswith("the events recorded by n2 are missing: ")
    assert "silent" in result.out


def test_events_say_who_saw_what(run: Run, cluster: AdminCluster) -> None:
    """Every node's record, with the observer."""
    events = run("events", "-o", "json").json["events"]
    assert [event["observer"] for event in events] == ["n1", "n2", "n3"]
    assert (events[0]["node"], events[0]["to"], events[0]["time"]) == (
        "n3",
        "FAILED",
        "2023-11-14T22:13:20.000Z",
    )
    assert "silent" in run("events").out


def test_command_where_nobody_listens_exits_with_4(run: Run) -> None:
    """The error lists every endpoint that was tried."""
    result = run("topology", "-e", "127.0.0.1:9,127.0.0.1:11", "-o", "json")
    assert result.code == 4
    assert "127.0.0.1:9, 127.0.0.1:11" in result.error["message"]
    assert result.error["reason"] == "UNAVAILABLE"


def test_options_before_the_command_count_too(run: Run, cluster: AdminCluster) -> None:
    """Common options may stand on either side; the later one wins."""
    assert run("-o", "json", "topology").json["cluster_id"] == "fake"
    assert "Cluster fake" in run("-o", "json", "topology", "-o", "table").out

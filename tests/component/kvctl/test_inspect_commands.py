"""Tests the cluster inspection commands against a fake cluster over real gRPC.

The commands are `locate`, `status`, `liveness`, `topology`, `transfer-leader`, `superseded` and `events`.
"""

from __future__ import annotations

import json
from typing import cast

import grpc
import pytest
from rich.cells import cell_len

from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2
from kvctl.cli import refresh
from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.table import layout
from kvctl.commands.status import interpreted_notes, nodes_table
from kvctl.remote.admin import Admin, Member
from tests.component.kvctl.admin_cluster import AdminCluster, AdminNode
from tests.support.fake_cluster import Fault, Refusal
from tests.support.kvctl_runner import Run


def test_locate_names_the_shard_its_leader_and_replicas(run: Run, cluster: AdminCluster) -> None:
    """For a shard without a leader, the command prints "none"."""
    answer = run("locate", "k", "-o", "json").json
    assert answer["shard"] == cluster.shard_of("k")
    assert answer["leader"] == cluster.leader_of("k").address
    assert len(answer["replicas"]) == 3
    cluster.leaders = [None] * 4
    assert "none" in run("locate", "k").out.split()


def test_status_shows_every_node(run: Run, cluster: AdminCluster) -> None:
    rows = [line.split() for line in run("status").out.splitlines()]
    assert rows[0][:3] == ["NODE", "ADDRESS", "STATE"]
    assert [row[0] for row in rows[1:]] == ["n1", "n2", "n3"]
    assert "1 min 1 s" in run("status").out
    assert "50.0 MiB" in run("status").out
    plain = run("status", "-o", "json").json["nodes"][0]
    assert (plain["node"]["state"], plain["shards"][0]["state_hash"]) == ("ACTIVE", "0000000000000abc")
    assert plain["shards"][0]["role"] in ("leader", "follower")


def test_status_succeeds_if_first_endpoint_is_dead(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster.nodes["n1"], "port", 9)  # No process listens on this port.
    nodes = run("status", "-o", "json", "-e", cluster.endpoints).json["nodes"]
    assert [node["answers"] for node in nodes] == [False, True, True]


def test_nodes_behind_forwarded_ports_are_queried_at_given_endpoints(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The advertised addresses are unreachable, so only the nodes at the given endpoints respond."""
    given = ",".join(cluster.endpoints.split(",")[:2])
    for number, node in enumerate(cluster.nodes.values(), start=1):
        monkeypatch.setattr(node, "port", number)
    nodes = run("status", "-o", "json", "-e", given).json["nodes"]
    assert [node["answers"] for node in nodes] == [True, True, False]


def test_status_shards_lists_each_replica(run: Run, cluster: AdminCluster) -> None:
    out = run("status", "--shards").out
    assert len([line for line in out.splitlines() if line.split()[1:2] in (["n1"], ["n2"], ["n3"])]) == 12


def test_status_shows_the_snapshots_in_flight(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "SNAPSHOT" not in run("status").out
    sent = {"follower": "n3", "sent_rows": 100, "sent_bytes": 50 << 20, "elapsed_ms": 10_000}
    snapshots = [
        {"shard": 2, "total_rows": 400, "remaining_ms": 30_000, **sent},
        {"shard": 3, "total_rows": 101, **sent},
        {"shard": 4, "total_rows": 100, "installing": True, **sent},
        {"shard": 5, "total_rows": 400, "waiting": True, **sent},
        {"shard": 6, "total_rows": 400, "waiting": True, "remaining_ms": 40_000, **sent},
        {"shard": 7, "follower": "n3", "queued": True},
    ]
    answer = cluster_pb2.StatusResponse(node={"name": "n1"}, snapshots=snapshots)
    monkeypatch.setattr(Admin, "statuses", lambda self: {Member("n1", "host:7401"): answer})
    assert [" ".join(line.split()) for line in run("status").out.splitlines()[-7:]] == [
        "SNAPSHOT FROM TO DONE SENT ELAPSED LEFT",
        "shard 2 n1 n3 25% 50.0 MiB 10.0 s 30.0 s",
        "shard 3 n1 n3 99% 50.0 MiB 10.0 s unknown",
        "shard 4 n1 n3 100% 50.0 MiB 10.0 s installing",
        "shard 5 n1 n3 25% 50.0 MiB 10.0 s waiting for n3",
        "shard 6 n1 n3 25% 50.0 MiB 10.0 s 40.0 s",
        "shard 7 n1 n3 queued",
    ]
    listed = run("status", "-o", "json").json["nodes"][0]["snapshots"]
    assert [snapshot["remaining_ms"] for snapshot in listed] == [30_000, None, None, None, 40_000, None]


def test_status_fits_80_columns_and_wide_has_the_rest() -> None:
    """The table fits even with the widest values and without truncation."""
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
    assert "TRANSPORT" in layout(table, 80, is_wide=True).lines[0]


def test_status_names_the_nodes_that_are_not_compiled() -> None:
    """The third node does not report its build."""
    nodes = {
        (name, "host:7401"): cluster_pb2.StatusResponse(node={"name": name}, version="1.0", compiled=compiled)
        for name, compiled in (("n1", True), ("n2", False), ("n3", None))
    }
    assert [row[-1] for row in nodes_table(nodes).rows] == ["1.0 compiled", "1.0 interpreted", "1.0"]
    assert interpreted_notes(nodes) == ["not compiled, and therefore slower: n2"]


def test_status_notes_suspicions_and_the_gossiped_states_of_nodes_that_do_not_respond(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """n2 responds itself, so its gossiped state adds nothing."""
    active = {"state": "NODE_STATE_ACTIVE"}
    silent = CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "no response")
    responses = {
        "n1": cluster_pb2.StatusResponse(
            gossiped_peers={"n2": active, "n3": {"suspected_by": "n2"}, "n4": active}
        ),
        "n2": cluster_pb2.StatusResponse(gossiped_peers={"n3": {"suspected_by": "n2"}}),
        "n3": silent,
        "n4": silent,
        "n5": silent,
    }
    nodes = {Member(name, "host:7401"): response for name, response in responses.items()}
    monkeypatch.setattr(Admin, "statuses", lambda self: nodes)
    assert run("status").out.splitlines()[1 + len(nodes) :] == [
        "according to gossip, n3 is suspected by n2",
        "according to gossip, n4 is ACTIVE",
    ]


def test_status_truncates_long_node_names_only_on_terminal() -> None:
    name = "kv-production-eu-central-1a-{}.storage.example.com"
    nodes = {
        (name.format(i), f"{name.format(i)}:7401"): cluster_pb2.StatusResponse(uptime_ms=1) for i in (1, 2)
    }
    lines, _ = layout(nodes_table(nodes), 80)
    assert (len(lines), max(map(cell_len, lines)) <= 80) == (3, True)
    assert len(layout(nodes_table(nodes)).lines[1]) > 100


def test_status_watch_continues_while_cluster_is_unreachable(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `-o json`, each refresh prints one line until Ctrl-C."""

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


def test_liveness_and_topology_show_members_and_leaders(run: Run, cluster: AdminCluster) -> None:
    assert [line.split()[0] for line in run("liveness").out.splitlines()[2:]] == ["n1", "n2", "n3"]
    assert run("liveness", "-o", "json").json["members"][2]["state"] == "ACTIVE"
    assert [shard["leader"] for shard in run("topology", "-o", "json").json["shards"]] == cluster.leaders
    assert "Cluster fake" in run("topology").out


def test_transfer_leader_prints_new_leader_and_term(run: Run, cluster: AdminCluster) -> None:
    assert run("transfer-leader", "2", "n1").out == "n1 leads shard 2 in term 2\n"
    assert cluster.leaders[2] == "n1"


def test_transfer_leader_follows_a_leader_that_has_just_changed(run: Run, cluster: AdminCluster) -> None:
    cluster.elect(2, "n2")
    cast("AdminNode", cluster.nodes["n2"]).successor = "n3"
    assert run("transfer-leader", "2", "n1").out.startswith("n1 leads shard 2")


def test_transfer_back_to_a_leader_that_was_just_deposed_is_a_change(run: Run, cluster: AdminCluster) -> None:
    cluster.elect(2, "n2")
    cast("AdminNode", cluster.nodes["n2"]).successor = "n3"
    assert run("transfer-leader", "2", "n2").out.startswith("n2 leads shard 2")


def test_transfer_leader_gives_up_if_the_nodes_refer_to_each_other(run: Run, cluster: AdminCluster) -> None:
    cluster.elect(2, "n2")
    cast("AdminNode", cluster.nodes["n2"]).successor = "n3"
    cast("AdminNode", cluster.nodes["n3"]).successor = "n2"
    assert "kvctl topology" in run("transfer-leader", "2", "n1").err


def test_transfer_to_current_leader_is_a_no_op(run: Run, cluster: AdminCluster) -> None:
    leader = cluster.leaders[2]
    assert leader is not None
    assert run("transfer-leader", "2", leader).out == f"{leader} already leads shard 2 in term 1\n"


def test_no_op_transfer_is_recognized_if_the_topology_has_no_term(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.elect(2, "n2")
    topology = cluster.topology()
    topology.shards[2].term = 0
    monkeypatch.setattr(cluster, "topology", lambda *_: topology)
    assert run("transfer-leader", "2", "n2").out.startswith("n2 already leads shard 2")


def test_superseded_lists_each_write_once(run: Run, cluster: AdminCluster) -> None:
    """Only each shard's leader is queried, so replicas do not cause duplicates."""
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


def test_superseded_with_a_namespace_lists_only_its_keys(run: Run, cluster: AdminCluster) -> None:
    cluster.holds_eventual = True
    for key in ("wiki/page", "other"):
        run("put", key, "old", "-c", "eventual")
        run("put", key, "new")
    cluster.settle()
    found = run("superseded", "-n", "1", "-o", "json", "-e", f"kv://{cluster.endpoints}/wiki").json
    assert [write["key"] for write in found["writes"]] == ["page"]


def test_superseded_names_shard_whose_replicas_do_not_respond(run: Run, cluster: AdminCluster) -> None:
    """The other nodes respond with an empty list, which would look like good news."""
    cluster.replicas[1] = ["n2"]
    refusal = Refusal(grpc.StatusCode.UNAVAILABLE, "UNAVAILABLE")
    cluster.nodes["n2"].faults.append(Fault(before=refusal))
    result = run("superseded", "--shard", "1")
    assert (result.code, result.err) == (0, "no replica responded for these shards: 1\n")


def test_filter_by_unknown_node_or_shard_is_rejected(run: Run, cluster: AdminCluster) -> None:
    """An empty table would suggest that the node or shard exists and has no entries."""
    result = run("events", "--node", "n9")
    assert (result.code, result.err) == (2, "error: there is no node n9\nhint: the nodes are n1, n2, n3\n")
    result = run("superseded", "--shard", "99")
    assert (
        result.code,
        result.err.startswith("error: there is no shard 99\nhint: the shards are 0 to "),
    ) == (2, True)


def test_events_warns_of_unreachable_node(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster.nodes["n2"], "port", 9)  # No process listens on this port.
    result = run("events", "-e", cluster.endpoints)
    assert result.err.startswith("the events recorded by n2 are missing: ")
    assert "silent" in result.out


def test_events_name_their_observer(run: Run, cluster: AdminCluster) -> None:
    events = run("events", "-o", "json").json["events"]
    assert [event["observer"] for event in events] == ["n1", "n2", "n3"]
    assert (events[0]["node"], events[0]["to"], events[0]["time"]) == (
        "n3",
        "FAILED",
        "2023-11-14T22:13:20.000Z",
    )
    assert "silent" in run("events").out


def test_unreachable_endpoints_exit_with_4(run: Run) -> None:
    """The error lists every endpoint that was tried."""
    result = run("topology", "-e", "127.0.0.1:9,127.0.0.1:11", "-o", "json")
    assert result.code == 4
    assert "127.0.0.1:9, 127.0.0.1:11" in result.error["message"]
    assert result.error["reason"] == "UNAVAILABLE"


def test_common_options_work_before_the_command(run: Run, cluster: AdminCluster) -> None:
    """If an option is given both before and after the command, the later value wins."""
    assert run("-o", "json", "topology").json["cluster_id"] == "fake"
    assert "Cluster fake" in run("-o", "json", "topology", "-o", "table").out

"""Tests `kvctl txn run | list | show | resolve` against a fake cluster over real gRPC."""

from __future__ import annotations

import io
import re
import sys
from pathlib import Path

import grpc
import pytest

from kvapi.v1 import cluster_pb2
from kvapi.v1 import two_phase_commit_pb2 as pb
from kvctl.activity.transactions import KeyQueue, fetch_transactions
from kvctl.remote.admin import Admin
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.fake_cluster import Fault, Refusal
from tests.support.kvctl_runner import Run

SALE = """
# sell the last one
if    value stock/1 = "3"
if    exists user/7
if    revision user/7 > 0
if    absent order/9
then  put stock/1 2
then  put order/9 paid
then  delete cart/7
then  delete user/7
then  get stock/1
then  get order/9
then  range user/
else  get stock/1
else  range o limit 1 keys-only
"""


@pytest.fixture
def sale(tmp_path: Path) -> str:
    """Write the SALE transaction to a file and return its path."""
    (tmp_path / "sale.txn").write_text(SALE)
    return str(tmp_path / "sale.txn")


def test_run_takes_then_branch_only_if_all_comparisons_hold(
    run: Run, cluster: AdminCluster, sale: str
) -> None:
    """All reads see the state before the writes. Both branches exit with 0."""
    for key, value in (("stock/1", "3"), ("user/7", "ada"), ("other", "x")):
        run("put", key, value)
    result = run("txn", "run", sale)
    assert result.code == 0
    assert [re.sub(r"  +|\d+$", " ", line).strip() for line in result.out.splitlines()] == [
        "then",
        "put stock/1 ok revision",
        "put order/9 ok revision",
        "delete cart/7 did not exist",
        "delete user/7 deleted revision",
        "get stock/1 3 revision",
        "get order/9 does not exist",
        "range user/ 1 key",
        "user/7 ada revision",
    ]
    again = run("txn", "run", sale)
    revisions = {key: run("get", key, "-o", "json").json["revision"] for key in ("stock/1", "order/9")}
    assert (again.code, again.out.splitlines()) == (
        0,
        [
            "else",
            f"get stock/1  2  revision {revisions['stock/1']}",
            "range o      1 key, and there are more",
            f"  order/9  revision {revisions['order/9']}",
        ],
    )


def test_run_json_has_result_for_each_operation(run: Run, cluster: AdminCluster, sale: str) -> None:
    for key, value in (("stock/1", "3"), ("user/7", "ada")):
        run("put", key, value)
    answer = run("txn", "run", sale, "-o", "json").json
    assert (answer["branch"], answer["succeeded"], answer["transaction_id"]) == ("then", True, "t1")
    put, order, cart, user, stock, absent, users = answer["results"]
    assert put == {"operation": "put", "key": "stock/1", "revision": put["revision"]}
    assert put["revision"] > stock["revision"]
    assert (order["key"], cart["found"], user["found"]) == ("order/9", False, True)
    assert (stock["found"], stock["value"], absent["found"]) == (True, "3", False)
    assert (users["prefix"], users["items"][0]["value"], users["more"]) == ("user/", "ada", False)
    assert {served["shard"] for served in answer["served"]} >= {
        cluster.shard_of("stock/1"),
        cluster.shard_of("order/9"),
    }
    names = run("txn", "run", sale, "-o", "json").json["results"][1]["items"][0]
    assert names["key"] == "order/9"
    assert "value" not in names


def test_run_without_else_exits_with_3_if_comparison_fails(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The transaction comes from stdin, and the word `run` is omitted."""
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"if exists k\nthen put other v\n")))
    result = run("txn", "-", "-o", "json")
    assert (result.code, result.out, result.error["reason"]) == (3, "", "COMPARE_FAILED")
    assert run("get", "other").code == 1


def test_run_increments_and_compares_numbers(run: Run, cluster: AdminCluster, tmp_path: Path) -> None:
    """A bound in `then` acts as a comparison. In `else`, the increment is skipped and reported."""
    file = tmp_path / "sell"
    file.write_text(
        "if number sold < 2\nthen increment stock -1 min 0\nthen increment sold\n"
        "else increment stock -1 min 0"
    )
    run("put", "stock", "1")
    assert (
        run("txn", str(file)).out == "then\nincrement stock  0  revision 2\nincrement sold   1  revision 1\n"
    )
    assert run("txn", str(file)).out == "else\nincrement stock  0  out of bounds\n"
    (result,) = run("txn", str(file), "-o", "json").json["results"]
    assert result == {
        "operation": "increment",
        "key": "stock",
        "number": 0,
        "out_of_bounds": True,
        "revision": 2,
    }


def test_run_error_shows_key_without_bytes_prefix(run: Run, cluster: AdminCluster, tmp_path: Path) -> None:
    """Nodes write the key as b'word'."""
    refusal = Refusal(grpc.StatusCode.FAILED_PRECONDITION, "NOT_A_NUMBER", message="key b'word' holds 'many'")
    for node in cluster.nodes.values():
        node.faults.append(Fault(before=refusal))
    (tmp_path / "add").write_text("then increment word")
    result = run("txn", str(tmp_path / "add"))
    assert (result.code, "key 'word' holds 'many'" in result.err) == (2, True)


def test_txn_with_file_argument_implies_run(run: Run, cluster: AdminCluster, sale: str) -> None:
    """An argument that is neither a command nor a file is named in the error."""
    assert run("txn", sale).out.startswith("else\n")
    assert "No such command 'lsit'" in run("txn", "lsit").err
    assert "nowhere: no such file or directory" in run("txn", "run", "nowhere").err


def test_run_applies_encoding_to_file_and_output(run: Run, cluster: AdminCluster, tmp_path: Path) -> None:
    """Without an encoding option, the file's bytes are used verbatim."""
    (tmp_path / "hex").write_text("then put 00ff c0ffee\nthen get 00ff")
    assert run("txn", "run", str(tmp_path / "hex"), "--hex").out.splitlines()[1] == "put 00ff  ok  revision 1"
    (tmp_path / "raw").write_bytes(b"if exists \0\xff\nthen get \0\xff")
    assert (
        run("txn", "run", str(tmp_path / "raw")).out == "then\nget \\x00\\xff  \\xc0\\xff\\xee  revision 1\n"
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("then put k", "line 1: then put takes 2 words, not 1"),
        (f"then put k {'v' * (1536 * 1024)}v", "value"),
        ("\n".join(f"then put k{number} v" for number in range(129)), "128"),
    ],
)
def test_run_of_invalid_transaction_exits_with_2(
    run: Run, cluster: AdminCluster, tmp_path: Path, text: str, message: str
) -> None:
    """The cases are a malformed line, an oversized value and too many operations."""
    (tmp_path / "wrong").write_text(text)
    result = run("txn", "run", str(tmp_path / "wrong"))
    assert result.code == 2
    assert message in result.err


def test_run_exits_with_6_on_conflict(
    run: Run, cluster: AdminCluster, sale: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvclient._retry.backoff_after", lambda *_: 3600.0)  # No time is left for a retry.
    for node in cluster.nodes.values():
        node.faults.extend([Fault(before=Refusal(grpc.StatusCode.ABORTED, "CONFLICT"))] * 50)
    result = run("txn", "run", sale, "-o", "json")
    assert (result.code, result.error["reason"], result.error["hint"]) == (6, "CONFLICT", "try again")


STARTED = 1_700_000_000_000 << 16
IN_FLIGHT = f"{STARTED}.aa"
ENDED = f"{STARTED - 1}.bb"


def add_transaction(
    cluster: AdminCluster, name: str, shard: int, state: pb.TransactionState, nodes: str = "n1 n2 n3"
) -> None:
    """Record on the given replicas of `shard` a transaction that spans shards 1 and 2."""
    for node in nodes.split():
        info = cluster_pb2.TransactionInfo(transaction_id=name, shard=shard, state=state)
        info.leader = cluster.leaders[shard] == node
        if state in (pb.TRANSACTION_STATE_PREPARED, pb.TRANSACTION_STATE_COMMITTING):
            info.anchor = 1
            info.participants[:] = [1, 2]
            info.index = 17
            info.age_ms = 3_200
            info.unresolved[:] = [2]
            info.write_keys.extend([b"stock/1", b"a\x1b", b"\xff"])
            info.read_prefixes.append(b"user/")
        cluster.nodes[node].transaction_infos.append(info)


@pytest.fixture
def busy(cluster: AdminCluster) -> AdminCluster:
    """Add an aborted transaction, and a committed one that shard 2 has not applied yet.

    In shard 1, the follower n1 lags and has not seen the commit decision.
    """
    assert cluster.leaders == ["n1", "n2", "n3", "n1"]
    add_transaction(cluster, IN_FLIGHT, 1, pb.TRANSACTION_STATE_PREPARED, "n1")
    add_transaction(cluster, IN_FLIGHT, 1, pb.TRANSACTION_STATE_COMMITTING, "n2 n3")
    add_transaction(cluster, IN_FLIGHT, 2, pb.TRANSACTION_STATE_PREPARED)
    add_transaction(cluster, ENDED, 1, pb.TRANSACTION_STATE_ABORTED)
    return cluster


def test_list_shows_leader_view_once_per_shard(run: Run, busy: AdminCluster) -> None:
    """The lagging follower's state is hidden, and control characters in keys are escaped."""
    rows = [line.split() for line in run("txn", "list", "-o", "wide").out.splitlines()]
    assert rows[0] == ["ID", "SHARD", "STATE", "ANCHOR", "PARTICIPANTS", "AGE", "KEYS"]
    assert [row[:4] for row in rows[1:]] == [
        [IN_FLIGHT, "1", "COMMITTING", "1"],
        [IN_FLIGHT, "2", "PREPARED", "1"],
    ]
    assert " ".join(rows[1][4:]) == r"1, 2 3.2 s stock/1, a\x1b, \xff and 1 more"


def test_list_supports_shard_ended_and_all_replicas_options(run: Run, busy: AdminCluster) -> None:
    assert [line.split()[1] for line in run("txn", "list", "--shard", "2").out.splitlines()[1:]] == ["2"]
    assert run("txn", "list", "--ended").out.splitlines()[3].split() == [ENDED, "1", "ABORTED"]
    rows = [
        line.split() for line in run("txn", "list", "--all-replicas", "--shard", "1").out.splitlines()[1:]
    ]
    assert [row[2:4] for row in rows] == [["n2", "COMMITTING"], ["n1", "PREPARED"], ["n3", "COMMITTING"]]


def test_list_json_is_complete_and_unambiguous(run: Run, busy: AdminCluster) -> None:
    answer = run("txn", "list", "-o", "json").json
    anchor = answer["transactions"][0]
    assert (anchor["transaction_id"], anchor["node"], anchor["state"]) == (IN_FLIGHT, "n2", "COMMITTING")
    assert anchor["write_keys"] == [{"key": "stock/1"}, {"key": "a\x1b"}, {"key_base64": "/w=="}]
    assert (anchor["read_keys"], anchor["read_prefixes"], anchor["unresolved"]) == (
        [],
        [{"prefix": "user/"}],
        [2],
    )
    assert answer["no_answer"] == []
    assert run("txn", "list", "-o", "json", "--hex").json["transactions"][0]["write_keys"][2] == {
        "key_hex": "ff"
    }


def test_list_shows_most_contended_keys_first(run: Run, busy: AdminCluster) -> None:
    """The table of contended keys is omitted if there are none."""
    assert "wait for" not in run("txn", "list").out
    busy.nodes["n1"].hot_keys.append(cluster_pb2.HotKey(shard=1, key=b"a", for_locks=2))
    busy.nodes["n3"].hot_keys.append(cluster_pb2.HotKey(shard=2, key=b"stock/1", in_line=7, turn_ms=12))
    lines = run("txn", "list").out.partition("Contended keys")[2].splitlines()
    assert [line.split() for line in lines if line][1:] == [
        ["stock/1", "2", "7", "12", "ms", "0"],
        ["a", "1", "0", "2"],
    ]
    first = run("txn", "list", "-o", "json").json["hot_keys"][0]
    assert (first["key"], first["in_line"], first["turn_ms"]) == ("stock/1", 7, 12)


def test_list_falls_back_to_follower_and_warns_if_leader_is_unreachable(run: Run, busy: AdminCluster) -> None:
    busy.nodes["n2"].faults.append(Fault(before=Refusal(grpc.StatusCode.UNAVAILABLE, "UNAVAILABLE")))
    result = run("txn", "list", "-e", busy.nodes["n1"].address)
    assert [line.split()[1:3] for line in result.out.splitlines()[1:]] == [
        ["1", "COMMITTING"],
        ["2", "PREPARED"],
    ]
    assert result.err == "no response from n2; the result may be incomplete\n"


def test_summary_has_one_entry_for_each_transaction_in_flight(busy: AdminCluster) -> None:
    """A transaction that only a lagging follower still has is not in flight."""
    stale = cluster_pb2.TransactionInfo(transaction_id="1.ee", shard=1, state=pb.TRANSACTION_STATE_PREPARED)
    busy.nodes["n1"].transaction_infos.append(stale)
    busy.nodes["n1"].hot_keys.append(cluster_pb2.HotKey(shard=1, key=b"a", for_locks=2, turn_ms=500))
    with Admin([node.address for node in busy.nodes.values()], 60) as admin:
        found = fetch_transactions(admin, limit=1)
    [only] = found.in_flight
    assert (only.id, only.decision, only.shards, found.has_more) == (IN_FLIGHT, "committed", (1, 2), False)
    assert only.write_keys[0] == b"stock/1"
    assert "waiting for shard 2" in only.summary
    assert found.queues == (KeyQueue(b"a", 1, 0, 2, 0.5),)


def test_list_fails_if_no_node_implements_the_rpc(run: Run, busy: AdminCluster) -> None:
    """An empty table would suggest that there are no transactions."""
    for node in busy.nodes.values():
        node.faults.append(Fault(before=Refusal(grpc.StatusCode.UNIMPLEMENTED, "UNIMPLEMENTED")))
    assert run("txn", "list", "-o", "json").error["reason"] == "UNIMPLEMENTED"


def test_show_prints_summary_and_state_of_each_replica(run: Run, busy: AdminCluster) -> None:
    result = run("txn", "show", IN_FLIGHT)
    lines = result.out.splitlines()
    assert lines[:2] == [
        "The transaction is committed. It is waiting for shard 2 to apply the writes and release the locks.",
        "Started 2023-11-14T22:13:20.000Z; its anchor is shard 1.",
    ]
    assert [line.split()[:4] for line in lines[3:6]] == [
        ["1", "n2", "leader", "COMMITTING"],
        ["1", "n1", "follower", "PREPARED"],
        ["1", "n3", "follower", "COMMITTING"],
    ]
    assert len(lines) == 9
    answer = run("txn", "show", IN_FLIGHT, "-o", "json").json
    assert (answer["decision"], answer["waits_for"], answer["anchor"]) == ("committed", [2], 1)
    assert len(answer["replicas"]) == 6


def test_show_and_resolve_of_unknown_transaction_exit_with_1(run: Run, busy: AdminCluster) -> None:
    """A mistyped id must not cause a decision to be recorded."""
    for verb in ("show", "resolve"):
        result = run("txn", verb, "1.cc", "-o", "json")
        assert (result.code, result.out, result.error["reason"]) == (1, "", "NOT_FOUND")
    assert not any(node.calls["ResolveTransaction"] for node in busy.nodes.values())


def test_resolve_asks_anchor_leader_and_prints_outcome(run: Run, busy: AdminCluster) -> None:
    """An existing decision stands, and an undecided transaction is aborted."""
    assert run("txn", "resolve", IN_FLIGHT).out == "committed\n"
    assert [node.calls["ResolveTransaction"] for node in busy.nodes.values()] == [0, 1, 0]
    add_transaction(busy, "5.dd", 2, pb.TRANSACTION_STATE_PREPARED)
    assert run("txn", "resolve", "5.dd", "-o", "json").json == {
        "transaction_id": "5.dd",
        "outcome": "aborted",
    }


def test_resolve_tries_another_node_if_first_is_unavailable(run: Run, busy: AdminCluster) -> None:
    """Any node that knows the transaction can ask its anchor."""
    busy.nodes["n2"].refuses_to_resolve = True
    assert run("txn", "resolve", IN_FLIGHT).out == "committed\n"


def test_resolve_exits_with_4_if_all_nodes_are_unavailable(run: Run, busy: AdminCluster) -> None:
    for node in busy.nodes.values():
        node.refuses_to_resolve = True
    result = run("txn", "resolve", IN_FLIGHT)
    assert (result.code, result.out) == (4, "")

"""Tests how the replicas' reports about transactions are merged and summarized."""

from __future__ import annotations

from typing import Any

import pytest

from kvapi.v1 import cluster_pb2
from kvapi.v1 import two_phase_commit_pb2 as pb
from kvctl.cli.output import Encoding
from kvctl.txn_report import (
    ReplicaTxnStatus,
    keys_text,
    merge_reports,
    one_per_shard,
    shards_text,
    sort_reports,
    start_hlc,
    state_name,
)

LEADERS = {3: "n1", 5: "n2", 7: "n3"}
STATES = {
    "prepared": pb.TRANSACTION_STATE_PREPARED,
    "committing": pb.TRANSACTION_STATE_COMMITTING,
    "committed": pb.TRANSACTION_STATE_COMMITTED,
    "aborted": pb.TRANSACTION_STATE_ABORTED,
}


def replica_report(node: str, shard: int, state: str, name: str = "9.aa", **more: Any) -> ReplicaTxnStatus:
    """Return a replica's report on a transaction that spans shards 3, 5 and 7, with shard 3 as its anchor."""
    leader = LEADERS.get(shard) == node
    placement = {"anchor": 3, "participants": [3, 5, 7]} if state in ("prepared", "committing") else {}
    facts = {"leader": leader} | placement | more
    return ReplicaTxnStatus(
        node, cluster_pb2.TransactionInfo(transaction_id=name, shard=shard, state=STATES[state], **facts)
    )


def test_followers_are_ignored_if_leader_responds() -> None:
    """This holds even if the leader does not report the transaction, because its state is newer."""
    of_follower = replica_report("n2", 3, "prepared")
    of_leader = replica_report("n1", 3, "committing")
    assert one_per_shard([of_follower, of_leader], LEADERS) == [of_leader]
    assert one_per_shard([of_leader, of_follower], LEADERS) == [of_leader]
    assert one_per_shard([of_follower], LEADERS) == []


def test_most_advanced_follower_is_used_if_no_leader_responds() -> None:
    less = replica_report("n2", 3, "prepared")
    most = replica_report("n3", 3, "committed")
    assert one_per_shard([less, most], {}) == one_per_shard([most, less], {}) == [most]


def test_new_leader_is_used_before_topology_knows_it() -> None:
    new = replica_report("n3", 3, "committed", leader=True)
    assert one_per_shard([replica_report("n1", 3, "prepared", leader=False), new], LEADERS) == [new]


def test_reports_are_sorted_by_relevance() -> None:
    """In-flight transactions come first, oldest first, then finished ones, newest first.

    Within a transaction the anchor comes first, and within a shard the leader.
    """
    names = [
        replica_report("n1", 5, "prepared", "10.bb", leader=False),
        replica_report("n2", 5, "prepared", "10.bb"),
        replica_report("n1", 3, "committing", "10.bb"),
        replica_report("n1", 3, "aborted", "3.cc"),
        replica_report("n1", 3, "aborted", "20.dd"),
        replica_report("n2", 5, "prepared", "9.aa"),
        replica_report("n2", 5, "committed", "9.aa"),
    ]
    ordered = [
        (report.info.transaction_id, report.info.shard, report.node)
        for report in sort_reports(reversed(names))
    ]
    assert ordered == [
        ("9.aa", 5, "n2"),
        ("9.aa", 5, "n2"),
        ("10.bb", 3, "n1"),
        ("10.bb", 5, "n2"),
        ("10.bb", 5, "n1"),
        ("20.dd", 3, "n1"),
        ("3.cc", 3, "n1"),
    ]


ANCHOR = replica_report("n1", 3, "prepared")
FIVE = replica_report("n2", 5, "prepared")
SEVEN = replica_report("n3", 7, "prepared")


@pytest.mark.parametrize(
    ("reports", "decision", "waits_for", "sentence"),
    [
        (
            [ANCHOR, FIVE, SEVEN],
            "",
            [3],
            "All shards have voted yes. The transaction is waiting for its anchor, shard 3, to decide.",
        ),
        (
            [ANCHOR, FIVE],
            "",
            [7],
            "The transaction is undecided. It is waiting for the vote of shard 7; shard 3 decides.",
        ),
        (
            [SEVEN],
            "",
            [3, 5],
            "The transaction is undecided. It is waiting for the votes of shards 3 and 5; shard 3 decides.",
        ),
        (
            [
                replica_report("n1", 3, "committing", unresolved=[5, 7]),
                FIVE,
                replica_report("n3", 7, "committed"),
            ],
            "committed",
            [5],
            "The transaction is committed. "
            "It is waiting for shard 5 to apply the writes and release the locks.",
        ),
        (
            [replica_report("n2", 5, "committed"), SEVEN],
            "committed",
            [7],
            "The transaction is committed. It is waiting for shard 7 to apply the writes",
        ),
        (
            [replica_report("n1", 3, "committed"), replica_report("n2", 5, "committed")],
            "committed",
            [],
            "The transaction is committed on all shards that responded.",
        ),
        (
            [replica_report("n1", 3, "aborted"), FIVE],
            "aborted",
            [5],
            "The transaction is aborted. It is waiting for shard 5 to release the locks.",
        ),
        (
            [replica_report("n1", 3, "aborted")],
            "aborted",
            [],
            "The transaction is aborted. All shards that responded have released its locks.",
        ),
        (
            [replica_report("n3", 3, "prepared", leader=False)],
            "",
            [5, 7],
            "The transaction is undecided. It is waiting for the votes of shards 5 and 7",
        ),
    ],
)
def test_status_says_what_transaction_waits_for(
    reports: list[ReplicaTxnStatus], decision: str, waits_for: list[int], sentence: str
) -> None:
    """A decision known to any shard counts. Without a decision, the missing votes are listed."""
    status = merge_reports(reports, LEADERS)
    assert (status.decision, status.waits_for) == (decision, waits_for)
    assert status.summary.startswith(sentence)
    assert "No leader" not in status.summary


def test_status_names_shards_whose_leaders_did_not_respond() -> None:
    assert merge_reports([FIVE, SEVEN], {5: "n2", 7: "n3"}).summary.endswith(
        "shard 3 decides. No leader of shard 3 responded."
    )


def test_states_shards_and_keys_are_formatted() -> None:
    assert [state_name(pb.TRANSACTION_STATE_PREPARED), state_name(99)] == ["PREPARED", "99"]
    assert [start_hlc("12.ab"), start_hlc("x.ab"), start_hlc("")] == [12, 0, 0]
    assert [shards_text([3]), shards_text([3, 5]), shards_text([3, 5, 7])] == [
        "shard 3",
        "shards 3 and 5",
        "shards 3, 5 and 7",
    ]
    assert keys_text(Encoding.TEXT, [b"a\x1b"], [b"user/"]) == r"a\x1b, user/*"
    assert keys_text(Encoding.HEX, [b"a", b"b", b"c"], [b"d", b"e"]) == "61, 62, 63 and 2 more"

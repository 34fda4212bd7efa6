"""Tests the internal invariant checks: each accepts correct behaviour and detects a violation."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import election_pb2, kv_pb2, message_pb2, two_phase_commit_pb2
from kvclient import AsyncClient
from kvnode.protocol.raft.configuration import Configuration
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.raft.role import Role
from kvnode.shard.superseded import operation_id
from kvnode.storage.records import EntryRecord, HardStateRecord
from kvnode.types import Origin
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.durable import DurableNode, DurableShard
from tests.sim.history import Violation
from tests.sim.raft_invariants import RaftInvariants
from tests.sim.recorded import all_with, get, put
from tests.sim.txn_invariants import Footprint, TxnInvariants
from tests.support.memory_store import MemoryStore


class FakeWorld:
    """Three fake nodes, each with a durability model and no process."""

    def __init__(self) -> None:
        self.rules: list[str] = []
        self.checker: Any = None
        self.earlier: list[tuple[int, int]] = []
        self.nodes: dict[str, Any] = {name: self._node(name) for name in ("n1", "n2", "n3")}

    @staticmethod
    def _node(name: str) -> Any:
        model = DurableShard()
        durable = SimpleNamespace(model=model, shard=lambda shard: model, flushed_writes=lambda shard: set())
        return SimpleNamespace(name=name, life=1, lost=False, durable=durable, former=None, node=None)

    def violate(self, rule: str, message: str) -> None:
        """Record the violated rule."""
        self.rules.append(rule)

    def vote(self, name: str, term: int, vote: str) -> None:
        """Put a vote on the node's disk."""
        model = self.nodes[name].durable.model
        model.term = term
        model.vote = vote


def leader(term: int, commit: int, terms: dict[int, int] | None = None, changes: Sequence[int] = ()) -> Any:
    """Return a fake leader whose term starts at entry 8, with these entry terms and configuration changes."""
    log = SimpleNamespace(term=lambda index: (terms or {}).get(index))
    raft = SimpleNamespace(
        role=Role.LEADER,
        term=term,
        commit=commit,
        log=log,
        voters=("n1", "n2", "n3"),
        configuration=Configuration(("n1", "n2", "n3")),
        configurations=SimpleNamespace(_known=[(index, None) for index in (0, *changes)]),
        term_start_index=8,
    )
    return SimpleNamespace(shard=0, raft=raft)


@pytest.mark.parametrize(
    ("commit", "changes", "passes"),
    [(10, (9, 10, 11), True), (10, (11, 12), False), (7, (5, 6, 7), True), (7, (9,), False)],
    ids=["one uncommitted", "two uncommitted", "from earlier terms", "before a commit in its term"],
)
def test_concurrent_configuration_change_is_detected(
    commit: int, changes: tuple[int, ...], passes: bool
) -> None:
    """A leader may propose a change only after the previous one and its term's first entry are committed."""
    world = FakeWorld()
    RaftInvariants(world)._check_changes(world.nodes["n1"], leader(5, commit, changes=changes))  # type: ignore[arg-type]
    assert (world.rules == []) == passes


@pytest.mark.parametrize(
    ("votes", "passes"),
    [
        ({"n1": (5, "n1"), "n2": (5, "n1")}, True),
        ({"n1": (5, "n1"), "n3": (6, "n2")}, True),
        ({"n1": (5, "n1"), "n2": (5, "n2")}, False),
        ({"n1": (4, ""), "n2": (5, "n1"), "n3": (5, "n1")}, False),
    ],
    ids=["two votes", "a voter is in a later term", "only its own", "not its own"],
)
def test_leader_without_a_majority_of_durable_votes_is_detected(
    votes: dict[str, tuple[int, str]], passes: bool
) -> None:
    """The majority must include the leader's own durable vote."""
    world = FakeWorld()
    for name, (term, vote) in votes.items():
        world.vote(name, term, vote)
    RaftInvariants(world)._check_leader(world.nodes["n1"], leader(5, 10))  # type: ignore[arg-type]
    assert (world.rules == []) == passes


@pytest.mark.parametrize(("term", "passes"), [(5, True), (4, False)])
def test_commit_of_an_earlier_term_entry_is_detected(term: int, passes: bool) -> None:
    """A leader may advance its commit index only to an entry of its own term."""
    world = FakeWorld()
    world.vote("n1", 5, "n1")
    world.vote("n2", 5, "n1")
    invariants, sim = RaftInvariants(world), world.nodes["n1"]  # type: ignore[arg-type]
    invariants._check_leader(sim, leader(5, 10, {10: 3}))
    invariants._check_leader(sim, leader(5, 12, {12: term}))
    assert (world.rules == []) == passes


@pytest.mark.parametrize(
    ("term", "vote", "passes"),
    [(5, "n1", True), (6, "n2", True), (6, "", True), (5, "n2", False), (5, "", False), (4, "", False)],
)
def test_vote_change_within_a_term_is_detected(term: int, vote: str, passes: bool) -> None:
    """The disk has a vote for n1 in term 5 when the record is written."""
    world = FakeWorld()
    world.vote("n1", 5, "n1")
    RaftInvariants(world).check_records(world.nodes["n1"], [HardStateRecord(0, term, vote, 0)])  # type: ignore[arg-type]
    assert (world.rules == []) == passes


@pytest.mark.parametrize(
    ("configuration", "passes"),
    [
        (Configuration(("n2", "n3", "n4"), ("n1", "n2", "n3")), True),
        (Configuration(("n1", "n2", "n4"), (), ("n3",)), True),
        (Configuration(("n2", "n3", "n4"), (), ("n1",)), False),
    ],
    ids=["joint consensus", "leader stays", "leader leaves"],
)
def test_leader_that_commits_its_own_removal_is_detected(configuration: Configuration, passes: bool) -> None:
    """The leader n1 has just appended this configuration."""
    world = FakeWorld()
    replica = leader(5, 10)
    replica.raft.configuration = configuration
    RaftInvariants(world).check_configured(world.nodes["n1"], replica)  # type: ignore[arg-type]
    assert (world.rules == []) == passes


@pytest.mark.parametrize(
    ("placed", "held_by", "passes"),
    [({}, ["n1", "n2"], False), ({"0.n1.1.7": None}, ["n1"], True), ({}, ["n1"], False)],
    ids=["pending on another disk", "sequenced", "lost"],
)
def test_eventual_write_lost_with_a_removed_replica_is_detected(
    placed: dict[str, None], held_by: list[str], passes: bool
) -> None:
    """The replica on n1 is removed while it has a pending write."""
    world = FakeWorld()
    world.checker = SimpleNamespace(
        stamps=placed, operation_id=operation_id, reported_watermarks={}, coalesced=set()
    )
    for name in held_by:
        world.nodes[name].durable.model.eventual = {Origin("n1", 1): {7: None}}
    RaftInvariants(world).check_replica_removed(world.nodes["n1"], 0)  # type: ignore[arg-type]
    assert (world.rules == []) == passes


@pytest.mark.parametrize(
    ("floor", "passes"), [((5, 11), True), ((5, 12), True), ((5, 10), False), ((0, 0), False)]
)
def test_replica_that_forgets_its_previous_log_end_is_detected(floor: tuple[int, int], passes: bool) -> None:
    """The replica was removed with entry 11 of term 5 as its last entry, and is added again."""
    disk = DurableNode(MemoryStore())
    disk.shard(0).append(11, 5)
    disk.on_replica_removed(0)
    disk.on_replaced(0)
    log = SimpleNamespace(offset=0, last_index=0)
    raft = SimpleNamespace(term=0, vote="", floor=floor, log=log)
    replica: Any = SimpleNamespace(shard=0, raft=raft, pending_writes=SimpleNamespace(writes=list))
    assert (disk.on_replica_added(replica) == []) == passes


@pytest.mark.parametrize(
    ("is_removed", "floor", "passes"), [(True, (5, 1), True), (True, (0, 0), False), (False, (5, 1), False)]
)
def test_restart_without_a_log_passes_only_if_the_replica_was_being_removed(
    is_removed: bool, floor: tuple[int, int], passes: bool
) -> None:
    """The node crashed while writing the record that discards the log, and the rows were still there."""
    disk = DurableNode(MemoryStore())
    disk.shard(0).append(1, 5)
    disk.on_write([EntryRecord(0, 0, 0, 0, b"")] if is_removed else [])
    raft = SimpleNamespace(term=0, vote="", floor=floor, log=RaftLog(0, 0))
    replica: Any = SimpleNamespace(
        shard=0, raft=raft, pending_writes=SimpleNamespace(writes=list), machine=SimpleNamespace(applied=0)
    )
    assert (disk.check_incarnation(replica) == []) == passes


@pytest.mark.parametrize(("acks", "passes"), [(1, True), (2, True), (3, False)])
def test_overstated_acknowledgement_count_is_detected(acks: int, passes: bool) -> None:
    """Two of the three disks have the write."""
    world = FakeWorld()
    for name in ("n1", "n3"):
        world.nodes[name].durable.model.eventual = {("n1", 1): {7: None}}
    RaftInvariants(world).check_acks(world.nodes["n1"], "0.n1.1.7", acks)  # type: ignore[arg-type]
    assert (world.rules == []) == passes


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        (b"compared", True),
        (b"got", True),
        (b"put", True),
        (b"other branch", True),
        (b"pre.7", True),
        (b"else", False),
    ],
)
def test_footprint_covers_every_key_that_the_vote_depends_on(key: bytes, expected: bool) -> None:
    """It covers comparisons, both branches, and every key of a range, whether or not the key exists."""
    part = two_phase_commit_pb2.TransactionPart(
        compare=[kv_pb2.Compare(key=b"compared")],
        then=[get(b"got"), put(b"put", b"1"), all_with(b"pre.")],
        otherwise=[put(b"other branch", b"1")],
    )
    assert Footprint(part).has(key) == expected


@pytest.mark.parametrize(
    ("ends", "rules", "missing"),
    [
        ([(0, True), (1, True)], [], 0),
        ([(0, False), (1, False)], [], 0),
        ([(0, True), (1, False)], ["all shards agree on a transaction's outcome"], 1),
        ([(0, True)], [], 1),
    ],
    ids=["committed", "aborted", "both", "not everywhere"],
)
def test_inconsistent_or_partial_transaction_outcome_is_detected(
    ends: list[tuple[int, bool]], rules: list[str], missing: int
) -> None:
    """`ends` gives the outcome that each of the transaction's two shards applied."""
    world = FakeWorld()
    invariants = TxnInvariants(world)  # type: ignore[arg-type]
    for shard, committed in ends:
        invariants._on_resolved(world.nodes["n1"], shard, (9, b"id"), committed, (0, 1))
    found = list(invariants.check())
    assert world.rules == rules
    assert [type(violation) for violation in found] == [Violation] * missing


@pytest.mark.parametrize(
    ("on_disk", "at_arrival", "pre_vote", "passes"),
    [
        ((5, 11), (5, 11), False, True),
        ((6, 12), (5, 11), False, False),
        ((6, 12), (5, 11), True, True),
        ((6, 12), (6, 12), True, False),
    ],
    ids=[
        "up to date",
        "vote for a shorter log",
        "pre-vote that waited for the disk",
        "pre-vote for a shorter log",
    ],
)
def test_vote_for_a_shorter_log_is_detected(
    on_disk: tuple[int, int], at_arrival: tuple[int, int], pre_vote: bool, passes: bool
) -> None:
    """A vote is compared with the disk when it is sent, and a pre-vote when it was requested."""
    world = FakeWorld()
    model = world.nodes["n1"].durable.model
    model.last = on_disk[1]
    model.entries[on_disk[1]] = on_disk[0]
    request = election_pb2.RequestVoteRequest(
        message=message_pb2.Message(from_node="n2"), shard=0, term=7, last_log_term=5, last_log_index=11
    )
    response = election_pb2.RequestVoteResponse(shard=0, term=7, granted=True, pre_vote=pre_vote)
    invariants: Any = RaftInvariants(world)  # type: ignore[arg-type]
    invariants.check_vote(world.nodes["n1"], request, response, at_arrival)
    assert (not world.rules) is passes


@pytest.mark.parametrize(("sequenced", "passes"), [(7, True), (6, False)])
def test_sequenced_write_that_waits_for_a_lock_is_not_lost_with_its_replica(
    sequenced: int, passes: bool
) -> None:
    """The checker has no timestamp for such a write, although it is in the committed log."""
    world = FakeWorld()
    world.checker = SimpleNamespace(
        stamps={}, operation_id=operation_id, reported_watermarks={}, coalesced=set()
    )
    origin = Origin("n1", 1)
    replica = SimpleNamespace(
        machine=SimpleNamespace(eventual=SimpleNamespace(sequenced={origin: sequenced}))
    )
    sim = world.nodes["n1"]
    sim.node = SimpleNamespace(core=SimpleNamespace(replica_set=SimpleNamespace(stored={0: replica})))
    sim.durable.model.eventual = {origin: {7: None}}
    RaftInvariants(world).check_replica_removed(sim, 0)  # type: ignore[arg-type]
    assert (world.rules == []) == passes


@pytest.mark.interpreted
@on_simulated_cluster()
async def test_disk_that_is_lost_after_its_acknowledgement_counts_for_the_commit(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    raft = cluster.node("n1").replicas[0].raft
    cluster.cut_off("n3")
    worker: Any = cluster.node("n1").env.log_worker
    worker.hang()
    put = asyncio.create_task(kv.put("k", "v"))
    await cluster.until(lambda: raft.progress["n2"].match > raft.commit)
    cluster.nodes["n2"].lose_disk()
    worker.recover()
    await put
    assert not cluster.violations


@pytest.mark.parametrize(
    ("operations", "fails", "passes"),
    [
        (["put"], "before the request", False),
        (["delete"], "before the request", False),
        (["increment"], "before the request", False),
        (["get", "put"], "before the request", False),
        (["get", "range"], "before the request", True),
        ([], "before the request", True),
        (["put"], "during the request", True),
    ],
)
@on_simulated_cluster()
async def test_failed_node_may_answer_a_new_transaction_only_if_it_writes_nothing(
    cluster: SimulatedCluster, kv: AsyncClient, operations: list[str], fails: str, passes: bool
) -> None:
    results: list[Any] = [{operation: {}} for operation in operations]
    response = kv_pb2.TxnResponse(results=results, served=[kv_pb2.Served(node="n1")])
    machine = cluster.nodes["n1"]
    machine.failed = fails == "before the request"
    check = machine.watch_request(kv_pb2.TxnRequest())
    machine.failed = True
    check(response)
    machine.failed = False
    rules = [violation.rule for violation in cluster.violations]
    cluster.violations.clear()
    assert rules == ([] if passes else ["nothing is acknowledged after a fatal error"])

"""Tests the checks of queue limits, deadlines, lock age, bounded staleness and write outcomes."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.protocol.raft.configuration import Configuration
from kvnode.protocol.raft.progress import Mode
from kvnode.protocol.raft.role import Role
from kvnode.runtime.deadlines import Deadlines
from kvnode.shard.proposals import Proposals
from kvnode.shard.replica import Replica
from kvnode.transactions.pushes import Pushes
from kvnode.types import Txn
from tests.sim.history import EventualState, EventualWrite, Kind, Operation, Outcome
from tests.sim.limit_invariants import CLOCK_ERROR, LATE_MAX, LimitInvariants, NodeQueues, replica_queues
from tests.sim.lock_age import POLL_GAP_MAX, SETTLED_AFTER, LockAge
from tests.sim.loop import MONOTONIC_DRIFT_MAX
from tests.sim.network import LinkQuality
from tests.sim.outcomes import contradiction
from tests.sim.simulation import check_weak_reads, simulate
from tests.sim.staleness import Staleness
from tests.sim.workload import WeakRead

STUCK_SEEDS = ("2", "4", "3")
"""Seeds of the scenario that interrupts commits. Nearly all of its runs leave a lock behind."""
STALE_SEED = "109"
LATE_SEED = "5"
"""Seeds that catch the canaries in cheap runs, with few nodes and slow heartbeats."""


class FakeWorld:
    """Three fake nodes with one shard, led by `n1`. The test controls the links and the time."""

    def __init__(self) -> None:
        self.rules: list[str] = []
        self.counts: Counter[str] = Counter()
        self.loop = SimpleNamespace(now=0.0)
        self.links: dict[tuple[str, str], Any] = {}
        self.firewalled: set[str] = set()
        self.network = SimpleNamespace(
            quality=LinkQuality(), _link=self._link, is_callable=lambda name: name not in self.firewalled
        )
        transactions = SimpleNamespace(push_after_ms=1000)
        self.config = SimpleNamespace(transactions=transactions)
        self.shards = 1
        self.final_shards = 1
        self.prepared: dict[Txn, Any] = {}
        self.nodes = {name: self._node(name) for name in ("n1", "n2", "n3")}

    def _link(self, source: str, target: str) -> Any:
        return self.links.setdefault(
            (source, target), SimpleNamespace(is_partitioned=False, flapping=0, quality=LinkQuality())
        )

    def _node(self, name: str) -> Any:
        role = Role.LEADER if name == "n1" else Role.FOLLOWER
        progress = {other: SimpleNamespace(mode=Mode.REPLICATE) for other in ("n1", "n2", "n3")}
        raft = SimpleNamespace(
            role=role,
            term=3,
            voters=("n1", "n2", "n3"),
            configuration=Configuration(("n1", "n2", "n3")),
            reads=[],
            progress=progress,
        )
        machine = SimpleNamespace(transactions=SimpleNamespace(prepared=self.prepared))
        replica = SimpleNamespace(
            shard=0, raft=raft, takes_proposals=True, machine=machine, proposals=Proposals()
        )
        worker = SimpleNamespace(_hung=False)
        return SimpleNamespace(
            name=name,
            node=SimpleNamespace(
                replicas={0: replica}, storage=SimpleNamespace(driver=SimpleNamespace(out_of_space=False))
            ),
            group=SimpleNamespace(paused=False, resumed_at=0.0),
            lost=False,
            failed=False,
            stopping=False,
            log_worker=worker,
            store_worker=worker,
            disk=SimpleNamespace(capacity_bytes=2**40),
        )

    def shards_at(self, index: int) -> int:
        """Return the number of shards, which never changes."""
        return self.shards

    def final_shards_in(self, shard: int, shards: int) -> list[int]:
        """Return the shard itself, because it is never split."""
        return [shard]

    def violate(self, rule: str, message: str) -> None:
        """Record the violated rule."""
        self.rules.append(rule)


# ---- Queues and deadlines ----


@pytest.mark.parametrize(("waiting", "passes"), [(4, True), (5, False)])
def test_queue_over_its_limit_is_detected(
    monkeypatch: pytest.MonkeyPatch, waiting: int, passes: bool
) -> None:
    """A queue may be exactly full."""
    monkeypatch.setattr(limits, "PROPOSALS_PER_SHARD_MAX", 4)
    world = FakeWorld()
    sim = world.nodes["n1"]
    replica = sim.node.replicas[0]
    replica.proposals.by_index.update({index: SimpleNamespace(token=object()) for index in range(waiting)})
    replica.proposals.by_index[99] = SimpleNamespace(token=None)
    locks = LockWaitQueue(None, lambda: 0, lambda: None, lambda shard, txn: None, None, None)  # type: ignore[arg-type]
    node: Any = SimpleNamespace(serving=SimpleNamespace(local=SimpleNamespace(locks=locks)))
    LimitInvariants(world).check(sim, 0, replica_queues(node, replica))  # type: ignore[arg-type]
    assert (world.rules == []) == passes
    assert world.counts["full: proposals"] == (waiting == 4)


@pytest.mark.parametrize(("now", "passes"), [(5.0, True), (5.001, False)])
def test_proposal_after_its_deadline_is_detected(now: float, passes: bool) -> None:
    world = FakeWorld()
    LimitInvariants(world).check_deadline(world.nodes["n1"], now, 5.0)  # type: ignore[arg-type]
    assert (world.rules == []) == passes


@pytest.mark.parametrize(
    ("late", "resumed_at", "passes"),
    [(0.0, 0.0, True), (0.1, 0.0, False), (0.1, 5.05, True)],
    ids=["in time", "late", "paused"],
)
def test_response_after_its_deadline_is_detected(late: float, resumed_at: float, passes: bool) -> None:
    """A late response is allowed only if the node was paused."""
    world = FakeWorld()
    sim = world.nodes["n1"]
    sim.group.resumed_at = resumed_at
    now = 5.0 + LATE_MAX + CLOCK_ERROR * 1.0 + late
    LimitInvariants(world).check_response_time(sim, now, 5.0, 1.0, "get")  # type: ignore[arg-type]
    assert (world.rules == []) == passes


def test_every_node_queue_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """With all limits at zero, each non-empty queue is a violation."""
    for name in (
        "FORWARDS_IN_FLIGHT_MAX",
        "TRANSACTIONS_COORDINATED_MAX",
        "APPENDS_IN_FLIGHT_MAX",
    ):
        monkeypatch.setattr(limits, name, 0)
    node: Any = SimpleNamespace(
        core=SimpleNamespace(shard_map=SimpleNamespace(shards=1)),
        serving=SimpleNamespace(
            router=SimpleNamespace(forwards_in_flight=1, leader_waits=1),
            two_phase=SimpleNamespace(
                coordinators=SimpleNamespace(running=1), pushes=SimpleNamespace(_tasks=range(33))
            ),
        ),
        peers=SimpleNamespace(
            outbox=SimpleNamespace(_clients={"n2": SimpleNamespace(appends=SimpleNamespace(_in_flight=1))})
        ),
    )
    world = FakeWorld()
    LimitInvariants(world).check(world.nodes["n1"], None, NodeQueues(node).read())  # type: ignore[arg-type]
    assert len(world.rules) == len(list(NodeQueues(node).read())) == 5


# ---- Locks ----


def poll_until(world: FakeWorld, age: LockAge, until: float) -> None:
    """Poll the shards continuously until the virtual time `until`."""
    while world.loop.now < until:
        world.loop.now += POLL_GAP_MAX / 5
        age.poll()


@pytest.mark.parametrize("fault", ["", "cut", "behind", "paused", "another term", "hung", "not polled"])
def test_stuck_lock_is_detected_only_while_shards_are_healthy(fault: str) -> None:
    """A lock may last for the push timeout and a few round trips after its shards became healthy."""
    world = FakeWorld()
    age = LockAge(world)  # type: ignore[arg-type]
    world.prepared[Txn(1, b"a")] = SimpleNamespace(command=SimpleNamespace(anchor=0, participants=[0]))
    poll_until(world, age, SETTLED_AFTER + age.age_max - 0.3)
    assert world.rules == []
    if fault == "cut":
        world._link("n1", "n2").is_partitioned = world._link("n3", "n1").is_partitioned = True
    elif fault == "behind":
        for other in world.nodes["n1"].node.replicas[0].raft.progress.values():
            other.mode = Mode.SNAPSHOT
    elif fault == "paused":
        world.nodes["n1"].group.paused = True
    elif fault == "another term":
        world.nodes["n1"].node.replicas[0].raft.term = 4
    elif fault == "hung":
        world.nodes["n1"].log_worker._hung = True
    elif fault:
        world.loop.now += 2 * POLL_GAP_MAX
    poll_until(world, age, SETTLED_AFTER + age.age_max + 1.5)
    assert (world.rules == []) == bool(fault)
    assert world.counts["locks checked on healthy shards"]


def test_lock_age_counts_from_when_the_leaders_reconnected() -> None:
    """Both shards can be healthy while their leaders cannot reach each other to resolve the transaction."""
    world = FakeWorld()
    world.shards = 2
    for sim in world.nodes.values():
        first = sim.node.replicas[0]
        leads = Role.LEADER if sim.name == "n2" else Role.FOLLOWER
        raft = SimpleNamespace(
            role=leads,
            term=1,
            voters=first.raft.voters,
            configuration=first.raft.configuration,
            reads=[],
            progress=first.raft.progress,
        )
        empty_machine = SimpleNamespace(transactions=SimpleNamespace(prepared={}))
        sim.node.replicas[1] = SimpleNamespace(
            shard=1,
            raft=raft,
            takes_proposals=True,
            machine=empty_machine,
            proposals=Proposals(),
        )
    age = LockAge(world)  # type: ignore[arg-type]
    world.prepared[Txn(1, b"a")] = SimpleNamespace(command=SimpleNamespace(anchor=1, participants=[0, 1]))
    link = world._link("n1", "n2")
    link.is_partitioned = True
    poll_until(world, age, 5.0)
    link.is_partitioned = False
    poll_until(world, age, 5.0 + SETTLED_AFTER + age.age_max - 0.3)
    assert world.rules == []
    poll_until(world, age, 5.0 + SETTLED_AFTER + age.age_max + 0.5)
    assert world.rules


def test_lock_age_does_not_count_while_the_followers_cannot_be_called() -> None:
    world = FakeWorld()
    age = LockAge(world)  # type: ignore[arg-type]
    world.prepared[Txn(1, b"a")] = SimpleNamespace(command=SimpleNamespace(anchor=0, participants=[0]))
    world.firewalled = {"n2", "n3"}
    poll_until(world, age, 10.0)
    assert world.rules == []
    world.firewalled = {"n2"}
    poll_until(world, age, 10.0 + SETTLED_AFTER + age.age_max + 0.5)
    assert world.rules


@pytest.mark.parametrize("is_down", [False, True], ids=["cut", "down"])
def test_lock_age_counts_from_the_return_of_a_follower_that_the_majority_needs(is_down: bool) -> None:
    """n2 returns just as n3 fails, so no poll sees the shard without a majority."""
    world = FakeWorld()
    age = LockAge(world)  # type: ignore[arg-type]
    node = world.nodes["n2"].node
    world.nodes["n2"].node = None if is_down else node
    world._link("n1", "n2").is_partitioned = not is_down
    poll_until(world, age, 5.0)
    world.links.clear()
    world.nodes["n2"].node = node
    world.nodes["n3"].node = None
    world.prepared[Txn(1, b"a")] = SimpleNamespace(command=SimpleNamespace(anchor=0, participants=[0]))
    poll_until(world, age, 5.0 + SETTLED_AFTER + age.age_max - 0.3)
    assert world.rules == []
    poll_until(world, age, 5.0 + SETTLED_AFTER + age.age_max + 0.5)
    assert world.rules


@pytest.mark.slow
def test_simulation_detects_stuck_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    """A canary: nodes that never push a transaction leave its locks behind in a healthy cluster."""
    monkeypatch.setattr(Pushes, "push", lambda self, shard, txn: None)
    runs = (simulate(seed, "recovery") for seed in STUCK_SEEDS)
    assert any(violation.rule == "no lock is stuck" for run in runs for violation in run.violations)


def test_simulation_detects_stale_bounded_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A canary: replicas that always claim to be up to date serve bounded reads that are too old."""
    monkeypatch.setattr(Replica, "staleness", lambda self, now: 0.0)
    violations = simulate(STALE_SEED, "partitions").violations
    assert any(violation.rule == "a bounded read respects its staleness bound" for violation in violations)


def test_simulation_detects_missed_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    """A canary: requests that wait for their outcome without a timeout get their response too late."""
    monkeypatch.setattr(Deadlines, "add", lambda self, item: None)
    violations = simulate(LATE_SEED, "partitions").violations
    assert any(violation.rule == "requests are answered by their deadline" for violation in violations)


# ---- Bounded reads ----


@pytest.mark.parametrize(
    ("served", "found", "revision", "asked_at", "passes"),
    [
        (3, True, 3, 9.5, True),
        (2, True, 2, 9.5, False),
        (3, True, 1, 9.5, False),
        (3, False, 0, 9.5, False),
        (2, True, 1, 4.0 + 1 / (1 - MONOTONIC_DRIFT_MAX) - 0.01, True),
        (4, False, 0, 9.5, True),
    ],
    ids=["fresh", "index too old", "version too old", "missing", "written within the bound", "deleted since"],
)
def test_stale_bounded_read_is_detected(
    served: int, found: bool, revision: int, asked_at: float, passes: bool
) -> None:
    """A bounded read must see everything that any replica applied before its bound."""
    world = FakeWorld()
    staleness = Staleness(world)  # type: ignore[arg-type]
    log = ((1, 2.0, b"k", False), (2, 3.0, b"other", False), (3, 4.0, b"k", False), (4, 9.0, b"k", True))
    for index, at, key, deleted in log:
        world.loop.now = at
        staleness.on_write(key, index, index, deleted=deleted)
        staleness.on_applied(0, index)
    request = kv_pb2.GetRequest(key=b"k", max_staleness_ms=1000)
    response = kv_pb2.GetResponse(
        found=found, revision=revision, served=kv_pb2.Served(node="n1", revision=served)
    )
    staleness.check(request, response, asked_at)
    assert (world.rules == []) == passes


# ---- Write statuses and weak reads ----

APPLIED = kv_pb2.OPERATION_STATE_APPLIED
SUPERSEDED = kv_pb2.OPERATION_STATE_SUPERSEDED
SETTLED = kv_pb2.OPERATION_STATE_SETTLED
PENDING = kv_pb2.OPERATION_STATE_PENDING


@pytest.mark.parametrize(
    ("reported", "known", "passes"),
    [
        ((APPLIED, 7, 0), (EventualState.APPLIED, 7, 0), True),
        ((APPLIED, 8, 0), (EventualState.APPLIED, 7, 0), False),
        ((APPLIED, 7, 0), (EventualState.SUPERSEDED, 7, 5), False),
        ((SUPERSEDED, 7, 5), (EventualState.SUPERSEDED, 7, 5), True),
        ((SUPERSEDED, 7, 4), (EventualState.SUPERSEDED, 7, 5), False),
        ((SETTLED, 0, 0), (EventualState.SUPERSEDED, 7, 5), True),
        ((SETTLED, 0, 0), (EventualState.UNKNOWN, 0, 0), False),
        ((PENDING, 0, 0), (EventualState.APPLIED, 7, 0), False),
    ],
)
def test_wrong_write_status_is_detected(
    reported: tuple[kv_pb2.OperationState, int, int], known: tuple[EventualState, int, int], passes: bool
) -> None:
    """`KV.Operation` must report a write's true outcome, or that it was sequenced long ago."""
    answer = kv_pb2.OperationResponse(
        state=reported[0], revision=reported[1], superseded_by=reported[2], key=b"k"
    )
    write = EventualWrite("0.n1.1.1", b"k", True, *known)
    assert (contradiction(answer, write) is None) == passes


@pytest.mark.parametrize(
    ("value", "outcome", "revision", "rules"),
    [
        (b"v", Outcome.OK, 7, []),
        (b"v", Outcome.OK, 6, ["a read reports its value's revision"]),
        (b"v", Outcome.FAILED, 7, ["a definite failure has no effect"]),
        (b"w", Outcome.OK, 7, ["every value read was written"]),
    ],
)
def test_weak_read_of_an_unwritten_value_is_detected(
    value: bytes, outcome: Outcome, revision: int, rules: list[str]
) -> None:
    """A weak read must show a value that was written, at its revision."""
    written = Operation(1, "c1", Kind.PUT, b"k", b"v", outcome=outcome, revision=7)
    found = check_weak_reads([WeakRead(b"k", value, revision, False, "c2")], [written], {})
    assert [violation.rule for violation in found] == rules

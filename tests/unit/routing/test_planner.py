"""Tests of `Planner` as tables from a replica's situation and a request to the plan."""

from __future__ import annotations

from typing import Any

import pytest

from kvnode.codec.messages import SessionPosition, SessionToken
from kvnode.errors import Unavailable
from kvnode.protocol.raft import leader
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.routing.planner import Forward, GetReadIndex, Read, Serve, WaitForWriter
from kvnode.types import BOUNDED, EVENTUAL, SESSION, STRONG
from tests.support.state_machine import get, put, txn
from tests.support.two_phase_harness import TwoPhaseHarness, simulated

FRESH_MS = 60_000


def arrange(harness: TwoPhaseHarness, situation: str) -> None:
    """Put shard 0 into a situation. At first, the node leads it and has applied index 1."""
    raft = harness.replica.raft
    if situation == "transferring":
        assert leader.start_transfer(raft, "2", harness.loop.time())
    elif situation == "isolated leader":
        for progress in raft.progress.values():
            progress.acked_at = harness.loop.time() - 2 * FRESH_MS / 1000
    elif situation in ("follower", "full follower"):
        harness.follow("3")
        raft.disk_full = situation == "full follower"
    elif situation == "election":
        harness.follow("")
    elif situation == "no replica":
        harness.driver.forget(0)
        del harness.replicas[0]
    else:
        assert situation == "leader"


def describe(plan: Any) -> str:
    """Return the plan's class, and the node that it names."""
    if isinstance(plan, Forward | GetReadIndex):
        return f"{type(plan).__name__} {plan.to if isinstance(plan, Forward) else plan.leader}"
    return type(plan).__name__


def read_of(kind: str, targets: tuple[bytes | Interval, ...] = (b"k",), revision: int = 1) -> Read:
    """Return a read of shard 0. A session has seen `revision`, or far more if it is "ahead"."""
    if kind in ("strong", "eventual"):
        return Read(0, list(targets), STRONG if kind == "strong" else EVENTUAL)
    if kind == "bounded":
        return Read(0, list(targets), BOUNDED, b"", FRESH_MS)
    token = SessionToken(positions=[SessionPosition(revision=revision if kind == "session" else 99)])
    read = Read(0, list(targets), SESSION, token.encode())
    read.has_waited_for_session = kind == "still ahead"
    return read


@pytest.mark.parametrize(
    ("situation", "strong", "eventual"),
    [
        ("leader", "Serve", "Serve"),
        ("transferring", "WaitForLeader", "Serve"),
        ("follower", "Forward 3", "Serve"),
        ("election", "WaitForLeader", "Serve"),
        ("no replica", "Forward 2", "Forward 2"),
    ],
)
@simulated
async def test_plan_of_a_write(harness: TwoPhaseHarness, situation: str, strong: str, eventual: str) -> None:
    arrange(harness, situation)
    planner = harness.services.planner
    assert (describe(planner.plan_write(0)), describe(planner.plan_eventual(0))) == (strong, eventual)


@pytest.mark.parametrize(
    ("situation", "kind", "plan", "plan_at_the_hop_limit"),
    [
        ("leader", "strong", "GetReadIndex 1", "GetReadIndex 1"),
        ("leader", "bounded", "Serve", "Serve"),
        ("leader", "session", "Serve", "Serve"),
        ("leader", "ahead", "WaitForSession", "WaitForSession"),
        ("leader", "still ahead", "Unavailable", "Unavailable"),
        ("transferring", "strong", "GetReadIndex 1", "GetReadIndex 1"),
        ("isolated leader", "bounded", "GetReadIndex 1", "GetReadIndex 1"),
        ("follower", "strong", "GetReadIndex 3", "GetReadIndex 3"),
        ("follower", "bounded", "Forward 3", "Unavailable"),
        ("follower", "session", "Serve", "Serve"),
        ("follower", "ahead", "WaitForSession", "WaitForSession"),
        ("follower", "still ahead", "Forward 3", "Unavailable"),
        ("full follower", "strong", "Forward 3", "GetReadIndex 3"),
        ("election", "strong", "WaitForLeader", "WaitForLeader"),
        ("election", "bounded", "WaitForLeader", "Unavailable"),
        ("election", "session", "Serve", "Serve"),
        ("election", "eventual", "Serve", "Serve"),
        ("no replica", "strong", "Forward 2", "Forward 2"),
        ("no replica", "eventual", "Forward 2", "Forward 2"),
    ],
)
@simulated
async def test_plan_of_a_read(
    harness: TwoPhaseHarness, situation: str, kind: str, plan: str, plan_at_the_hop_limit: str
) -> None:
    """`Forwarder` rejects a `Forward` at the hop limit."""

    def planned(may_forward: bool) -> str:
        try:
            return describe(harness.services.planner.plan_read(read_of(kind), may_forward))
        except Unavailable:
            return "Unavailable"

    arrange(harness, situation)
    assert (planned(True), planned(False)) == (plan, plan_at_the_hop_limit)


@pytest.mark.parametrize(("unhealthy", "chosen"), [(set(), "2"), ({"2"}, "3"), ({"2", "3"}, "2")])
@simulated
async def test_first_healthy_replica_is_preferred(
    harness: TwoPhaseHarness, unhealthy: set[str], chosen: str
) -> None:
    harness.unhealthy = unhealthy
    assert harness.services.planner.other_replica(0) == chosen


@pytest.mark.parametrize(
    ("key", "plan"), [(b"written", "WaitForLock"), (b"read", "WaitForLock"), (b"free", "Serve")]
)
@simulated
async def test_write_waits_for_any_lock_on_its_key(harness: TwoPhaseHarness, key: bytes, plan: str) -> None:
    await harness.lock(txn(1), put(b"written"), get(b"read"))
    assert describe(harness.services.planner.plan_write(0, lambda replica: Locks(writes=(key,)))) == plan


@simulated
async def test_write_waits_for_a_claim_that_is_not_a_lock_yet(harness: TwoPhaseHarness) -> None:
    wanted = Locks(writes=(b"k",))
    assert harness.local.locks.claims.try_claim(harness.replica, wanted, txn(1))
    assert describe(harness.services.planner.plan_write(0, lambda replica: wanted)) == "WaitForLock"


@pytest.mark.parametrize(
    ("kind", "targets", "index", "waits"),
    [
        ("strong", (b"written",), 2, True),
        ("strong", (b"free", Interval(b"w", None)), 2, True),
        ("strong", (b"written",), 1, False),
        ("strong", (b"read", b"free"), 2, False),
        ("session", (b"written",), 2, True),
        ("session", (b"written",), 1, False),
        ("bounded", (b"written",), 0, True),
        ("eventual", (b"written",), 0, False),
    ],
)
@simulated
async def test_read_waits_for_a_writer_that_was_prepared_at_or_below_its_index(
    harness: TwoPhaseHarness, kind: str, targets: tuple[bytes | Interval, ...], index: int, waits: bool
) -> None:
    """The writer is prepared at index 2, and may have committed in its anchor shard."""
    await harness.lock(txn(1), put(b"written"), get(b"read"))
    read = read_of(kind, targets, index)
    if kind == "strong":
        read.allow(harness.replica, index)
    assert type(harness.services.planner.plan_read(read, True)) is (WaitForWriter if waits else Serve)


@simulated
async def test_read_index_counts_only_for_the_replica_that_has_applied_it(harness: TwoPhaseHarness) -> None:
    """A shard that has moved away and back has a new replica, which may be empty."""
    read = read_of("strong")
    read.allow(harness.replicas[1], 1)
    assert describe(harness.services.planner.plan_read(read, True)) == "GetReadIndex 1"

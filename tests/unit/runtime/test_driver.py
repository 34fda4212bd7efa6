"""Tests that the driver follows the contract in `kvnode.shard.ready`, whose steps the tests cite."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from typing import Any

import pytest

from kvapi.v1 import election_pb2
from kvnode import rules
from kvnode.invariant import InvariantViolated
from kvnode.protocol.raft.messages import OutgoingRequest, OutgoingResponse
from kvnode.protocol.raft.role import Role
from kvnode.runtime.disk_stall import DiskStallCheck
from kvnode.runtime.driver import YIELD_ITERATIONS
from kvnode.runtime.wal_replay import SNAPSHOT_MARK
from kvnode.shard.budget import WorkMeter
from kvnode.shard.event_buffer import EventBuffer
from kvnode.shard.ready import DurablePosition, Ready, Reply
from kvnode.storage.disk import DiskFailed, OutOfSpace
from kvnode.storage.records import EntryRecord, HardStateRecord, NodeRecord
from kvnode.types import Entry, HardState, Origin
from tests.support.router_harness import make_driver

pytestmark = pytest.mark.interpreted


class SlowWorker:
    """A fake WAL thread whose writes stay in flight until the test completes them."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.writes: list[tuple[list[Any], asyncio.Future[None]]] = []

    def submit(self, function: Callable[..., Any], records: Any, times: Any) -> asyncio.Future[None]:
        """Record the batch and return a future for the test to complete."""
        future: asyncio.Future[None] = self._loop.create_future()
        self.writes.append((list(records), future))
        return future

    def close(self) -> None:
        """Do nothing."""


class ScriptedReplica:
    """A fake replica that returns scripted `Ready` objects and records the driver's callbacks."""

    shard = 0

    def __init__(self) -> None:
        self.me = Origin("1", 1)
        self.commit = 0
        self.applied = 0
        self.due: list[Ready] = []
        self.durable: list[DurablePosition] = []
        self.raft = self.machine = self
        self.events = EventBuffer()
        self.meter = WorkMeter()
        self.role = Role.FOLLOWER
        self.is_leader = False
        self.term = 0
        self.leader = ""
        self.full: list[bool] = []
        self.stalled: list[bool] = []

    def ready(self, now: float) -> Ready:
        """Return the next scripted `Ready`, or raise it if it is an exception."""
        if not self.due:
            return ready()
        due = self.due.pop(0)
        if isinstance(due, BaseException):
            raise due
        return due

    def on_durable(self, mark: DurablePosition, now: float) -> None:
        self.durable.append(mark)

    def on_time(self, now: float) -> None:
        """Do nothing."""

    def on_disk_full(self, full: bool) -> None:
        self.full.append(full)

    def on_disk_stalled(self, stalled: bool, now: float) -> None:
        self.stalled.append(stalled)


def ready(index: int = 0, **fields: Any) -> Ready:
    """Return a `Ready` with `fields` set and, if `index` is not 0, one entry to write."""
    options: dict[str, Any] = {
        "entries": (Entry(index, 1, 1, b""),) if index else (),
        "durable": DurablePosition(index, 1, 0, ()) if index else None,
    }
    result = Ready(1e12)
    for name, value in (options | fields).items():
        setattr(result, name, value)
    return result


class Harness:
    """A driver with a scripted replica and a fake WAL thread. The harness is also its outbox."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.worker = SlowWorker(self.loop)
        self.replica = ScriptedReplica()
        self.fatal: list[BaseException] = []
        self.sent: list[object] = []
        replica = self.replica
        worker = self.worker
        self.driver = make_driver({0: replica}, _Log(), worker, self.loop, self.fatal.append, self)

    def send(self, shard: int, to: str, message: object) -> None:
        self.sent.append(message)

    def want_append(self, shard: int, to: str) -> None:
        self.sent.append(("append", to))

    def want_snapshot(self, shard: int, to: str) -> None:
        """Do nothing."""

    def want_eventual(self, at_once: bool) -> None:
        self.sent.append("eventual")

    def pump(self) -> None:
        """Do nothing."""

    def want_round(self) -> None:
        self.sent.append("round")

    async def turn(self, *due: Any) -> None:
        """Queue the `Ready` objects, wake the driver, and run a few event loop iterations."""
        self.replica.due.extend(due)
        self.driver.wake(0)
        for _ in range(4):
            await asyncio.sleep(0)

    async def written(self, error: BaseException | None = None) -> None:
        """Complete the oldest write in flight, with `error` if one is given."""
        _, future = self.worker.writes.pop(0)
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(None)
        for _ in range(4):
            await asyncio.sleep(0)

    def future(self) -> asyncio.Future[Any]:
        return self.loop.create_future()


class _Log:
    sync_s = 0.0

    def write(self, batch: object) -> None:
        """Do nothing, because `SlowWorker` records the batch."""


@pytest.fixture
async def harness() -> Harness:
    return Harness()


async def test_requests_are_sent_immediately_and_responses_after_the_write(harness: Harness) -> None:
    """This covers steps 1 to 3 (invariant 1)."""
    answer = harness.future()
    accepted = harness.future()
    due = ready(
        1,
        send=(OutgoingRequest("b", "vote?"),),
        answers=(OutgoingResponse(answer, "yes"),),
        accepted=(Reply(accepted, "held"),),
        round_wanted=True,
    )
    await harness.turn(due)
    assert harness.sent == ["vote?", "round"]
    assert (answer.done(), accepted.done(), harness.replica.durable) == (False, False, [])
    await harness.written()
    assert (answer.result(), accepted.result(), [mark.index for mark in harness.replica.durable]) == (
        "yes",
        "held",
        [1],
    )


async def test_response_without_a_write_waits_for_earlier_writes(harness: Harness) -> None:
    """The response may depend on a write that is in flight or still queued."""
    answer = harness.future()
    await harness.turn(ready(1))
    await harness.turn(ready(2))
    await harness.turn(ready(answers=(OutgoingResponse(answer, "yes"),)))
    await harness.written()
    assert not answer.done()
    await harness.written()
    assert answer.result() == "yes"


async def test_response_waits_for_the_write_in_flight_although_nothing_is_queued(harness: Harness) -> None:
    """A repeated vote must not leave while the first one is being synced."""
    answer = harness.future()
    await harness.turn(ready(1))
    await harness.turn(ready(answers=(OutgoingResponse(answer, "yes"),)))
    assert not answer.done()
    await harness.written()
    assert answer.result() == "yes"


async def test_response_is_sent_immediately_if_no_write_is_pending(harness: Harness) -> None:
    answer = harness.future()
    await harness.turn(ready(answers=(OutgoingResponse(answer, "no"),)))
    assert answer.result() == "no"


async def test_driver_is_drained_only_when_the_throttled_entries_are_durable(harness: Harness) -> None:
    harness.driver.throttle.bytes_per_s = 1.0
    await harness.turn(ready(1))
    await harness.turn(ready(2))
    drained = harness.driver.drained()
    await harness.turn()
    while not drained.done():
        await harness.written()
    assert [mark.index for mark in harness.replica.durable] == [1, 2]


async def test_client_replies_are_sent_immediately(harness: Harness) -> None:
    """Their results are already committed and durable (step 4)."""
    reply = harness.future()
    await harness.turn(ready(1, replies=(Reply(reply, 5),)))
    assert reply.result() == 5


async def test_writes_are_batched_while_one_is_in_flight(harness: Harness) -> None:
    """The batch keeps the order of the `Ready` objects, with the hard state before the entries."""
    await harness.turn(ready(1))
    await harness.turn(ready(2, hard_state=HardState(1, "a", 0)))
    await harness.turn(ready(3))
    assert len(harness.worker.writes) == 1
    await harness.written()
    records, _ = harness.worker.writes[0]
    assert records == [
        HardStateRecord(0, 1, "a", 0),
        EntryRecord(0, 2, 1, 1, b""),
        EntryRecord(0, 3, 1, 1, b""),
    ]


async def test_failed_write_withholds_all_later_responses(harness: Harness) -> None:
    """This covers step 6 (invariant 8)."""
    answer = harness.future()
    later = harness.future()
    await harness.turn(ready(1, answers=(OutgoingResponse(answer, "yes"),)))
    await harness.written(DiskFailed("broken"))
    await harness.turn(ready(answers=(OutgoingResponse(later, "yes"),)))
    assert (answer.done(), later.done(), harness.replica.durable, len(harness.fatal)) == (False, False, [], 1)


async def test_full_disk_withholds_votes_until_space_returns(harness: Harness) -> None:
    vote = harness.future()
    answers = (OutgoingResponse(vote, election_pb2.RequestVoteResponse(shard=0)),)
    await harness.turn(
        ready(hard_state=HardState(4, "b", 0), durable=DurablePosition(0, 0, 4, ()), answers=answers)
    )
    await harness.written(OutOfSpace("full"))
    assert (vote.done(), harness.worker.writes, harness.fatal) == (False, [], [])
    harness.driver._resubmit(harness.driver._writing)
    await harness.written()
    assert (vote.done(), harness.replica.durable) == (True, [DurablePosition(0, 0, 4, ())])


async def test_invariant_violation_halts_the_node(harness: Harness) -> None:
    await harness.turn(InvariantViolated("memory and disk differ"))
    assert [type(error) for error in harness.fatal] == [InvariantViolated]
    await harness.turn(ready(1))
    assert harness.worker.writes == []


async def test_disk_stall_and_recovery_are_reported_to_the_replica(harness: Harness) -> None:
    """A leader whose disk stalls must step down (invariant 6)."""
    await harness.turn(ready(1))
    harness.driver.check_disk_stall(0.8)
    assert harness.replica.stalled == []
    harness.driver._writing_since -= 1.0
    harness.driver.check_disk_stall(0.8)
    harness.driver.check_disk_stall(0.8)
    await harness.written()
    harness.driver.check_disk_stall(0.8)
    assert harness.replica.stalled == [True, False]


async def test_pause_of_the_process_is_no_disk_stall(harness: Harness) -> None:
    """Under overload, a garbage collection made leaders with healthy disks step down."""
    await harness.turn(ready(1))
    check = DiskStallCheck(harness.driver, lambda: 0.0, 0.8)

    def tick_after(seconds: float) -> None:
        harness.driver._writing_since -= seconds
        check._ticked_at -= seconds
        check.tick()

    tick_after(2.0)
    assert harness.replica.stalled == []
    for _ in range(13):
        tick_after(0.05)
    assert harness.replica.stalled == [True]


async def test_node_record_and_snapshot_mark_are_written_in_order(harness: Harness) -> None:
    """The mark must precede every later entry of its shard."""
    await harness.turn(ready(1))
    record = harness.driver.write_node_record(NodeRecord(3, b"x"))
    mark = harness.driver.write_snapshot_mark(0, 7, 2)
    await harness.turn(ready(8))
    await harness.written()
    records, _ = harness.worker.writes[0]
    assert records == [
        NodeRecord(3, b"x"),
        EntryRecord(0, 7, 2, SNAPSHOT_MARK, b""),
        EntryRecord(0, 8, 1, 1, b""),
    ]
    assert not record.done()
    await harness.written()
    assert record.done()
    assert mark.done()


async def test_drained_waits_until_everything_is_durable(harness: Harness) -> None:
    await harness.turn(ready(1))
    drained = asyncio.ensure_future(harness.driver.drained())
    await harness.turn(ready(2))
    await harness.written()
    assert not drained.done()
    await harness.written()
    assert drained.done()


async def test_drained_does_not_spin_on_a_full_disk(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await harness.turn(ready(1))
    await harness.written(OutOfSpace("full"))
    turns = []
    turn = harness.driver._drain
    monkeypatch.setattr(harness.driver._next_drain, "_callback", lambda: (turns.append(1), turn()))
    drained = asyncio.ensure_future(harness.driver.drained())
    for _ in range(20):
        await asyncio.sleep(0)
    assert (drained.done(), len(turns)) == (False, 0)
    harness.driver._resubmit(harness.driver._writing)
    await harness.written()
    assert drained.done()


async def test_write_failure_after_stop_is_ignored(harness: Harness) -> None:
    """A node with a stalled disk stops without waiting for the write in flight."""
    reports: list[dict[str, Any]] = []
    harness.loop.set_exception_handler(lambda loop, report: reports.append(report))
    await harness.turn(ready(1))
    harness.driver.stop()
    await harness.written(DiskFailed("too late"))
    gc.collect()
    assert (reports, harness.fatal) == ([], [])


async def test_ready_with_more_work_is_drained_again(harness: Harness) -> None:
    await harness.turn(ready(more=True), ready(1))
    assert len(harness.worker.writes) == 1


@pytest.mark.parametrize(("iteration_s", "yields"), [(0.001, YIELD_ITERATIONS), (0.02, 2), (0.1, 0)])
async def test_backlog_leaves_short_iterations_to_other_work_but_is_not_starved(
    iteration_s: float, yields: int
) -> None:
    """Each step of the backlog takes 0.1 s, and the other work of each iteration takes `iteration_s`."""
    harness = Harness()
    replica: Any = harness.replica
    clock = 0.0
    turns: list[bool] = []

    def apply(now: float) -> Ready:
        nonlocal clock
        turns.append(replica.may_apply)
        if replica.may_apply:
            replica.meter.total += rules.APPLY_WORK_MAX
            clock += 0.1
        return ready(more=sum(turns) < 3)

    replica.ready = apply
    harness.driver.times.clock = lambda: clock
    harness.driver.wake(0)
    for _ in range(100):
        await asyncio.sleep(0)
        clock += iteration_s
    assert turns == [True, *[False] * yields] * 2 + [True]

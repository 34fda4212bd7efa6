"""Tests of how a follower's reads share calls of `ReadIndex`, on a real relay and in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvnode.codec.messages import (
    Command,
    LogEntry,
    PutCommand,
    ReadIndexRequest,
    ReadIndexResponse,
    ShardAppend,
)
from kvnode.errors import NoLeader, NotLeader, Overloaded, Unavailable
from kvnode.peer.relay_server import RelayedCall
from kvnode.peer.transport import PeerUnreachable
from kvnode.routing.read_index import ReadIndexes
from tests.support.relay_pair import RelayPair, settle
from tests.support.router_harness import RouterHarness
from tests.support.virtual_time import in_virtual_time


class Harness(RelayPair):
    """Replicas of two shards that have applied index 1, and ask the peers "b" and "c" for read indexes.

    Attributes:
        asked: The peer and the shard of each call that has arrived.
        running: Those calls.
    """

    def __init__(self) -> None:
        super().__init__()
        self.node = node = RouterHarness(self.loop, shards=2)
        self.indexes = ReadIndexes("a", node.replicas, node.driver, self.relay, node.services.proposer)
        self.asked: list[tuple[str, int]] = []
        self.running: list[RelayedCall] = []
        for shard in node.replicas:
            node.follow("2", shard)
        for name, peer in self.transport.peers.items():
            peer.handlers["ReadIndex"] = lambda call, request, name=name: self._on_call(name, call, request)  # type: ignore[misc]

    def _on_call(self, peer: str, call: RelayedCall, request: bytes) -> None:
        self.asked.append((peer, ReadIndexRequest.decode(request).shard))
        self.running.append(call)

    def read(self, shard: int = 0, leader: str = "b", timeout: float = 30.0) -> asyncio.Future[Any]:
        """Request a read index."""
        future: asyncio.Future[Any] = self.loop.create_future()
        self.indexes.request(self.node.replicas[shard], leader, future, self.loop.time() + timeout)
        return future

    async def respond(self, number: int, index: int) -> None:
        """Answer one of the calls that have arrived."""
        self.running[number].respond(ReadIndexResponse(index=index).encode())
        await settle()


@in_virtual_time
async def test_reads_of_one_iteration_share_a_call_per_shard_and_leader() -> None:
    harness = Harness()
    reads = [harness.read(), harness.read(shard=1), harness.read(), harness.read(leader="c")]
    await settle()
    assert harness.asked == [("b", 0), ("b", 1), ("c", 0)]
    await harness.respond(0, 1)
    assert [read.done() and read.result() for read in reads] == [1, False, 1, False]


@pytest.mark.parametrize("iterations", [1, 2, 10])
@in_virtual_time
async def test_read_never_joins_a_call_that_was_already_sent(iterations: int) -> None:
    """Invariant 3: that call's index may precede a write that was acknowledged before the read began."""
    harness = Harness()
    await harness.start(b"opens the stream", method="Renew")
    first = harness.read()
    for _ in range(iterations):
        await asyncio.sleep(0)
    second = harness.read()
    await settle()
    await harness.respond(0, 0)
    assert (first.result(), second.done()) == (0, False)
    await harness.respond(1, 1)
    assert second.result() == 1


@in_virtual_time
async def test_shared_call_lasts_until_the_latest_deadline_of_its_reads() -> None:
    harness = Harness()
    _, patient, _ = (harness.read(timeout=timeout) for timeout in (1.0, 5.0, 2.0))
    await asyncio.sleep(4)
    await harness.respond(0, 1)
    assert patient.result() == 1


@in_virtual_time
async def test_read_does_not_join_a_call_that_has_failed_unsent() -> None:
    harness = Harness()
    harness.transport.opens_paused = True
    with pytest.raises(NoLeader):
        await harness.read(timeout=1.0)
    harness.streams[0].resume()
    harness.read()
    await settle()
    assert harness.asked == [("b", 0)]


@in_virtual_time
async def test_reads_wait_until_the_replica_has_applied_the_index() -> None:
    harness = Harness()
    abandoned, waiting = harness.read(), harness.read()
    await settle()
    abandoned.cancel()
    await harness.respond(0, 2)
    await asyncio.sleep(1)
    assert not waiting.done()
    append = ShardAppend(shard=0, term=2, previous_index=1, previous_term=1, commit=2)
    append.entries.append(LogEntry(term=2, data=Command(put=PutCommand(key=b"k")).encode()))
    harness.node.replica.on_append("2", append, harness.loop.create_future(), harness.loop.time())
    harness.node.driver.wake(0)
    assert await waiting == 2


@pytest.mark.parametrize(
    ("outcome", "error"),
    [
        (NotLeader("not me"), NoLeader),
        (Overloaded("too many reads"), Overloaded),
        (PeerUnreachable("connection reset"), NoLeader),
        (b"\xff", NoLeader),
    ],
)
@in_virtual_time
async def test_failed_call_fails_all_its_reads(outcome: Any, error: type) -> None:
    harness = Harness()
    reads = [harness.read(), harness.read()]
    await settle()
    if isinstance(outcome, bytes):
        harness.running[0].respond(outcome)
    elif isinstance(outcome, PeerUnreachable):
        harness.streams[0].end(outcome)
    else:
        harness.running[0].fail(outcome)
    await settle()
    assert [type(read.exception()) for read in reads] == [error, error]


@in_virtual_time
async def test_follower_with_a_full_disk_rejects_an_index_that_it_cannot_reach() -> None:
    harness = Harness()
    harness.node.replica.raft.disk_full = True
    reads = [harness.read(), harness.read(leader="c")]
    await settle()
    await harness.respond(0, 1)
    await harness.respond(1, 2)
    assert (reads[0].result(), type(reads[1].exception())) == (1, Unavailable)

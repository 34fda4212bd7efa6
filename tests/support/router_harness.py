"""A harness that runs one node's router on a real driver, with a fake WAL and scripted peers."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from kvapi.v1 import election_pb2, replication_pb2
from kvnode.codec.messages import ShardAck, ShardAppendResult
from kvnode.observability.wal_timings import WalTimings
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.core import RaftSettings
from kvnode.protocol.raft.log import RaftLog
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.proposer import Proposer
from kvnode.routing.range_router import RangeRouter
from kvnode.routing.router import Router
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.driver import Driver, Outbox
from kvnode.shard.proposals import ProposalBytes
from kvnode.shard.replica import Replica
from kvnode.storage.memtable import Table
from kvnode.types import HardState, Origin, Txn
from tests.support.memory_store import MemoryStore

VOTERS = ("1", "2", "3")


class InstantLog:
    """A fake WAL whose writes are durable immediately."""

    sync_s = 0.0

    def write(self, batch: object) -> None:
        """Discard the batch."""


class InlineWorker:
    """A worker that runs each submitted function immediately."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def submit(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        future = self._loop.create_future()
        future.set_result(function(*args, **kwargs))
        return future

    def close(self) -> None:
        """Do nothing, because no work is ever queued."""


def make_driver(
    replicas: Any,
    log: Any,
    worker: Any,
    loop: asyncio.AbstractEventLoop,
    on_fatal: Callable[[BaseException], None],
    outbox: Outbox,
) -> Driver:
    """Return a driver whose notifications are ignored."""
    return Driver(
        replicas,
        log,
        worker,
        loop,
        on_fatal,
        WalTimings(lambda: 0.0),
        outbox=lambda: outbox,
        on_space_wanted=lambda: None,
        on_watched=lambda shard: None,
        on_settled=lambda shard, settled: None,
        on_disk_stall_ended=lambda seconds: None,
    )


class RouterHarness:
    """Node "1" of three, which starts as the leader of every shard.

    The harness also acts as the node's outbox and transport.

    Attributes:
        replica: The replica of shard 0.
        answer: The response to forwarded requests, or an exception to raise instead.
        index: The index that a remote leader returns for a ReadIndex request.
        answers_rounds: If true, a follower acknowledges each heartbeat round immediately.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, shards: int = 1) -> None:
        self.loop = loop
        self.forwarded: list[tuple[str, int]] = []
        self.answer: Any = None
        self.index = 0
        self.answers_rounds = True
        self._stamp = 1 << 16
        self._round = 0
        proposal_bytes = ProposalBytes()
        self.replicas = {shard: self._replica(shard, proposal_bytes) for shard in range(shards)}
        self.replica = self.replicas[0]
        worker: Any = InlineWorker(loop)
        log: Any = InstantLog()
        self.driver = make_driver(self.replicas, log, worker, loop, self._fatal, self)
        transport: Any = self
        self.map = ShardMap(1, dict.fromkeys(VOTERS, "h:1"), (VOTERS,) * shards)
        space: Any = SimpleNamespace(is_restricted=False, is_full=False, headroom_bytes=1 << 60)
        proposer = Proposer("1", self.driver, self._clock, self.map, space, proposal_bytes, lambda: False, {})
        self.local = LocalReplicas(
            "1",
            self.driver,
            self.replicas,
            transport,
            self._clock,
            self.map,
            proposer,
            lambda peer: True,
            self._push,
        )
        self.router = Router("1", self.map, self.local, transport, lambda node: True)
        self.ranges = RangeRouter(self.router, self.local)
        for replica in self.replicas.values():
            self._lead(replica)

    def _replica(self, shard: int, proposal_bytes: ProposalBytes) -> Replica:
        return Replica(
            shard=shard,
            me=Origin("1", 1),
            voters=VOTERS,
            table=Table(shard, MemoryStore()),
            log=RaftLog(),
            hard_state=HardState(),
            settings=RaftSettings(),
            handoff_after=0.5,
            gather_for=0.0,
            rng=random.Random(0),
            clock=self._clock,
            now=self.loop.time(),
            proposal_bytes=proposal_bytes,
            on_configured=lambda replica: None,
        )

    def _push(self, shard: int, txn: Txn) -> None:
        """Do nothing, because this harness has no two-phase commit."""

    def _clock(self) -> int:
        self._stamp += 1
        return self._stamp

    def _fatal(self, error: BaseException) -> None:
        raise error

    def _lead(self, replica: Replica) -> None:
        raft = replica.raft
        now = self.loop.time()
        raft.leader_heard_at = float("-inf")
        raft.deadline = now
        raft.on_time(now)
        raft.on_vote("2", election_pb2.RequestVoteResponse(term=1, granted=True, pre_vote=True), now)
        self._write(replica)
        raft.on_vote("2", election_pb2.RequestVoteResponse(term=1, granted=True), now)
        self._write(replica)
        self.want_append(replica.shard, "2")
        replica.ready(now)

    def _write(self, replica: Replica) -> None:
        ready = replica.ready(self.loop.time())
        if ready.durable:
            replica.on_durable(ready.durable, self.loop.time())

    def follow(self, name: str, shard: int = 0) -> None:
        """Make the replica a follower of `name`. An empty name means that no leader is known."""
        raft = self.replicas[shard].raft
        raft.become_follower(2, name, self.loop.time())
        raft.deadline = self.loop.time() + 60
        self.driver.wake(shard)

    # ---- outbox ----

    def send(self, shard: int, to: str, message: object) -> None:
        """Drop the message, so that vote requests get no response."""

    def want_append(self, shard: int, to: str) -> None:
        """Acknowledge the next append immediately on behalf of the follower."""
        raft = self.replicas[shard].raft
        if to not in raft.progress:
            return
        append = leader.next_append(raft, to, self.loop.time())
        if append is not None:
            last = append.previous_index + len(append.entries)
            result = ShardAppendResult(term=append.term, success=True, index=last)
            self.replicas[shard].on_append_result(to, result, self.loop.time())
            self.driver.wake(shard)

    def want_snapshot(self, shard: int, to: str) -> None:
        """Do nothing, because no follower lags."""

    def pump(self) -> None:
        """Do nothing, because no messages are queued."""

    def want_eventual(self, at_once: bool) -> None:
        """Do nothing, so that eventual writes stay on this node."""

    def want_round(self) -> None:
        """Start a heartbeat round, and acknowledge it if `answers_rounds` is set."""
        self._round += 1
        now = self.loop.time()
        for shard, replica in self.replicas.items():
            if not replica.is_leader:
                continue
            leader.on_round_started(replica.raft, self._round)
            ack = ShardAck(term=replica.raft.term, accepted=True)
            if self.answers_rounds:
                replica.raft.on_heartbeat_ack("2", ack, self._round, now, now)
                self.driver.wake(shard)

    # ---- transport ----

    async def call(self, to: str, request: Any, timeout: float) -> Any:
        """Respond to a ReadIndex request with `index`."""
        return replication_pb2.ReadIndexResponse(index=self.index)

    async def forward(self, to: str, request: Any, timeout: float, hops: int) -> Any:
        """Record the forwarded request, then return or raise `answer`."""
        self.forwarded.append((to, hops))
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer

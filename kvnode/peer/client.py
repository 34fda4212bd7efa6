"""Requests to peers, a link a peer: `appends`, votes, eventual writes, snapshots."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import structlog

from kvapi.v1 import election_pb2, replication_pb2
from kvnode import limits
from kvnode.errors import KvnodeError
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.append_pipeline import APPEND_TIMEOUT, RETRY_BACKOFF, AppendPipeline
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.raft import leader
from kvnode.runtime.driver import Driver
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.timeouts import Timer
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Origin, Seconds, Shard

logger = structlog.get_logger(__name__)

VOTE_TIMEOUT: Seconds = 1.0
RETRY_BACKOFF_MIN: Seconds = 0.005
"""The first of a row of pauses; each is twice as long as the one before, up to `RETRY_BACKOFF`."""
REFUSALS_BEFORE_PROBING = 3
PROBE_SIZE_BYTES = 16 * 1024
"""A peer that keeps taking nothing gets requests of about this size. A full peer may refuse them for hours."""


class PeerClient:
    """Everything that leaves for one peer, except heartbeats."""

    def __init__(
        self,
        peer: NodeName,
        driver: Driver,
        replicas: dict[Shard, Replica],
        transport: Transport,
        replicate_interval: Seconds,
        times: WalTimings,
        on_held: Callable[[Shard], None],
        on_replicated: Callable[[NodeName, Sequence[replication_pb2.EventualWrite], float], None],
    ) -> None:
        self.peer = peer
        self._driver = driver
        self._replicas = replicas
        self._transport = transport
        self._replicate_interval = replicate_interval
        self._times = times
        self._on_held = on_held
        """Called when the peer holds more eventual writes of a shard, which may satisfy a write's `acks`."""
        self._on_replicated = on_replicated
        """Receives the traced writes that the peer has accepted, and the time at which they were sent."""
        self._will_look = False
        self._loop = driver.loop
        self._turn = 0
        """Whose eventual writes come first."""
        self.appends = AppendPipeline(peer, driver, replicas, transport, times)
        self._eventual = asyncio.Event()
        self._tasks = BackgroundTasks(driver.loop, driver.fatal)

    def start(self) -> None:
        """Begins to pass eventual writes on."""
        # Writes that this node accepted in an earlier incarnation may be held by nobody else: nothing but a new write would
        # wake the loop for them.
        self._eventual.set()
        self._tasks.start(self._replicate_eventual(), f"eventual to {self.peer}")

    async def stop(self) -> None:
        """Ends all tasks."""
        self.appends.stop()
        await self._tasks.stop()

    # ---- elections --------------------------------------------------------------------------------------------------

    def send(self, shard: Shard, message: Any) -> None:
        """A vote request, or the word to campaign."""
        self._tasks.start(self._ask(self._replicas[shard], message), f"election to {self.peer}")

    async def _ask(self, replica: Replica, message: Any) -> None:
        raft = replica.raft
        response = None
        refused = False
        try:
            response = await self._transport.call(self.peer, message, VOTE_TIMEOUT)
        except PeerUnreachable as error:
            refused = error.refused
        except KvnodeError:
            refused = True
        if self._replicas.get(replica.shard) is not replica:  # This node has given it up meanwhile.
            return
        if isinstance(response, election_pb2.RequestVoteResponse):
            raft.on_vote(self.peer, response, self._loop.time())
        elif response is not None:
            refused = response.refused
        if refused and isinstance(message, election_pb2.TimeoutNowRequest):
            leader.on_transfer_refused(raft, self.peer, message.term)
        self._driver.wake(replica.shard)

    # ---- eventual writes --------------------------------------------------------------------------------------------

    def want_eventual(self, at_once: bool) -> None:
        """Eventual writes became durable here: pass them on. A leader's go with its log: for them the next look will do."""
        if at_once or not self._will_look:
            self._eventual.set()

    async def _replicate_eventual(self) -> None:
        pause = self._replicate_interval
        refusals = 0
        while True:
            await self._wait_for_eventual()
            self._eventual.clear()
            now = self._loop.time()
            request = replication_pb2.ReplicateEventualRequest()
            room = limits.EVENTUAL_BATCH_WRITES_MAX
            size = limits.EVENTUAL_BATCH_SIZE_BYTES_MAX
            if refusals >= REFUSALS_BEFORE_PROBING:
                size = PROBE_SIZE_BYTES
            # The shard that came first comes last the next time: a peer that takes nothing for it must not starve the others.
            replicas = [
                replica
                for replica in self._replicas.values()
                if self.peer in replica.raft.configuration.replicas
            ]
            self._turn = (self._turn + 1) % max(1, len(replicas))
            for replica in replicas[self._turn :] + replicas[: self._turn]:
                batches = replica.holder.batches_for(self.peer, replica.raft.leader, room, size, now)
                room -= sum(len(batch.writes) for batch in batches)
                size -= sum(batch.ByteSize() for batch in batches)
                request.batches.extend(batches)
            if request.batches:
                # A peer that cannot be reached, or takes nothing more (it is full, or has to apply first), is asked less often.
                # (It may also be about to hear that a write is committed, which takes some milliseconds.)
                advanced = await self._replicate(request)
                refusals = 0 if advanced else refusals + 1
                self._eventual.set()
                pause = (
                    self._replicate_interval
                    if advanced
                    else min(max(2 * pause, RETRY_BACKOFF_MIN), RETRY_BACKOFF)
                )
                await asyncio.sleep(pause)

    async def _wait_for_eventual(self) -> None:
        now = self._loop.time()
        deadlines = [r.holder.relay_deadline(now) for r in self._replicas.values() if r.holder.size]
        due = min((deadline for deadline in deadlines if deadline is not None), default=None)
        self._will_look = due is not None
        if due is None:
            await self._eventual.wait()
            return
        # Others' writes that wait for long are passed on; what the peer holds already is asked about once an interval.
        with Timer(self._loop, max(due, now + RETRY_BACKOFF), self._eventual.set):
            await self._eventual.wait()

    async def _replicate(self, request: replication_pb2.ReplicateEventualRequest) -> bool:
        sent = self._times.clock()
        try:
            response = await self._transport.call(self.peer, request, APPEND_TIMEOUT)
        except (PeerUnreachable, KvnodeError):
            return False
        traced = [write for batch in request.batches for write in batch.writes if write.traceparent]
        if traced:
            self._on_replicated(self.peer, traced, sent)
        advanced = False
        for held in response.held:
            if held.shard not in self._replicas:
                continue
            holder = self._replicas[held.shard].holder
            advanced = (
                holder.on_peer_holds(self.peer, Origin(held.node, held.incarnation), held.held) or advanced
            )
            self._on_held(held.shard)
        return advanced

    # ---- snapshots --------------------------------------------------------------------------------------------------

    def want_snapshot(self, shard: Shard, send: Callable[[NodeName, Shard], Any]) -> None:
        """The peer needs a snapshot of the shard; `send` is the coroutine function that brings it there."""
        self._tasks.start(send(self.peer, shard), f"snapshot of shard {shard} to {self.peer}")

"""The client for one peer: sends it appends, election messages, eventual writes and snapshots."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from kvapi.v1 import election_pb2, replication_pb2
from kvnode import limits
from kvnode.errors import KvnodeError
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.append_pipeline import RETRY_BACKOFF, AppendPipeline
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.raft import leader
from kvnode.runtime.driver import Driver
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.timeouts import Timer
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Origin, Seconds, Shard

VOTE_TIMEOUT_MIN: Seconds = 1.0
RETRY_BACKOFF_MIN: Seconds = 0.005
"""The first backoff. Each further one is twice as long, up to `RETRY_BACKOFF`."""
REFUSALS_BEFORE_PROBING = 3
PROBE_SIZE_BYTES = 16 * 1024
"""The request size for a peer that keeps accepting nothing. A full peer may reject writes for hours."""


@dataclass(eq=False)
class PeerClient:
    """Sends the shards' messages to one peer. Heartbeats are sent separately, by `Heartbeats`."""

    peer: NodeName
    driver: Driver
    replicas: dict[Shard, Replica]
    transport: Transport
    append_timeout: Seconds
    """The time after which an unanswered append's connection is replaced."""
    replicate_interval: Seconds
    times: WalTimings
    on_peer_stored: Callable[[Shard], None]
    """Called when the peer reports its eventual writes of a shard, which may satisfy a write's `acks`."""
    on_replicated: Callable[[NodeName, Sequence[replication_pb2.EventualWrite], float], None]
    """Receives the traced writes that the peer has accepted, and the time at which they were sent."""

    def __post_init__(self) -> None:
        self._has_timer = False
        self._loop = self.driver.loop
        self._rotation = 0
        """The offset of the shard whose eventual writes go first in a request."""
        self.appends = AppendPipeline(
            self.peer, self.driver, self.replicas, self.transport, self.append_timeout, self.times
        )
        self._eventual = asyncio.Event()
        self._tasks = BackgroundTasks(self.driver.loop, self.driver.fatal)

    def start(self) -> None:
        """Start to replicate eventual writes."""
        # Eventual writes from an earlier incarnation may exist only on this node. Wake the loop for them now,
        # because otherwise only a new write would.
        self._eventual.set()
        self._tasks.start(self._replicate_eventual(), f"eventual to {self.peer}")

    async def stop(self) -> None:
        """Stop the append pipeline and cancel all tasks."""
        self.appends.stop()
        await self._tasks.stop()

    # ---- elections -----------------------------------------------------------------------------------------

    def send(self, shard: Shard, message: Any) -> None:
        """Send a `RequestVoteRequest` or a `TimeoutNowRequest` in the background."""
        self._tasks.start(
            self._send_election_message(self.replicas[shard], message), f"election to {self.peer}"
        )

    async def _send_election_message(self, replica: Replica, message: Any) -> None:
        raft = replica.raft
        response = None
        refused = False
        # A vote may wait for two syncs of a slow disk, and it counts until the next election begins.
        timeout = max(VOTE_TIMEOUT_MIN, raft.settings.election_timeout_max)
        try:
            response = await self.transport.call(self.peer, message, timeout)
        except PeerUnreachable as error:
            refused = error.refused
        except KvnodeError:
            refused = True
        if self.replicas.get(replica.shard) is not replica:  # The replica was removed during the call.
            return
        if isinstance(response, election_pb2.RequestVoteResponse):
            raft.on_vote(self.peer, response, self._loop.time())
        elif response is not None:
            refused = response.refused
        if refused and isinstance(message, election_pb2.TimeoutNowRequest):
            leader.on_transfer_refused(raft, self.peer, message.term)
        self.driver.wake(replica.shard)

    # ---- eventual writes -----------------------------------------------------------------------------------

    def want_eventual(self, at_once: bool) -> None:
        """Schedule the replication of eventual writes that have become durable on this node.

        A leader's writes also travel in its log. The driver passes `at_once=False` for them, and they wait
        for the replication timer if one is running.
        """
        if at_once or not self._has_timer:
            self._eventual.set()

    async def _replicate_eventual(self) -> None:
        backoff = self.replicate_interval
        refusals = 0
        while True:
            await self._wait_for_eventual()
            self._eventual.clear()
            now = self._loop.time()
            request = replication_pb2.ReplicateEventualRequest()
            writes_left = limits.EVENTUAL_BATCH_WRITES_MAX
            size = limits.EVENTUAL_BATCH_SIZE_BYTES_MAX
            if refusals >= REFUSALS_BEFORE_PROBING:
                size = PROBE_SIZE_BYTES
            # Rotate the shards, so that a shard whose writes the peer rejects cannot starve the others.
            replicas = [
                replica
                for replica in self.replicas.values()
                if self.peer in replica.raft.configuration.replicas
            ]
            self._rotation = (self._rotation + 1) % max(1, len(replicas))
            for replica in replicas[self._rotation :] + replicas[: self._rotation]:
                batches = replica.pending_writes.batches_for(
                    self.peer, replica.raft.leader, writes_left, size, now
                )
                writes_left -= sum(len(batch.writes) for batch in batches)
                size -= sum(batch.ByteSize() for batch in batches)
                request.batches.extend(batches)
            if request.batches:
                # Back off if the peer is unreachable or accepts nothing, because it is full or must apply
                # entries first. The first backoff is short: the peer may learn of a commit within
                # milliseconds.
                advanced = await self._replicate(request)
                refusals = 0 if advanced else refusals + 1
                self._eventual.set()
                if advanced:
                    backoff = self.replicate_interval
                else:
                    backoff = min(max(2 * backoff, RETRY_BACKOFF_MIN), RETRY_BACKOFF)
                await asyncio.sleep(backoff)

    async def _wait_for_eventual(self) -> None:
        now = self._loop.time()
        deadlines = [
            r.pending_writes.handoff_deadline(now) for r in self.replicas.values() if r.pending_writes.size
        ]
        due = min((deadline for deadline in deadlines if deadline is not None), default=None)
        self._has_timer = due is not None
        if due is None:
            await self._eventual.wait()
            return
        # Wake up to hand off other nodes' writes that have been pending for too long. The lower bound limits
        # how often the loop checks writes that the peer already has.
        with Timer(self._loop, max(due, now + RETRY_BACKOFF), self._eventual.set):
            await self._eventual.wait()

    async def _replicate(self, request: replication_pb2.ReplicateEventualRequest) -> bool:
        sent_at = self.times.clock()
        try:
            response = await self.transport.call(self.peer, request, self.append_timeout)
        except PeerUnreachable, KvnodeError:
            return False
        traced = [write for batch in request.batches for write in batch.writes if write.traceparent]
        if traced:
            self.on_replicated(self.peer, traced, sent_at)
        advanced = False
        for held in response.held:
            if held.shard not in self.replicas:
                continue
            holder = self.replicas[held.shard].pending_writes
            if holder.on_peer_holds(self.peer, Origin(held.node, held.incarnation), held.held):
                advanced = True
            self.on_peer_stored(held.shard)
        return advanced

    # ---- snapshots -----------------------------------------------------------------------------------------

    def want_snapshot(self, shard: Shard, send: Callable[[NodeName, Shard], Any]) -> None:
        """Run `send(peer, shard)`, which transfers a snapshot, in the background."""
        self._tasks.start(send(self.peer, shard), f"snapshot of shard {shard} to {self.peer}")

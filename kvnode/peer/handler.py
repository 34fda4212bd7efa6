"""What a node does with a peer's request: checks the envelope, hands the message to whoever it is for, seals the answer.

Every protocol's request passes here, whatever transport brought it; so the simulator's nodes and real ones behave alike.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any

from opentelemetry.context import attach

from kvapi.v1 import election_pb2, failure_detection_pb2, gossip_pb2, members_pb2, replication_pb2
from kvnode import limits
from kvnode.errors import NotLeader, StaleShardMap, Unavailable
from kvnode.invariant import InvariantViolated, invariant
from kvnode.observability.tracing import context_of, span_context_of
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.fast_handler import Inbound
from kvnode.peer.header import PeerHeaders
from kvnode.peer.heartbeats import Heartbeats
from kvnode.peer.liveness import Liveness
from kvnode.peer.snapshots import Snapshots
from kvnode.protocol.placement.cluster_map import ClusterMap, peers_in
from kvnode.protocol.raft.configuration import Configuration
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.waiters import Collector, resolve
from kvnode.shard.replica import Replica
from kvnode.types import Shard


class PeerHandler(Subsystem):
    """The receiving side of all peer protocols."""

    def __init__(
        self,
        driver: Driver,
        replicas: dict[Shard, Replica],
        envelopes: PeerHeaders,
        heartbeats: Heartbeats,
        membership: Liveness,
        snapshots: Snapshots,
        times: WalTimings,
        others: Mapping[type, Callable[[Any], Awaitable[Any]]],
        check: Callable[[Any], None],
    ) -> None:
        """`others`: who answers the requests of two-phase commit, and those about members, by their type. `check` refuses what
        no correct peer sends."""
        self._driver = driver
        self._replicas = replicas
        self._envelopes = envelopes
        self._heartbeats = heartbeats
        self._membership = membership
        self._snapshots = snapshots
        self.inbound = Inbound(driver, replicas, envelopes, heartbeats, times, check)
        self._handlers: dict[type, Callable[[Any], Awaitable[Any]]] = {
            failure_detection_pb2.HeartbeatRequest: self._heartbeat,
            failure_detection_pb2.ProbeRequest: membership.on_probe,
            gossip_pb2.ExchangeRequest: self._gossip,
            election_pb2.RequestVoteRequest: self._request_vote,
            election_pb2.TimeoutNowRequest: self._timeout_now,
            replication_pb2.AppendRequest: self._append,
            replication_pb2.ReadIndexRequest: self._read_index,
            replication_pb2.ReplicateEventualRequest: self._replicate_eventual,
            **others,
        }

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Forget removed members."""
        self.inbound.set_peers(peers_in(cluster_map, self._envelopes.me))

    async def handle(self, request: Any) -> Any:
        """Answers one request. Raises `WrongCluster` for a stranger's, and what the request's protocol raises."""
        if type(request) is members_pb2.IntroduceRequest:
            self._envelopes.check_stranger(request)
        else:
            self._envelopes.check(request)
        self.inbound.check_content(request)
        cause = request.message.trace.traceparent
        if cause and (span := span_context_of(cause)) is not None:
            attach(context_of(span))  # It ends with the task.
        handler: Any = self._handlers.get(type(request))
        invariant(handler is not None, f"no handler for {type(request).__name__}")
        try:
            answer = await handler(request)
        except InvariantViolated as violated:
            self._driver.fatal(violated)
            raise
        return self._envelopes.seal(request.message.from_node, answer)

    async def install_snapshot(
        self, requests: AsyncIterator[replication_pb2.InstallSnapshotRequest]
    ) -> replication_pb2.InstallSnapshotResponse:
        """Takes a snapshot's parts until one is answered; a stream that ends early leaves everything as it was."""
        response = replication_pb2.InstallSnapshotResponse(success=False)
        sender = ""
        async for request in requests:
            self._envelopes.check(request)
            self.inbound.check_content(request)
            sender = request.message.from_node
            answer = await self._snapshots.on_part(request)
            if answer is not None:
                response = answer
                break
        sealed: replication_pb2.InstallSnapshotResponse = self._envelopes.seal(sender, response)
        return sealed

    def _replica(self, shard: Shard) -> Replica:
        replica = self._replicas.get(shard)
        if replica is None:
            raise StaleShardMap(f"{self._envelopes.me} holds no replica of shard {shard}", shard=shard)
        return replica

    def _voters_of(self, replica: Replica) -> Configuration:
        """Return the voters in the replica's log, or those in the cluster map if the log names a removed member.

        Such a log is behind, and the removed member will never answer. The shard may need this replica's vote to elect the
        leader that would bring the log up to date.
        """
        logged = replica.raft.configuration
        if all(name in self._envelopes.uids for name in logged.electorate):
            return logged
        return Configuration(tuple(self._envelopes.map.shards[replica.shard].now.voters))

    async def _heartbeat(
        self, request: failure_detection_pb2.HeartbeatRequest
    ) -> failure_detection_pb2.HeartbeatResponse:
        return self._heartbeats.on_heartbeat(request)

    async def _gossip(self, request: gossip_pb2.ExchangeRequest) -> gossip_pb2.ExchangeResponse:
        return self._membership.gossip.on_exchange(request, self._driver.loop.time())

    async def _request_vote(
        self, request: election_pb2.RequestVoteRequest
    ) -> election_pb2.RequestVoteResponse:
        replica = self._replica(request.shard)
        future = self._driver.loop.create_future()
        if not self._heartbeats.is_introduced_to(self._voters_of(replica)):
            raise Unavailable(
                f"{self._envelopes.me} has just started: it votes when a majority knows that it is no old copy"
            )
        replica.raft.on_request_vote(request, future, self._driver.loop.time())
        self._driver.wake(request.shard)
        response: election_pb2.RequestVoteResponse = await future
        return response

    async def _timeout_now(self, request: election_pb2.TimeoutNowRequest) -> election_pb2.TimeoutNowResponse:
        campaigns = self._replica(request.shard).raft.on_timeout_now(request, self._driver.loop.time())
        self._driver.wake(request.shard)
        return election_pb2.TimeoutNowResponse(refused=not campaigns)

    async def _append(self, request: replication_pb2.AppendRequest) -> replication_pb2.AppendResponse:
        future: asyncio.Future[replication_pb2.AppendResponse] = self._driver.loop.create_future()
        self.inbound.take_append(request, lambda answer: resolve(future, answer))
        return await future

    async def _read_index(
        self, request: replication_pb2.ReadIndexRequest
    ) -> replication_pb2.ReadIndexResponse:
        replica = self._replica(request.shard)
        if not replica.is_leader:
            raise NotLeader(
                f"shard {request.shard}: {self._envelopes.me} does not lead it",
                shard=request.shard,
                leader="",
            )
        limits.admit(
            len(replica.raft.reads) + 1,
            limits.READS_PER_SHARD_MAX,
            "strong reads are waiting",
            shard=request.shard,
        )
        future = self._driver.loop.create_future()
        replica.read(future, self._driver.loop.time())
        self._driver.wake(request.shard)
        return replication_pb2.ReadIndexResponse(index=await future, term=replica.raft.term)

    async def _replicate_eventual(
        self, request: replication_pb2.ReplicateEventualRequest
    ) -> replication_pb2.ReplicateEventualResponse:
        now = self._driver.loop.time()
        held: asyncio.Future[list[replication_pb2.EventualHeld]] = self._driver.loop.create_future()
        # (Of a shard that is not here, or not any more, nothing is held: who sent it asks somebody else.)
        batches = [batch for batch in request.batches if batch.shard in self._replicas]
        collector: Collector[replication_pb2.EventualHeld] = Collector(
            len(batches), lambda results: resolve(held, results)
        )
        for batch in batches:
            self._replicas[batch.shard].on_eventual(batch, collector, now)
            self._driver.wake(batch.shard)
        return replication_pb2.ReplicateEventualResponse(held=await held)

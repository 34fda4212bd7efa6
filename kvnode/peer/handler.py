"""Handles requests from peers: checks the header, dispatches by type, and adds the response's header.

Every transport delivers its requests here, so simulated and real nodes behave alike.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any

from kvapi.v1 import election_pb2, failure_detection_pb2, gossip_pb2, members_pb2, replication_pb2
from kvnode.codec.messages import AppendRequest, AppendResponse, HeartbeatRequest, HeartbeatResponse
from kvnode.errors import KvnodeError, StaleShardMap, Unavailable
from kvnode.invariant import InvariantViolated, invariant
from kvnode.observability.span_context import CURRENT_SPAN, span_context_of
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.fast_handler import FastPeerHandler
from kvnode.peer.header import PeerHeaders, header_of
from kvnode.peer.heartbeats import Heartbeats
from kvnode.peer.liveness import Liveness
from kvnode.peer.relay_server import Handler, RelaySession
from kvnode.peer.snapshots import Snapshots
from kvnode.peer.transport import OnRelayResponse, RelayReceiver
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
        headers: PeerHeaders,
        heartbeats: Heartbeats,
        liveness: Liveness,
        snapshots: Snapshots,
        times: WalTimings,
        others: Mapping[type, Callable[[Any], Awaitable[Any]]],
        relayed: Mapping[str, Handler],
        check: Callable[[Any], None],
    ) -> None:
        """Create the handler.

        `others` has the handlers of other subsystems, such as backups and membership, by request type.
        `relayed` has those of the relayed methods, by name. `check` raises `InvalidRequest` for a request
        that no correct peer would send.
        """
        self._driver = driver
        self._replicas = replicas
        self._headers = headers
        self._heartbeats = heartbeats
        self._liveness = liveness
        self._snapshots = snapshots
        self._relayed = relayed
        self.fast_handler = FastPeerHandler(driver, replicas, headers, heartbeats, times, check)
        self._handlers: dict[type, Callable[[Any], Awaitable[Any]]] = {
            HeartbeatRequest: self._heartbeat,
            failure_detection_pb2.ProbeRequest: liveness.on_probe,
            gossip_pb2.ExchangeRequest: self._gossip,
            election_pb2.RequestVoteRequest: self._request_vote,
            election_pb2.TimeoutNowRequest: self._timeout_now,
            AppendRequest: self._append,
            replication_pb2.ReplicateEventualRequest: self._replicate_eventual,
            **others,
        }

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Forget removed members, and handle the appends that have waited for a split."""
        self._driver.loop.call_soon(self._driver.run, self.fast_handler.release_early)
        self.fast_handler.set_peers(peers_in(cluster_map, self._headers.me))

    async def handle(self, request: Any) -> Any:
        """Handle a request and return the response.

        Raises:
            WrongCluster: The sender is not a member of this cluster.
            KvnodeError: The request is invalid, or its handler failed.
        """
        if type(request) is members_pb2.JoinRequest:
            self._headers.check_cluster(request)
        else:
            self._headers.check(request)
        header = header_of(request)
        if header.splits > self._headers.splits and isinstance(request, AppendRequest):
            held: asyncio.Future[AppendResponse] = self._driver.loop.create_future()
            if self.fast_handler.maybe_hold(request, lambda answer: resolve(held, answer)):
                return self._headers.add_header(header.from_node, await held)
        self.fast_handler.admit(header.from_node, request)
        traceparent = "" if header.trace is None else header.trace.traceparent
        if traceparent and (span := span_context_of(traceparent)) is not None:
            CURRENT_SPAN.set(span)  # The context ends with the task, so it needs no reset.
        handler: Any = self._handlers.get(type(request))
        invariant(handler is not None, f"no handler for {type(request).__name__}")
        try:
            answer = await handler(request)
        except InvariantViolated as violated:
            self._driver.fatal(violated)
            raise
        return self._headers.add_header(header.from_node, answer)

    async def install_snapshot(
        self, requests: AsyncIterator[replication_pb2.InstallSnapshotRequest]
    ) -> replication_pb2.InstallSnapshotResponse:
        """Receive a snapshot's chunks until one yields a response. A truncated stream installs nothing."""
        response = replication_pb2.InstallSnapshotResponse(success=False)
        sender = ""
        async for request in requests:
            self._headers.check(request)
            self.fast_handler.admit(request.message.from_node, request)
            sender = request.message.from_node
            answer = await self._snapshots.on_chunk(request)
            if answer is not None:
                response = answer
                break
        if not sender:  # The response would have no addressee.
            raise Unavailable("the snapshot ended before its first chunk")
        self._headers.add_header(sender, response)
        return response

    def open_relay(
        self,
        peer: str,
        send: OnRelayResponse,
        end: Callable[[KvnodeError | None], None],
        is_congested: Callable[[int], bool] | None = None,
    ) -> RelayReceiver:
        """Begin to serve a relay stream. `RelaySession` describes the arguments."""
        return RelaySession(self._relayed, self._headers, self._driver.loop, peer, send, end, is_congested)

    def _replica(self, shard: Shard) -> Replica:
        replica = self._replicas.get(shard)
        if replica is None:
            raise StaleShardMap(f"{self._headers.me} has no replica of shard {shard}", shard=shard)
        return replica

    def _voters_of(self, replica: Replica) -> Configuration:
        """Return the voters in the replica's log, or in the cluster map if the log names a removed member.

        Such a log is outdated, and the removed member will never respond. The shard may need this replica's
        vote to elect the leader that would bring the log up to date.
        """
        logged = replica.raft.configuration
        if all(name in self._headers.uids for name in logged.electorate):
            return logged
        return Configuration(tuple(self._headers.map.shards[replica.shard].now.voters))

    async def _heartbeat(self, request: HeartbeatRequest) -> HeartbeatResponse:
        return self._heartbeats.on_heartbeat(request)

    async def _gossip(self, request: gossip_pb2.ExchangeRequest) -> gossip_pb2.ExchangeResponse:
        return self._liveness.gossip.on_exchange(request, self._driver.loop.time())

    async def _request_vote(
        self, request: election_pb2.RequestVoteRequest
    ) -> election_pb2.RequestVoteResponse:
        replica = self._replica(request.shard)
        future = self._driver.loop.create_future()
        if not self._heartbeats.is_introduced_to(self._voters_of(replica)):
            raise Unavailable(
                f"{self._headers.me} has just started and cannot vote until a majority has confirmed "
                "that its data directory is not stale"
            )
        replica.raft.on_request_vote(request, future, self._driver.loop.time())
        self._driver.wake(request.shard)
        response: election_pb2.RequestVoteResponse = await future
        return response

    async def _timeout_now(self, request: election_pb2.TimeoutNowRequest) -> election_pb2.TimeoutNowResponse:
        campaigns = self._replica(request.shard).raft.on_timeout_now(request, self._driver.loop.time())
        self._driver.wake(request.shard)
        return election_pb2.TimeoutNowResponse(refused=not campaigns)

    async def _append(self, request: AppendRequest) -> AppendResponse:
        future: asyncio.Future[AppendResponse] = self._driver.loop.create_future()
        self.fast_handler.handle_append(request, lambda answer: resolve(future, answer))
        return await future

    async def _replicate_eventual(
        self, request: replication_pb2.ReplicateEventualRequest
    ) -> replication_pb2.ReplicateEventualResponse:
        now = self._driver.loop.time()
        held: asyncio.Future[list[replication_pb2.EventualHeld]] = self._driver.loop.create_future()
        # Skip shards that have no replica here. The response acknowledges nothing for them, so the sender
        # keeps their writes and relies on the other replicas.
        batches = [batch for batch in request.batches if batch.shard in self._replicas]
        collector: Collector[replication_pb2.EventualHeld] = Collector(
            len(batches), lambda results: resolve(held, results)
        )
        for batch in batches:
            self._replicas[batch.shard].on_eventual(batch, collector, now)
            self._driver.wake(batch.shard)
        return replication_pb2.ReplicateEventualResponse(held=await held)
